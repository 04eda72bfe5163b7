"""`--continue-from` starts from another run's weights, and omits scores on seen data."""

import json
from pathlib import Path

import pytest
import torch
from chat_cases import make_chat, write_records
from matrix import nightly
from safetensors.torch import load_file

import mlscale
from mlscale.cli.main import run_command

pytestmark = pytest.mark.slow

STUDIES = {
    "decentral.train": {"gpus": 2, "engine": "simulate", "batch_size": 4},
    "batch.train": {"batch_size": 4, "micro_batch_size": 2},
    "interlock.train": {"stages": 2, "engine": "one", "batch_size": 4, "micro_batches": 2},
}
CHATS = {"model": "base", "data": "chats.jsonl"}
TEST_SCORES = {"test_loss", "accuracy", "local_accuracy", "local_test_loss", "perplexity"}


def train(study, out, **options):
    settings = STUDIES[study] | {"epochs": 1, "device": "cpu", "lr": 0.05} | options
    return mlscale.run(study, out=out, quiet=True, **settings)


def read_weights(run):
    (file,) = (
        Path(run).glob("model*/*.safetensors")
        if Path(run, "model").is_dir()
        else Path(run).glob("*.safetensors")
    )
    return load_file(file)


@pytest.mark.parametrize(
    ("study", "options"),
    [
        *((study, CHATS) for study in STUDIES),
        *(nightly(study, CHATS | {"lora_rank": 2}) for study in STUDIES),
        *(nightly(study, {"task": "digits-cnn", "max_train_samples": 64}) for study in STUDIES),
        nightly("decentral.train", CHATS | {"engine": "processes"}),
        nightly("interlock.train", CHATS | {"engine": "processes"}),
    ],
)
def test_continued_run_without_updates_keeps_weights_and_score(study, options, load):
    first = train(study, "first", **options)
    second = train(study, "second", **options | {"lr": 1e-12, "continue_from": "first"})
    fresh = train(study, "fresh", **options | {"lr": 1e-12})
    torch.testing.assert_close(read_weights("second"), read_weights("first"))
    losses = [result.metrics["test_loss"].value for result in (first, second, fresh)]
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
    assert losses[2] != pytest.approx(losses[0], rel=1e-4)


@pytest.mark.parametrize("study", STUDIES)
def test_continued_run_omits_test_scores_unless_the_test_data_is_new(study, load, capsys):
    train(study, "first", **CHATS)
    write_records("new.jsonl", [{"messages": make_chat("c", "b " * k)} for k in range(1, 9)])
    Path("more.jsonl").write_text(Path("chats.jsonl").read_text() + Path("new.jsonl").read_text())
    more = CHATS | {"data": "more.jsonl", "continue_from": "first"}
    lines = Path("more.jsonl").read_text().splitlines(keepends=True)
    Path("partly.jsonl").write_text("".join(lines[-12:]))
    cases = {
        "split": {},
        "seen": {"test_data": "chats.jsonl"},
        "part": {"test_data": "partly.jsonl"},
    }
    for out, options in cases.items():
        result = train(study, out, **more, **options)
        assert any("no test scores" in note for note in result.notes)
        records = map(json.loads, Path(out, "metrics.jsonl").read_text().splitlines())
        assert not TEST_SCORES & {*result.metrics, *(key for record in records for key in record)}
        assert json.loads(Path(out, "result.json").read_text())["answer"]
        assert run_command(["runs", "show", out]) == 0
    assert "test_loss" in train(study, "new", **more, test_data="new.jsonl").metrics


def test_continued_run_omits_test_scores_if_its_text_directory_has_grown(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()
    for name in "bcdefghijk":
        Path("texts", f"{name}.txt").write_text(" ".join(f"{name}{k}" for k in range(300)))
    options = {"task": "text-lstm", "data_dir": "texts", "max_train_samples": 8}
    train("batch.train", "first", **options)
    assert "test_loss" in train("batch.train", "same", continue_from="first", **options).metrics
    Path("texts", "a.txt").write_text(" ".join(f"a{k}" for k in range(300)))
    grown = train("batch.train", "grown", continue_from="first", **options)
    assert not TEST_SCORES & grown.metrics.keys()


def test_continue_from_rejects_another_model_command_or_its_own_directory(load):
    train("batch.train", "first", **CHATS)
    for study, out, options, message in (
        ("batch.train", "a", {"lora_rank": 2, "continue_from": "first"}, "--lora-rank None"),
        ("decentral.train", "b", {"continue_from": "first"}, "is a run of batch.train"),
        ("batch.train", "c", {"continue_from": "c"}, "starts a new run"),
        ("batch.train", "d", {"continue_from": "missing"}, "no such directory"),
    ):
        with pytest.raises(mlscale.UserError, match=message):
            train(study, out, **CHATS, **options)
        assert not Path(out).exists()
