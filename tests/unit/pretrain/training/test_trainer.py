"""One step of a training run against what AdamW's first step is by definition."""

import dataclasses
import itertools
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch

from mlscale.core.runs import Run
from mlscale.pretrain.boundaries import get_boundary_method
from mlscale.pretrain.data.steps import StepLoader
from mlscale.pretrain.data.text import load_tokenized_corpus
from mlscale.pretrain.data.tokenizer import find_special_token_ids, get_regular_token_ids
from mlscale.pretrain.model.batches import PackedBatch, SpecialTokenIds
from mlscale.pretrain.model.build import make_masked_lm
from mlscale.pretrain.model.objective import PretrainingObjective
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.distributed import TrainingGroup
from mlscale.pretrain.training.trainer import (
    DivergedError,
    FlopCounter,
    MaskedLMTrainer,
    compute_learning_rate,
    measure_peak_flops,
)
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def test_the_rate_rises_and_falls_to_its_share(config: RunConfig) -> None:
    config = dataclasses.replace(config, lr=1.0, warmup_frac=0.2, final_lr_frac=0.1)
    found = [compute_learning_rate(config, done) for done in (0.05, 0.1, 0.2, 0.6, 1.0)]
    assert found == pytest.approx([0.25, 0.5, 1.0, 0.55, 0.1])
    cosine = dataclasses.replace(config, schedule="cosine")
    assert compute_learning_rate(cosine, 0.4) == pytest.approx(0.1 + 0.9 * (0.5 + 0.5 * 0.5**0.5))
    assert compute_learning_rate(dataclasses.replace(config, schedule="constant"), 0.9) == 1.0


def test_operations_of_a_batch_are_those_of_its_matrix_products() -> None:
    specials = SpecialTokenIds(pad=0, begin=2, end=3, mask=4)
    model = make_masked_lm("roberta", "very-low", vocabulary_size=1_000, specials=specials)
    none = np.zeros(0, np.int64)
    batch = PackedBatch(
        ids_P=np.zeros(50, np.int64),
        positions_P=none,
        boundary_ids_P=None,
        starts_P=none,
        groups=((3, 10), (1, 20)),
        masked_M=np.zeros(7, np.int64),
        targets_M=none,
    )
    blocks = 2 * (4 * 128 * 128 + 2 * 128 * 512) * 50
    attention = 2 * 2 * 128 * (3 * 10**2 + 20**2)  # queries by keys, weights by values
    head = (128 * 128 + 128 * 1_000) * 7
    assert FlopCounter(model).count_flops(batch) == 3 * 2 * (blocks + attention + head)


def trainer_of(
    config: RunConfig, tokenizer: Tokenizer, folder: Path
) -> tuple[MaskedLMTrainer, StepLoader]:
    way, specials = get_boundary_method("none"), find_special_token_ids(tokenizer)
    text = load_tokenized_corpus(config, tokenizer, way.stream, Run("", config), folder)
    steps = StepLoader(
        text, config, way, specials=specials, text_ids=get_regular_token_ids(tokenizer)
    )
    model = make_masked_lm(
        "roberta", "very-low", vocabulary_size=500, specials=specials, dropout=config.dropout
    )
    objective = PretrainingObjective(model, has_head=False, head_weight=1.0)
    return MaskedLMTrainer(config, objective, steps, TrainingGroup(), "float32"), steps


def test_every_step_drops_others_also_after_a_validation(
    config: RunConfig,
    make_tokenizer: Callable[[str], Tokenizer],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    config = dataclasses.replace(config, lr=1e-12, dropout=0.5)  # it learns nothing
    trainer, steps = trainer_of(config, make_tokenizer("prime"), tmp_path / "text")
    first = steps.make(0)
    monkeypatch.setattr(steps, "make", lambda *_, **__: first)
    trainer.objective.eval()
    losses = [trainer.advance().loss_sum for _ in range(2)]
    trainer.step = 0
    assert trainer.advance().loss_sum == pytest.approx(losses[0], rel=1e-6)
    assert losses[1] != pytest.approx(losses[0], rel=1e-6)


def test_gradients_that_are_no_numbers_change_nothing(
    config: RunConfig, make_tokenizer: Callable[[str], Tokenizer], tmp_path: Path
) -> None:
    trainer, _ = trainer_of(config, make_tokenizer("prime"), tmp_path / "text")
    before = {name: one.clone() for name, one in trainer.gather_weights().items()}
    next(trainer.objective.parameters()).register_hook(lambda g: g * float("inf"))
    with pytest.raises(DivergedError, match="training diverged: the gradient became"):
        trainer.advance()
    assert all(torch.equal(one, before[name]) for name, one in trainer.gather_weights().items())
    assert trainer.step == 0


def test_a_product_of_square_matrices_has_two_operations_a_term(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("time.perf_counter", itertools.count().__next__)  # a second a look
    assert measure_peak_flops("cpu", torch.float32) == 2 * 1_024**3


def test_the_first_step_has_the_first_rate_and_gradients_cut_to_their_norm(
    config: RunConfig, make_tokenizer: Callable[[str], Tokenizer], tmp_path: Path
) -> None:
    config = dataclasses.replace(
        config, lr=0.5, warmup_frac=0.5, max_grad_norm=0.01, epochs=9.0, dropout=0.0
    )
    trainer, steps = trainer_of(config, make_tokenizer("prime"), tmp_path / "text")
    before = {name: one.clone() for name, one in trainer.gather_weights().items()}
    taken = trainer.advance()
    assert taken.lr == pytest.approx(1 / (steps.total + 1))  # 0.5, half risen after half of all
    assert taken.grad_norm > 0.01

    saved = trainer.saved()
    g = {name: saved[f"exp_avg/{name}"] / (1 - config.beta1) for name in before}
    norm = torch.stack([one.norm() for one in g.values()]).norm()
    assert float(norm) == pytest.approx(0.01, rel=1e-3)
    for name, one in before.items():
        kept = 1 - taken.lr * config.weight_decay if one.dim() >= 2 else 1.0
        expected = kept * one - taken.lr * g[name] / (g[name].abs() + config.eps)
        torch.testing.assert_close(saved[f"parameter/{name}"], expected, atol=1e-5, rtol=1e-4)
