"""`mlscale pretrain run` with tiny models."""

import dataclasses
import json
import random
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import AutoModelForMaskedLM, AutoTokenizer

from mlscale.cli.main import run_command
from mlscale.commands.pretrain import PRETRAIN_RUN_COMMAND as PRETRAIN_RUN
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.pretrain.boundaries import BOUNDARY_METHODS, get_boundary_method
from mlscale.pretrain.data.steps import StepLoader
from mlscale.pretrain.data.tokenizer import load_or_train_tokenizer
from mlscale.pretrain.trained import load_trained
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale, RunConfig
from mlscale.pretrain.training.run import (
    _check_sizes,
    _choose_num_threads,
    build_pretraining_result,
    run,
)
from mlscale.pretrain.training.trainer import MaskedLMTrainer, StepStats
from mlscale.tokenize.tokenizer.loading import load_tokenizer

pytestmark = pytest.mark.slow

TIMING_KEYS = ("tokens_per_s", "flops_utilisation")


@pytest.fixture(autouse=True)
def _small_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        MODEL_SCALES,
        "very-low",
        ModelScale(layers=1, width=16, heads=2, inner=32, lr=2e-3, batch_chars=4_096),
    )


def read_untimed_records(directory: Path) -> list[dict[str, Any]]:
    lines = (directory / "metrics.jsonl").read_text().splitlines()
    return [{k: v for k, v in json.loads(line).items() if k not in TIMING_KEYS} for line in lines]


def train(config: RunConfig, directory: Path) -> None:
    opened = open_run("pretrain.run", config, out=directory)
    result = Result(study="pretrain.run", status="unfinished")
    try:
        result = run(config, opened)
    finally:
        opened.finish(result)


def raise_at_step(monkeypatch: pytest.MonkeyPatch, step: int, error: BaseException) -> None:
    advance = MaskedLMTrainer.advance

    def stopping(trainer: MaskedLMTrainer, **options: bool) -> StepStats:
        if trainer.step == step:
            raise error
        return advance(trainer, **options)

    monkeypatch.setattr(MaskedLMTrainer, "advance", stopping)


@pytest.mark.usefixtures("tiny_model_scale")
def test_pretraining_resumes_exactly_from_checkpoint(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dataclasses.replace(config, epochs=2.0, boundary="wb-head")
    train(config, tmp_path / "whole")
    logged = read_untimed_records(tmp_path / "whole")
    assert len(logged) == config.num_records
    are_validated = ["validation_nll_per_char" in record for record in logged]
    assert (sum(are_validated), are_validated[-1]) == (config.num_validations, True)
    assert logged[-1]["epoch"] == 2.0
    often = dataclasses.replace(config, checkpoint_every_s=0.0)  # after every step
    with monkeypatch.context() as patch:
        raise_at_step(patch, 9, ConnectionError())  # like a kill, this saves nothing on exit
        with pytest.raises(ConnectionError):
            train(often, tmp_path / "killed")
    assert list_checkpoint_steps(tmp_path / "killed" / "checkpoints") == [8, 9]
    train(config, tmp_path / "killed")
    assert read_untimed_records(tmp_path / "killed") == read_untimed_records(tmp_path / "whole")
    expected, actual = (
        load_file(tmp_path / name / "model" / "model.safetensors") for name in ("whole", "killed")
    )
    assert expected.keys() == actual.keys()
    assert all(torch.equal(expected[name], actual[name]) for name in expected)


@pytest.mark.usefixtures("tiny_model_scale")
@pytest.mark.parametrize("architecture", ["roberta", "modernbert"])
def test_pretraining_with_activation_checkpointing_gives_same_weights(
    architecture: str, config: RunConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(config, architecture=architecture, epochs=0.5)
    calls = []
    hook = nn.modules.module.register_module_forward_hook(lambda *_: calls.append(1))
    try:
        train(config, tmp_path / "once")
        num_once = len(calls)
        train(dataclasses.replace(config, gradient_checkpointing=True), tmp_path / "twice")
    finally:
        hook.remove()
    assert len(calls) > 2.2 * num_once  # only the layers of training steps are recomputed
    once, twice = (
        load_file(tmp_path / name / "model" / "model.safetensors") for name in ("once", "twice")
    )
    assert all(torch.equal(weight, twice[name]) for name, weight in once.items())


@pytest.mark.usefixtures("tiny_model_scale")
def test_resumed_pretraining_keeps_original_dtype(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dataclasses.replace(config, dtype="auto", epochs=0.2)
    for device_dtype in ("bfloat16", "float32"):
        monkeypatch.setattr(
            "mlscale.pretrain.runs.resolve_dtype",
            lambda *_, taken=device_dtype: taken,
        )
        opened = open_run("pretrain.run", config, out=tmp_path / "run")
        result = run(config, opened)
        opened.finish(result)
        assert result.protocol["dtype"] == "bfloat16"
    assert opened.notes[0].startswith("using bfloat16")


def test_pretraining_rejects_finished_run_without_checkpoints(
    config: RunConfig, tmp_path: Path
) -> None:
    config, directory = dataclasses.replace(config, epochs=0.2), tmp_path / "run"
    train(config, directory)
    shutil.rmtree(directory / "checkpoints")
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    opened = open_run("pretrain.run", config, out=directory)
    with pytest.raises(UserError, match="already finished"):
        run(config, opened)
    opened.withdraw()
    assert {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()} == before


@pytest.mark.usefixtures("tiny_model_scale")
@pytest.mark.parametrize("boundary", BOUNDARY_METHODS)
def test_every_boundary_method_trains_and_loads_with_transformers(
    boundary: str,
    config: RunConfig,
    write_tokenizer_dir: Callable[[str], Path],
    tmp_path: Path,
) -> None:
    tokenizer = write_tokenizer_dir("default" if boundary == "marker" else "prime")
    config = dataclasses.replace(config, boundary=boundary, tokenizer=tokenizer, epochs=0.2)
    train(config, tmp_path / "run")
    directory = tmp_path / "run" / "model"
    has_table = BOUNDARY_METHODS[boundary].table is not None
    model = AutoModelForMaskedLM.from_pretrained(directory, trust_remote_code=has_table)
    assert hasattr(model, "boundary_embeddings") == has_table
    assert model.config.mlscale_boundary == boundary
    tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=has_table)
    encoded = tokenizer("one two", return_tensors="pt")
    assert (encoded.tokens()[0], encoded.tokens()[-1]) == ("[CLS]", "[SEP]")
    assert (" " in encoded.tokens()) == (boundary == "space-token")
    assert model(**encoded).logits.shape[-1] == 500
    (suggestion,) = (line for line in PRETRAIN_RUN.report.next_commands if " fill " in line)
    arguments = shlex.split(suggestion.replace("RUN", str(tmp_path / "run")))
    assert run_command(arguments[1:]) == 0


def test_modernbert_with_boundary_embedding_loads_with_transformers(
    config: RunConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(config, architecture="modernbert", boundary="binary", epochs=0.2)
    train(config, tmp_path / "run")
    directory = tmp_path / "run" / "model"
    model = AutoModelForMaskedLM.from_pretrained(directory, trust_remote_code=True)
    assert (model.config.model_type, model.config.boundary_rows) == ("boundary-modernbert", 2)
    inputs = load_trained(tmp_path / "run").inputs(["one two"])
    assert torch.equal(
        model.eval()(**inputs).logits, load_trained(directory).model(**inputs).logits
    )
    with pytest.raises(ValueError, match="trust_remote_code=True"):
        AutoModelForMaskedLM.from_pretrained(directory, trust_remote_code=False)


@pytest.mark.usefixtures("tiny_model_scale")
def test_all_tokenizers_train_on_same_characters_per_step(
    config: RunConfig, write_tokenizer_dir: Callable[[str], Path], tmp_path: Path
) -> None:
    logs = []
    for boundary, spaces in (("none", "prime"), ("space-token", "prime"), ("marker", "default")):
        config = dataclasses.replace(
            config, boundary=boundary, tokenizer=write_tokenizer_dir(spaces), epochs=0.5
        )
        directory = tmp_path / boundary
        train(config, directory)
        logs.append(read_untimed_records(directory))
    assert len({tuple(record["chars"] for record in log) for log in logs}) == 1
    assert len({log[-1]["tokens"] for log in logs}) == 3


@pytest.mark.parametrize("boundary", ["none", "marker"])
def test_pretraining_trains_tokenizer_when_none_is_given(
    boundary: str, config: RunConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(
        config, tokenizer=None, vocab_size=300, boundary=boundary, epochs=0.1
    )
    train(config, tmp_path / "run")
    corpus_dir = tmp_path / "run" / "text"
    directory = corpus_dir / ("bpe-default" if boundary == "marker" else "bpe-prime")
    assert len(load_tokenizer(directory).vocabulary) == 300
    Path(config.corpus[0]).unlink()  # the stored tokenizer must be reused
    assert (
        load_or_train_tokenizer(
            config, get_boundary_method(boundary), Run("", config), corpus_dir
        ).path
        == directory
    )


def test_nan_loss_stops_pretraining_and_deletes_bad_checkpoint(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dataclasses.replace(config, checkpoint_every_s=0.0)
    advance = MaskedLMTrainer.advance

    def broken(trainer: MaskedLMTrainer, **options: bool) -> StepStats:
        if trainer.step == 3:
            with torch.no_grad():
                next(iter(trainer.objective.parameters())).fill_(float("nan"))
        return advance(trainer, **options)

    monkeypatch.setattr(MaskedLMTrainer, "advance", broken)
    with pytest.raises(WorkFailed) as caught:
        train(config, tmp_path / "run")
    assert caught.value.message.startswith("step 4: training diverged: the loss became nan")
    assert "step 2" in caught.value.message
    assert list_checkpoint_steps(tmp_path / "run" / "checkpoints") == [
        2
    ]  # step 3's checkpoint led to the divergence


def test_pretraining_saves_and_stops_when_another_rank_is_interrupted(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance = MaskedLMTrainer.advance

    def stopping(trainer: MaskedLMTrainer, **options: bool) -> StepStats:
        taken = advance(trainer, **options)
        return dataclasses.replace(taken, wants_stop=trainer.step == 3)

    monkeypatch.setattr(MaskedLMTrainer, "advance", stopping)
    with pytest.raises(KeyboardInterrupt):
        train(config, tmp_path / "run")
    assert list_checkpoint_steps(tmp_path / "run" / "checkpoints") == [3]


def test_pretraining_result_uses_last_value_of_each_metric() -> None:
    run = Run("pretrain.run", RunConfig())
    run.records = [{"loss": 3.0, "validation_nll_per_char": 1.5}, {"loss": 2.0}]
    metrics = build_pretraining_result(run, {}, "complete").metrics
    assert {name: metric.value for name, metric in metrics.items()} == {
        "loss": 2.0,
        "validation_nll_per_char": 1.5,
    }


def test_batch_must_hold_two_documents_per_rank() -> None:
    RunConfig(batch_chars=600, passage_chars=300)
    with pytest.raises(UserError, match="smaller than two documents"):
        RunConfig(batch_chars=599, passage_chars=300)
    config = RunConfig(batch_chars=3_600, passage_chars=300)
    _check_sizes(config, 6)
    with pytest.raises(UserError, match="too small for 7 processes") as caught:
        _check_sizes(config, 7)
    assert caught.value.hint == "use --batch-chars 4200 or more"


def test_pretraining_rejects_incompatible_settings(config: RunConfig, tmp_path: Path) -> None:
    def get_error(**changes: Any) -> str:
        with pytest.raises(UserError) as caught:
            run_with(**changes)
        return str(caught.value.message)

    def run_with(**changes: Any) -> None:
        changed = dataclasses.replace(config, **changes)
        run(changed, Run("pretrain.run", changed))

    with pytest.raises(UserError):
        train(
            dataclasses.replace(config, batch_chars=100_000, tokenizer=None), tmp_path / "rejected"
        )
    assert not (tmp_path / "rejected" / "text").exists()
    assert "requires a launch with torchrun" in get_error(sharded=True)
    assert "513 exceeds the roberta limit of 512" in get_error(length=513, architecture="roberta")
    assert "one batch of 100,000" in get_error(batch_chars=100_000)
    assert "smaller than two documents" in get_error(batch_chars=400)
    assert config.tokenizer is not None
    document = json.loads((config.tokenizer / "tokenizer.json").read_text())
    del document["model"]["vocab"]["[MASK]"]
    document["added_tokens"] = [
        token for token in document["added_tokens"] if token["content"] != "[MASK]"
    ]
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "tokenizer.json").write_text(json.dumps(document))
    assert "other has no [MASK]" in get_error(tokenizer=tmp_path / "other")


def test_pretraining_on_small_unspaced_corpus_validates_and_masks_short_spans(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(0)
    lines = ["".join(rng.choices("acgt", k=300)) for _ in range(20)]
    Path(config.corpus[0]).write_text("\n".join(lines), encoding="utf-8")
    config = dataclasses.replace(config, boundary="wwm", length=512, micro_tokens=8_192)
    batches, load_step = [], StepLoader.load_step

    def record_batches(*args: Any, **options: Any) -> Any:
        step = load_step(*args, **options)
        batches.extend(step.batches)
        return step

    monkeypatch.setattr(StepLoader, "load_step", record_batches)
    result = run(config, Run("pretrain.run", config))
    assert result.metrics["validation_nll_per_char"].value > 0
    (batch,) = batches
    sequence_P = (batch.positions_P == 0).cumsum() - 1
    masked_fractions = np.bincount(sequence_P[batch.masked_M]) / np.bincount(sequence_P)
    assert len(masked_fractions) == 19
    assert 0.1 < masked_fractions.min() < masked_fractions.max() < 0.5


@pytest.mark.parametrize(
    ("limit", "num_ranks", "expected"),
    [("3", 0, 3), ("3,1", 0, 3), ("64", 0, 8), ("", 0, 8), ("0", 0, 8), ("1", 2, 4)],
)
def test_default_threads_follow_omp_num_threads(limit, num_ranks, expected, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", limit)
    for module in ("limits", "devices"):
        monkeypatch.setattr(f"mlscale.core.resources.{module}.count_usable_cpus", lambda: 8)
    world = TorchrunWorld(rank=0, size=num_ranks, local_rank=0, local_size=num_ranks)
    assert _choose_num_threads(world if num_ranks else None) == expected
