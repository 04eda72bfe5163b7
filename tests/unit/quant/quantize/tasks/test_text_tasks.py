"""Tests for `--task` with plain text, conversations and embedding models."""

import csv
import json
from pathlib import Path

import pytest
import torch
from task_models import make_texts, make_tokenizer, quantize, save_text_model, write_conversations
from torch.nn import functional as F

from mlscale.quant import load_quantized
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.quantize.tasks import chat
from mlscale.quant.quantize.tasks.texts import is_plain_text

TOKENIZER = make_tokenizer()


def encode(text):
    return torch.tensor([TOKENIZER(text).input_ids])


@torch.no_grad()
def compute_perplexity(model, pairs):
    counts = [int((labels[:, 1:] != -100).sum()) for _, labels in pairs]
    losses = [model(ids, labels=labels).loss for ids, labels in pairs]
    return float((torch.stack(losses) @ torch.tensor(counts).float() / sum(counts)).exp())


def test_plain_text_is_scored_as_running_text():
    original = save_text_model("LlamaForCausalLM")
    lines = ['" w1 , w2', "w3 , w4 , w5 ; w6", *make_texts(6)]
    Path("diary.txt").write_text("\r\n\r\n".join([*lines, "w7"]))
    table = quantize(task="diary.txt", seq_len=32).tables["task"]
    pairs = [(ids, ids) for ids in encode(" ".join([*lines, "w7"])).split(32, dim=1)]
    expected = [compute_perplexity(model, pairs) for model in (original, load_quantized("run"))]
    assert [table["before"], table["after"]] == pytest.approx(expected, rel=1e-4)
    assert table["texts"] == len(pairs) > 1
    assert not Path("run/changed_examples.csv").exists()


@pytest.mark.parametrize(
    ("first_line", "is_plain"),
    [("Text, and a label.", True), ("a,b", True), ("id\ttext", False), ('{"text": "a"}', False)],
)
def test_is_plain_text_recognizes_tables_without_their_extension(first_line, is_plain):
    Path("data.txt").write_text(f"{first_line}\nmore\n")
    assert is_plain_text(Path("data.txt"), DETECTED_COLUMNS) == is_plain


def test_chat_task_scores_answers_and_compares_greedy_ones(monkeypatch):
    monkeypatch.setattr(chat, "MAX_ANSWER_TOKENS", 6)
    original = save_text_model("LlamaForCausalLM")
    original.generation_config.repetition_penalty = 3.0
    original.generation_config.save_pretrained("model")
    chats = write_conversations("chats.jsonl", make_texts(12))
    result = quantize(task="chats.jsonl", seq_len=16, scheme="fp8")
    exported = load_quantized("run")

    pairs = []
    for messages in chats:
        ids = encode(TOKENIZER.apply_chat_template(messages, tokenize=False))
        labels = torch.full_like(ids, -100)
        for answer in (slice(4, 6), slice(10, None)):  # each with its end token
            labels[:, answer] = ids[:, answer]
        pairs.append((ids, labels))
    table = result.tables["task"]
    expected = [compute_perplexity(model, pairs) for model in (original, exported)]
    assert [table["before"], table["after"]] == pytest.approx(expected, rel=1e-4)

    def answer(model, messages):
        text = TOKENIZER.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        ids = encode(text)
        return model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=6).tolist()

    num_same = sum(answer(original, turns[:3]) == answer(exported, turns[:3]) for turns in chats)
    assert 0 < num_same < 12
    assert result.metrics["task_answer_agreement"].value == num_same / 12
    with Path("run/changed_examples.csv").open() as file:
        changed = list(csv.DictReader(file))
    assert len(changed) == 12 - num_same
    assert all(row["input"].endswith("<assistant>") for row in changed)
    assert "perplexity of the answers" in result.answer
    assert "too few" in result.answer


def write_modules(pooling, *others):
    kinds = ["Transformer", "Pooling", *others]
    modules = [
        {
            "name": kind,
            "path": f"{index}_{kind}" if index else "",
            "type": f"sentence_transformers.models.{kind}",
        }
        for index, kind in enumerate(kinds)
    ]
    Path("model/modules.json").write_text(json.dumps(modules))
    Path("model/1_Pooling").mkdir()
    Path("model/1_Pooling/config.json").write_text(
        json.dumps({"embedding_dimension": 32, **pooling})
    )


@pytest.mark.parametrize("class_name", ["BertForMaskedLM", "LlamaModel"])
def test_embedding_task_uses_the_models_own_pooling(class_name):
    original = save_text_model(class_name)
    pool = {
        "BertForMaskedLM": lambda x: torch.cat([x[-1], x.amax(dim=0)]),
        "LlamaModel": lambda x: x.mean(dim=0),
    }[class_name]
    if class_name == "BertForMaskedLM":
        write_modules({"pooling_mode": ["lasttoken", "max"]}, "Normalize")
    texts = make_texts(50)
    Path("texts.txt").write_text("\n".join([*texts, texts[0]]))
    metrics = quantize(task="texts.txt", seq_len=16, scheme="w4-group").metrics

    with torch.no_grad():
        before, after = (
            F.normalize(torch.stack([pool(model.base_model(encode(x))[0][0]) for x in texts]))
            for model in (original, load_quantized("run"))
        )
    cosine = metrics["task_cosine_similarity"]
    assert (cosine.value, cosine.n) == (pytest.approx(float((before * after).sum(1).mean())), 50)
    old, new = ((x @ x.T).argsort(descending=True)[:, 1:11].tolist() for x in (before, after))
    overlap = sum(len(set(a) & set(b)) for a, b in zip(old, new, strict=True)) / 500
    assert metrics["task_neighbor_overlap"].value == pytest.approx(overlap)
    assert overlap < 1
