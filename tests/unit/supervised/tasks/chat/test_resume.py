"""Interrupted fine-tuning runs."""

import json
from pathlib import Path

import pytest
from chat_cases import train

import mlscale
from mlscale.core.data.chat.encoding import RecordEncoder
from mlscale.core.inputs.decisions import COPIES_QUESTION

pytestmark = pytest.mark.slow


def test_run_without_a_decision_on_copies_resumes_with_them(load, monkeypatch):
    Path("sample.jsonl").write_text(Path("chats.jsonl").read_text().splitlines()[0])
    with monkeypatch.context() as patch:
        patch.setattr("mlscale.core.data.copies.decide", lambda *_: False)
        stored = train(out="stored", test_data="sample.jsonl")
    assert (
        COPIES_QUESTION not in json.loads(Path("stored/run_manifest.json").read_text())["decisions"]
    )
    resumed = train(out="stored", test_data="sample.jsonl")
    assert resumed.metrics["test_loss"] == stored.metrics["test_loss"]
    assert any("this run began with 2 training examples" in note for note in resumed.notes)
    for _ in range(2):
        notes = train(out="new", test_data="sample.jsonl").notes
        assert any(note.startswith("left out 2 training examples") for note in notes)


def test_interrupt_reports_saved_progress_only_if_the_run_has_any(load, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    train(out="trained")
    monkeypatch.setattr(RecordEncoder, "encode", interrupt)
    for out, message in (("new", "no progress was saved"), ("trained", "progress has been saved")):
        with pytest.raises(mlscale.Interrupted, match=message):
            train(out=out)
