"""How conversations and text records become training and test examples."""

import os
from datetime import date
from pathlib import Path

import numpy as np
import pytest
from chat_cases import REASONING, TEMPLATE, WORDS, make_chat, write_records

import mlscale
from mlscale.core.data.chat.encoding import RecordEncoder
from mlscale.core.data.conversations import Completion, Conversation
from mlscale.core.errors import UserError
from mlscale.supervised.data.conversation_files import load_records

pytestmark = pytest.mark.slow


def show(record, tokenizer, **options):
    """Return a record's tokens, with those that are trained on in uppercase."""
    pairs = zip(*RecordEncoder(tokenizer, date.min, **options).encode([record])[0], strict=True)
    return " ".join(WORDS[k].upper() if is_target else WORDS[k] for k, is_target in pairs)


def read_words(task, split):
    batch = task.get_batch(np.arange(len(getattr(task, split))), split=split)
    return [WORDS[k] for k in batch.inputs["input_ids"].flatten()]


def test_only_completions_and_their_end_tokens_are_targets(tokenizer):
    chat = make_chat("a", "b c", "a", "d")
    first, second = "user a </s> assistant B C </S>", "user a </s> assistant D </S>"
    assert show(Conversation(chat), tokenizer) == f"{first} {second}"
    assert show(Conversation(chat, 3), tokenizer) == f"{first.lower()} {second}"
    assert show(Conversation(chat[:2]), tokenizer, train_on_all=True) == first.upper()
    assert show(Completion("a b", " c"), tokenizer) == "a b C </S>"
    assert show(Completion("a b", " c </s>"), tokenizer) == "a b C </S>"
    tokenizer.chat_template = TEMPLATE.replace("LAST", REASONING)
    assert show(Conversation(chat), tokenizer) == f"{first} {second.replace('D', 'THINK D')}"
    tokenizer.chat_template = "{{ messages[0].content | length }} " + TEMPLATE
    with pytest.raises(UserError, match="cannot locate"):
        show(Conversation(chat), tokenizer)
    tokenizer.chat_template = None
    assert show(Conversation(chat[:2]), tokenizer) == "a B C </S>"
    with pytest.raises(UserError, match="no chat template"):
        show(Conversation(chat), tokenizer)


def test_examples_whose_target_is_truncated_away_are_skipped_and_counted(load):
    counts = load(seq_len=8).source.usage["examples"]
    # A prompt has 4 to 8 tokens, and a completion 2 to 5.
    lengths = [(k % 5 + 4, k % 4 + 2) for k in range(40)]
    assert counts["skipped"] == sum(prompt >= 8 for prompt, _ in lengths) == 8
    assert counts["truncated"] == sum(prompt < 8 < prompt + rest for prompt, rest in lengths)
    assert counts["train"] + counts["test"] == 32


def test_records_end_with_the_end_token_and_splits_stay_apart(load):
    for name, text in {"train": "a b c", "test": "d d d"}.items():
        write_records(f"set/{name}.jsonl", [{"text": text}] * 20)
    for task in (load("set", seq_len=4), load("set", seq_len=4, test_data="./set")):
        assert read_words(task, "train") == ["a", "b", "c", "</s>"] * 20
        assert read_words(task, "test") == ["d", "d", "d", "</s>"] * 20
    for data in ("set/train.jsonl", "chats.jsonl"):
        Path("link.jsonl").unlink(missing_ok=True)
        Path("link.jsonl").symlink_to(data)
        with pytest.raises(UserError, match="also the training data"):
            load(data, test_data="link.jsonl", seq_len=8)


def test_inspect_shows_the_tokens_that_are_trained_on(load):
    result = mlscale.run("data.inspect", path="chats.jsonl", model="base", quiet=True)
    assert result.tables["examples"][0] == {
        "1 context": "user a </s> assistant",
        "2 trained": "b </s>",
    }
    assert [result.protocol["tokens"][key] for key in ("min", "max")] == [6, 13]
    assert result.protocol["examples"]["truncated"] == 0


def test_conversations_are_sampled_first_and_tokenized_once(load, tokenizer, monkeypatch, tmp_path):
    sizes, encode = [], RecordEncoder.encode
    monkeypatch.setattr(
        RecordEncoder, "encode", lambda self, batch: sizes.append(len(batch)) or encode(self, batch)
    )
    monkeypatch.setattr("mlscale.supervised.tasks.pretrained.token_cache.MIN_CACHED_BYTES", 0)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    first, second = load(max_train_samples=5), load(max_train_samples=5)
    assert sizes == [5, len(first.test)]
    assert (first.notes, first.source) == (second.notes, second.source)
    words = read_words(first, "train")
    (file,) = tmp_path.glob("cache/mlscale/*.bin")
    os.truncate(file, 8)
    assert read_words(load(max_train_samples=5), "train") == words
    assert read_words(load(max_train_samples=5, seed=1), "train") != words
    tokenizer.chat_template = TEMPLATE.replace("LAST", REASONING)
    tokenizer.save_pretrained("base")
    assert "think" in read_words(load(max_train_samples=5), "train")


def test_parquet_and_json_give_the_same_tool_calls(load, tokenizer):
    import pyarrow as pa
    import pyarrow.parquet as pq

    keys = "{% for c in m.tool_calls %}{{ c.function.arguments|join(' ') }} {% endfor %}"
    tokenizer.chat_template = TEMPLATE.replace("LAST", keys)
    tokenizer.save_pretrained("base")
    records = [{"messages": make_chat("a", "b")} for _ in "cd"]
    for record, key in zip(records, "cd", strict=True):
        record["messages"][1]["tool_calls"] = [{"function": {"name": "a", "arguments": {key: 1}}}]
    write_records("calls.jsonl", records)
    pq.write_table(pa.Table.from_pylist(records), "calls.parquet")
    write_records("other.jsonl", [{"messages": make_chat("c", "d")}])
    parquet, lines = (
        load(f"calls.{kind}", test_data="other.jsonl") for kind in ("parquet", "jsonl")
    )
    assert read_words(parquet, "train") == read_words(lines, "train")


def test_sharegpt_tools_have_one_format(tmp_path):
    call = {"from": "function_call", "value": '{"name": "f", "arguments": {}}'}
    parts = {"role": "assistant", "content": [{"type": "text", "text": "b", "train": False}]}
    rows = [{"conversations": make_chat("a", "b"), "tools": '[{"name": "f"}]'} for _ in range(2)]
    rows[0]["conversations"][1] = parts
    for answer, tool in ((parts, {"name": "f"}), (call, {"function": {"name": "f"}})):
        rows[1]["conversations"][1] = answer
        write_records(tmp_path / "rows.jsonl", rows)
        dataset = load_records(str(tmp_path / "rows.jsonl"))
        assert all(record.tools[0].items() >= tool.items() for record in dataset.records["train"])
