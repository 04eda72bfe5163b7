"""Trainings of a moment, as the command runs them."""

import dataclasses
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import AutoModelForMaskedLM, AutoTokenizer

from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run
from mlscale.pretrain.boundaries import BOUNDARY_METHODS, get_boundary_method
from mlscale.pretrain.data.tokenizer import load_or_train_tokenizer
from mlscale.pretrain.trained import load_trained
from mlscale.pretrain.training.config import MODEL_SCALES, ModelScale, RunConfig
from mlscale.pretrain.training.run import _check_sizes, build_pretraining_result, run
from mlscale.pretrain.training.trainer import MaskedLMTrainer, StepStats
from mlscale.tokenize.tokenizer.loading import load_tokenizer

TIMES = ("tokens_per_s", "flops_utilisation")


@pytest.fixture(autouse=True)
def _small_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        MODEL_SCALES,
        "very-low",
        ModelScale(layers=1, width=16, heads=2, inner=32, lr=2e-3, batch_chars=4_096),
    )


def records(folder: Path) -> list[dict[str, Any]]:
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    return [{k: v for k, v in json.loads(line).items() if k not in TIMES} for line in lines]


def train(config: RunConfig, folder: Path) -> None:
    opened = open_run("pretrain.run", config, out=folder)
    result = Result(study="pretrain.run", status="unfinished")
    try:
        result = run(config, opened)
    finally:
        opened.finish(result)


def stop_before(monkeypatch: pytest.MonkeyPatch, step: int, error: BaseException) -> None:
    advance = MaskedLMTrainer.advance

    def stopping(trainer: MaskedLMTrainer, **options: bool) -> StepStats:
        if trainer.step == step:
            raise error
        return advance(trainer, **options)

    monkeypatch.setattr(MaskedLMTrainer, "advance", stopping)


def test_going_on_from_a_checkpoint_equals_never_having_stopped(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dataclasses.replace(config, epochs=2.0, boundary="wb-head")
    train(config, tmp_path / "whole")
    logged = records(tmp_path / "whole")
    assert len(logged) == config.num_records
    are_validated = ["validation_nll_per_char" in record for record in logged]
    assert (sum(are_validated), are_validated[-1]) == (config.num_validations, True)
    assert logged[-1]["epoch"] == 2.0
    often = dataclasses.replace(config, checkpoint_every_s=0.0)  # after every step
    with monkeypatch.context() as patch:
        stop_before(patch, 9, ConnectionError())  # as a kill: nothing is saved on the way out
        with pytest.raises(ConnectionError):
            train(often, tmp_path / "killed")
    assert checkpoint_steps(tmp_path / "killed" / "checkpoints") == [8, 9]
    train(config, tmp_path / "killed")
    assert records(tmp_path / "killed") == records(tmp_path / "whole")
    one, other = (
        load_file(tmp_path / name / "model" / "model.safetensors") for name in ("whole", "killed")
    )
    assert one.keys() == other.keys()
    assert all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.parametrize("architecture", ["roberta", "modernbert"])
def test_activations_computed_twice_lead_to_the_same_model(
    architecture: str, config: RunConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(config, architecture=architecture, epochs=0.5)
    calls = []
    hook = nn.modules.module.register_module_forward_hook(lambda *_: calls.append(1))
    try:
        train(config, tmp_path / "once")
        num_once = len(calls)
        train(dataclasses.replace(config, recompute=True), tmp_path / "twice")
    finally:
        hook.remove()
    assert len(calls) > 2.2 * num_once  # of blocks alone, and not of validation
    once, twice = (
        load_file(tmp_path / name / "model" / "model.safetensors") for name in ("once", "twice")
    )
    assert all(torch.equal(one, twice[name]) for name, one in once.items())


def test_a_training_goes_on_in_the_number_format_that_it_began_with(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = dataclasses.replace(config, number_format="auto", epochs=0.2)
    for device_takes in ("bfloat16", "float32"):
        monkeypatch.setattr(
            "mlscale.pretrain.runs.resolve_number_format",
            lambda *_, taken=device_takes: taken,
        )
        opened = open_run("pretrain.run", config, out=tmp_path / "run")
        result = run(config, opened)
        opened.finish(result)
        assert result.protocol["number_format"] == "bfloat16"
    assert opened.notes[0].startswith("computes in bfloat16, as this run began")


def test_a_finished_model_without_checkpoints_is_not_trained_again(
    config: RunConfig, tmp_path: Path
) -> None:
    config, folder = dataclasses.replace(config, epochs=0.2), tmp_path / "run"
    train(config, folder)
    shutil.rmtree(folder / "checkpoints")
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    opened = open_run("pretrain.run", config, out=folder)
    with pytest.raises(UserError, match="is finished, and its checkpoints are deleted"):
        run(config, opened)
    opened.withdraw()
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("boundary", BOUNDARY_METHODS)
def test_every_way_trains_and_loads_with_transformers(
    boundary: str,
    config: RunConfig,
    tokenizer_folder: Callable[[str], Path],
    tmp_path: Path,
) -> None:
    tokenizer = tokenizer_folder("default" if boundary == "marker" else "prime")
    config = dataclasses.replace(config, boundary=boundary, tokenizer=tokenizer, epochs=0.2)
    train(config, tmp_path / "run")
    folder = tmp_path / "run" / "model"
    has_table = BOUNDARY_METHODS[boundary].table is not None
    model = AutoModelForMaskedLM.from_pretrained(folder, trust_remote_code=has_table)
    assert hasattr(model, "boundary_embeddings") == has_table
    assert model.config.mlscale_boundary == boundary
    read = AutoTokenizer.from_pretrained(folder)("one two", return_tensors="pt")
    assert (read.tokens()[0], read.tokens()[-1]) == ("[CLS]", "[SEP]")
    assert (" " in read.tokens()) == (boundary == "space-token")
    assert model(read.input_ids).logits.shape[-1] == 500


def test_modernbert_trains_and_loads_too(config: RunConfig, tmp_path: Path) -> None:
    config = dataclasses.replace(config, architecture="modernbert", boundary="binary", epochs=0.2)
    train(config, tmp_path / "run")
    folder = tmp_path / "run" / "model"
    model = AutoModelForMaskedLM.from_pretrained(folder, trust_remote_code=True)
    assert (model.config.model_type, model.config.boundary_rows) == ("modernbert", 2)
    read = load_trained(tmp_path / "run").inputs(["one two"])
    assert torch.equal(model.eval()(**read).logits, load_trained(folder).model(**read).logits)
    plain = AutoModelForMaskedLM.from_pretrained(folder, trust_remote_code=False)
    assert not hasattr(plain, "boundary_embeddings")


def test_other_tokenizers_read_the_same_documents_and_fill_in_the_same_words(
    config: RunConfig, tokenizer_folder: Callable[[str], Path], tmp_path: Path
) -> None:
    found = []
    for boundary, spaces in (("none", "prime"), ("space-token", "prime"), ("marker", "default")):
        config = dataclasses.replace(
            config, boundary=boundary, tokenizer=tokenizer_folder(spaces), epochs=0.5
        )
        folder = tmp_path / boundary
        train(config, folder)
        found.append(records(folder))
    assert len({tuple(record["chars"] for record in own) for own in found}) == 1
    assert len({own[-1]["tokens"] for own in found}) == 3


@pytest.mark.parametrize("boundary", ["none", "marker"])
def test_a_tokenizer_is_trained_where_none_is_given(
    boundary: str, config: RunConfig, tmp_path: Path
) -> None:
    config = dataclasses.replace(
        config, tokenizer=None, vocab_size=300, boundary=boundary, epochs=0.1
    )
    train(config, tmp_path / "run")
    kept = tmp_path / "run" / "text"
    folder = kept / ("bpe-default" if boundary == "marker" else "bpe-prime")
    assert len(load_tokenizer(folder).vocabulary) == 300
    Path(config.corpus[0]).unlink()  # it is not trained again
    assert (
        load_or_train_tokenizer(config, get_boundary_method(boundary), Run("", config), kept).path
        == folder
    )


def test_a_loss_that_is_no_number_ends_the_training(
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
    assert caught.value.message == (
        "step 4: training diverged: the loss became nan; the last checkpoint is that of step 2"
    )
    assert checkpoint_steps(tmp_path / "run" / "checkpoints") == [2]  # 3 led here


def test_a_process_stops_where_another_is_asked_to(
    config: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance = MaskedLMTrainer.advance

    def stopping(trainer: MaskedLMTrainer, **options: bool) -> StepStats:
        taken = advance(trainer, **options)
        return dataclasses.replace(taken, wants_stop=trainer.step == 3)

    monkeypatch.setattr(MaskedLMTrainer, "advance", stopping)
    with pytest.raises(KeyboardInterrupt):
        train(config, tmp_path / "run")
    assert checkpoint_steps(tmp_path / "run" / "checkpoints") == [3]


def test_a_result_has_the_last_of_each_number() -> None:
    run = Run("pretrain.run", RunConfig())
    run.records = [{"loss": 3.0, "validation_nll_per_char": 1.5}, {"loss": 2.0}]
    metrics = build_pretraining_result(run, {}, "complete").metrics
    assert {name: one.value for name, one in metrics.items()} == {
        "loss": 2.0,
        "validation_nll_per_char": 1.5,
    }


def test_a_step_has_two_documents_for_every_process() -> None:
    RunConfig(batch_chars=600, passage_chars=300)
    with pytest.raises(UserError, match="has no room for two documents"):
        RunConfig(batch_chars=599, passage_chars=300)
    config = RunConfig(batch_chars=3_600, passage_chars=300)
    _check_sizes(config, 6)
    with pytest.raises(UserError, match="is too little for 7 processes") as caught:
        _check_sizes(config, 7)
    assert caught.value.hint == "use --batch-chars 4200 or more"


def test_what_does_not_go_together_is_refused(config: RunConfig, tmp_path: Path) -> None:
    def refused(**changes: Any) -> str:
        with pytest.raises(UserError) as caught:
            ask(**changes)
        return str(caught.value.message)

    def ask(**changes: Any) -> None:
        changed = dataclasses.replace(config, **changes)
        run(changed, Run("pretrain.run", changed))

    with pytest.raises(UserError):
        train(
            dataclasses.replace(config, batch_chars=100_000, tokenizer=None), tmp_path / "refused"
        )
    assert not (tmp_path / "refused" / "text").exists()
    assert "among the processes of torchrun, and this is none" in refused(sharded=True)
    assert (
        refused(length=513, architecture="roberta")
        == "a length of 513: roberta reads 512 tokens at most"
    )
    assert "less than one batch of 100,000" in refused(batch_chars=100_000)
    assert "has no room for two documents" in refused(batch_chars=400)
    assert config.tokenizer is not None
    document = json.loads((config.tokenizer / "tokenizer.json").read_text())
    del document["model"]["vocab"]["[MASK]"]
    document["added_tokens"] = [
        one for one in document["added_tokens"] if one["content"] != "[MASK]"
    ]
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "tokenizer.json").write_text(json.dumps(document))
    assert "other has no [MASK]" in refused(tokenizer=tmp_path / "other")
