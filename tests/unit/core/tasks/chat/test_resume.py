"""Interrupted fine-tuning runs, and runs that were stored by earlier releases."""

import json
import os
import re
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
from chat_cases import TEMPLATE, WORDS, make_chat, train, write_records

import mlscale
from mlscale.core.errors import UserError
from mlscale.core.tasks.pretrained.chat.encoding import RecordEncoder

pytestmark = pytest.mark.slow


def test_interrupt_reports_saved_progress_only_if_the_run_has_any(load, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    train(out="trained")
    monkeypatch.setattr(RecordEncoder, "encode", interrupt)
    for out, message in (("new", "no progress was saved"), ("trained", "progress has been saved")):
        with pytest.raises(mlscale.Interrupted, match=message):
            train(out=out)


def test_version_1_keeps_its_subset_and_digest_and_corrects_labels_on_request(load):
    whole, subset = (load(finetuning_version=1, seq_len=8, max_train=size) for size in (None, 9))
    assert whole.source.sha256 == subset.source.sha256 == load(seq_len=8).source.sha256
    assert len(subset.train) == 9
    chats = [make_chat("a " * k, "c", "a", "b") for k in range(1, 21)]
    write_records("chats.jsonl", [{"messages": chat} for chat in chats])
    unweighted = load(finetuning_version=1)
    for chat in chats:
        chat[1]["weight"] = 0
    write_records("chats.jsonl", [{"messages": chat} for chat in chats])
    with pytest.raises(UserError, match="corrects the labels of 20") as caught:
        load(finetuning_version=1)
    assert "--relabel" in caught.value.hint
    task = load(finetuning_version=1, relabel=True)
    assert task.source.sha256 == unweighted.source.sha256
    assert WORDS.index("c") not in task.get_batch(np.arange(len(task.train))).targets


def test_run_of_version_2_resumes_with_its_labels(load, tokenizer):
    chats = [json.loads(line)["messages"] for line in Path("chats.jsonl").read_text().splitlines()]
    for chat in chats:
        chat[1] |= {"content": "b", "train": False}
        chat += make_chat("a", "c")
    write_records("chats.jsonl", [{"messages": chat} for chat in chats])
    for version, words in ((2, {"b", "c", "</s>"}), (3, {"c", "</s>"})):
        task = load(finetuning_version=version)
        targets = task.get_batch(np.arange(len(task.train))).targets
        assert {WORDS[k] for k in targets[targets >= 0]} == words
        assert any('ignores "train": false' in note for note in task.notes) == (version == 2)
    marked = "{% if m.role == 'assistant' %}{% generation %} </s>{% endgeneration %}{% endif %}"
    tokenizer.chat_template = TEMPLATE.replace("LAST", "").replace(" </s>", marked)
    tokenizer.save_pretrained("base")
    with pytest.raises(UserError, match="generation markers omit"):
        load()
    first = train(finetuning_version=2, out="run")
    assert train(out="run").protocol["source"] == first.protocol["source"]


def test_run_without_a_template_date_resumes_with_the_day_of_its_start(load, tokenizer):
    tokenizer.chat_template = "{{ 'c' if strftime_now('%Y') == '2020' }} " + tokenizer.chat_template
    tokenizer.save_pretrained("base")
    first = train(finetuning_version=1, template_date="2020-02-03", out="run")
    for file in (Path("run/config.json"), Path("run/result.json")):
        file.write_text(
            re.sub(r'"(template_date|finetuning_version)": [^,]+,', "", file.read_text())
        )
    os.utime("run/config.json", (datetime(2020, 2, 3, 12).timestamp(),) * 2)
    for _ in range(2):
        assert train(out="run").protocol["source"] == first.protocol["source"]
