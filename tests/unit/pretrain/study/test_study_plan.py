from pathlib import Path

import pytest

from mlscale.core.runs.run import Run
from mlscale.pretrain.model.batches import SpecialTokenIds
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.study.plan import count_matmul_weights, run
from mlscale.pretrain.training.trainer import FlopCounter


def test_plan_matmul_weight_count_matches_model() -> None:
    specials = SpecialTokenIds(pad=0, begin=1, end=2, mask=3)
    model = make_masked_lm("roberta", "very-low", vocabulary_size=500, specials=specials)
    costs = FlopCounter(model)
    block, head = count_matmul_weights("very-low", 500)
    assert (costs._flops_per_token, costs._flops_per_masked_token) == (2 * block, 2 * head)


def test_plan_counts_training_runs_and_flops(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("a" * 399 + "\n")
    for name, indices in (("train", range(70)), ("dev", range(70, 80)), ("test", range(80, 100))):
        rows = "".join(f"ab{index:02},{index % 2}\n" for index in indices)
        (tmp_path / f"{name}.csv").write_text("text,label\n" + rows)
    config = StudyConfig(
        corpus=(str(tmp_path / "text.txt"),),
        tasks=(str(tmp_path / "train.csv"),),
        tokenizers=("bpe", "unigram"),
        boundaries=("none", "marker", "binary"),
        seeds=2,
        finetune_epochs=1,
        vocab_size=872,
    )
    result = run(config, Run("pretrain.study_plan", config))
    (row,) = result.tables["scales"]
    assert (row["training_runs"], row["parameters"]) == (12, 393_216 + 128_000)
    # 12 runs; two fine-tuning runs on 70 texts of 4 characters; 4 characters per token
    per_char = 400 * (393_216 + 0.3 * 128_000) + 2 * 280 * 393_216
    assert row["flops"] == pytest.approx(12 * 6 * per_char / 4, rel=0.01)
