"""Tests for `--task` evaluation: accuracy and perplexity before and after quantization."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from mlscale.core.errors import UserError
from mlscale.core.runs.results import Result
from mlscale.core.statistics.intervals import paired_accuracy_interval
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.calibration.columns import DETECTED_COLUMNS
from mlscale.quant.calibration.pairs import load_sentence_pairs
from mlscale.quant.calibration.text import read_calibration_text
from mlscale.quant.quantize.results import add_task_result
from mlscale.quant.quantize.tasks.base import TaskModel
from mlscale.quant.quantize.tasks.tables import read_text_task

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    MakeModel = Callable[[str], Any]


def make_checkpoint(model: Any, path: Path) -> Any:
    words = {f"w{number}": number for number in range(40)}
    plain = Tokenizer(models.WordLevel(words, unk_token="w3"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=plain, unk_token="w3")
    return SimpleNamespace(
        model=model,
        tokenizer=tokenizer,
        path=path,
        config=model.config.to_dict(),
        sentence_model=None,
    )


def read_task(path: Path, checkpoint: Any, length: int) -> Any:
    return read_text_task(path, checkpoint, length, DETECTED_COLUMNS)


def start_task(task: Any, model: Any) -> Callable[[], Any]:
    """Measure the model, and return the function that compares it with its later state."""
    wrapped = TaskModel(module=model, forward=make_forward(model))
    before = task.measure(wrapped)
    return lambda: task.compare(before, wrapped)


def list_ids(task: Any) -> list[list[int]]:
    return [example.inputs["input_ids"].tolist() for example in task.examples]


def write_table(tmp_path: Path, text: str) -> Path:
    (tmp_path / "task.csv").write_text(text)
    return tmp_path / "task.csv"


def test_text_task_measures_classifier_accuracy(make_model: MakeModel, tmp_path: Path) -> None:
    model = make_model("bert")
    model.config.id2label = {0: "Bad", 1: "Good", 2: "LABEL_2"}
    rows = "1;w5 w6;good\n2;w7;2\n3;;bad\n4;w1 w2 w4; Bad \n5;w9;GOOD\n"
    path = write_table(tmp_path, f"id;text;label\n{rows}")
    task = read_task(path, make_checkpoint(model, tmp_path), 20)
    assert [example.label for example in task.examples] == [1, 2, 0, 1]

    def predict_always(number: int) -> None:
        model.classifier.weight.data.zero_()
        model.classifier.bias.data = torch.eye(3)[number]

    predict_always(2)
    compare = start_task(task, model)
    predict_always(1)
    row = compare()
    assert (row["measured"], row["texts"]) == ("accuracy", 4)
    assert (row["before"], row["after"], row["change"]) == (0.25, 0.5, 0.25)
    assert row["ci95"] == paired_accuracy_interval(num_gained=2, num_lost=1, num_examples=4)
    metrics = add_task_result(Result(study="quant.quantize"), row, []).metrics
    assert metrics["task_accuracy_change"].value == 0.25
    # The logits move from (0, 0, 1) to (0, 1, 0), so KL = (e - 1) / (e + 2).
    assert metrics["task_kl"].value == pytest.approx((np.e - 1) / (np.e + 2))
    assert row["output_error"]["top1"] == 0


def test_text_task_measures_language_model_perplexity(
    make_model: MakeModel, tmp_path: Path
) -> None:
    model = make_model("llama")
    path = write_table(tmp_path, "text\nw5 w6 w7\nw8 w9\n")
    compare = start_task(read_task(path, make_checkpoint(model, tmp_path), 20), model)
    with torch.inference_mode():
        losses = [
            model(input_ids=ids, labels=ids).loss * (ids.shape[1] - 1)
            for ids in (torch.tensor([[5, 6, 7]]), torch.tensor([[8, 9]]))
        ]
    row = compare()
    assert row["before"] == row["after"] == pytest.approx(float((sum(losses) / 3).exp()), rel=1e-4)
    assert row["change"] == 0


def test_text_task_measures_seq2seq_target_perplexity(
    make_model: MakeModel, tmp_path: Path
) -> None:
    model = make_model("t5")
    path = write_table(tmp_path, "question,answer\nw5 w6 w7,w8 w9\n")
    compare = start_task(read_task(path, make_checkpoint(model, tmp_path), 20), model)
    with torch.inference_mode():
        loss = model(input_ids=torch.tensor([[5, 6, 7]]), labels=torch.tensor([[8, 9]])).loss
    assert compare()["before"] == pytest.approx(float(loss.exp()), rel=1e-4)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("bert", "text,label\nw1,great\n", "unknown label 'great'"),
        ("bert", "text\nw1\n", "cannot detect the label column"),
        ("llama", "a,b\n1,2\n", "cannot detect the text column"),
        ("t5", "text\nw1 w2\n", "no source and target text columns.*T5For"),
        ("llama", "text\n", "task.csv"),
    ],
)
def test_read_text_task_rejects_unsuitable_table(
    name: str, text: str, message: str, make_model: MakeModel, tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=message):
        read_task(write_table(tmp_path, text), make_checkpoint(make_model(name), tmp_path), 20)


def test_task_and_text_read_their_splits_of_a_sharded_directory(make_model, tmp_path):
    shards = {"train-1": "w1", "train-2": "w2", "test-2": "w3 w4 w5 w6", "test-10": "w7 w8 w9"}
    for name, text in shards.items():
        (tmp_path / f"{name}.csv").write_text(f"id,text\n1,{text}\n2,\n")
    task = read_task(tmp_path, make_checkpoint(make_model("gpt2"), tmp_path), 3)
    assert list_ids(task) == [[3, 4, 5], [7, 8, 9]]
    assert task.source["usage"]["examples"] == {"test": 2, "skipped": 2, "truncated": 1}
    assert task.source["usage"]["columns"] == {"id": "unused", "text": "text"}
    for part in ("train-1.csv", "'id'", "skipped 2 rows", "truncated 1 text"):
        assert part in " ".join(task.notes)
    text, _, notes, *_ = read_calibration_text(str(tmp_path))
    assert text == "w1\n\nw2"
    assert "test-10.csv" in " ".join(notes)


def make_bert_checkpoint(make_model, path, head, **settings):
    config = transformers.BertConfig.from_dict(make_model("bert").config.to_dict(), **settings)
    config.initializer_range = 0.5
    model = getattr(transformers, f"Bert{head}")(config).eval().requires_grad_(requires_grad=False)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b", "c", "##c"]
    checkpoint = make_checkpoint(model, path)
    checkpoint.tokenizer = transformers.BertTokenizer(vocab={w: i for i, w in enumerate(words)})
    return checkpoint


def evaluate_rows(checkpoint, rows):
    path = checkpoint.path / "task.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    task = read_task(path, checkpoint, 64)
    row = start_task(task, checkpoint.model)()
    assert row["change"] == 0
    return row["measured"], row["before"]


def test_regression_model_gets_whole_pairs(make_model, tmp_path):
    checkpoint = make_bert_checkpoint(
        make_model, tmp_path, "ForSequenceClassification", num_labels=1
    )
    pairs = [("a", "b c"), ("a", "c"), ("b b", "a"), ("c", "a a b")]
    inputs = [checkpoint.tokenizer(*pair, return_tensors="pt") for pair in pairs]
    scores = [float(checkpoint.model(**encoded).logits) for encoded in inputs]
    rows = [{"sentence1": a, "sentence2": b, "score": i / 2} for i, (a, b) in enumerate(pairs)]
    expected = pytest.approx(np.corrcoef(scores, range(4))[0, 1], abs=1e-4)
    assert evaluate_rows(checkpoint, rows) == ("correlation", expected)
    calibration = load_sentence_pairs(str(tmp_path / "task.jsonl"), checkpoint, 64, 1)
    assert calibration.inputs[0]["token_type_ids"].tolist() == [0, 0, 0, 1, 1, 1]


def test_taggers_and_multi_label_classifiers_are_scored_per_label(make_model, tmp_path):
    def predict_second_class(head, **settings):
        checkpoint = make_bert_checkpoint(make_model, tmp_path, head, **settings)
        checkpoint.model.classifier.weight.zero_()
        checkpoint.model.classifier.bias.copy_(torch.tensor([-1.0, 1.0, -1.0]))
        return checkpoint

    tagger = predict_second_class("ForTokenClassification")
    rows = [{"tokens": ["acc", "b", "c"], "tags": [1, 0, 2]}, {"tokens": ["a"], "tags": [1]}]
    assert evaluate_rows(tagger, rows) == ("accuracy", 2 / 4)
    classifier = predict_second_class(
        "ForSequenceClassification", problem_type="multi_label_classification"
    )
    rows = [{"text": "a", "labels": labels} for labels in (["LABEL_1", "LABEL_2"], [1, 0, 0], [1])]
    assert evaluate_rows(classifier, rows) == ("accuracy", pytest.approx((2 + 1 + 3) / 9))


def test_masked_lm_is_scored_on_masked_tokens_and_other_heads_are_rejected(make_model, tmp_path):
    checkpoint = make_bert_checkpoint(make_model, tmp_path, "ForMaskedLM")
    _, perplexity = evaluate_rows(checkpoint, [{"text": "a b c " * 15}])
    ((inputs, _, targets, _),) = read_task(tmp_path / "task.jsonl", checkpoint, 64).examples
    assert checkpoint.tokenizer.mask_token_id in inputs["input_ids"]
    loss = checkpoint.model(inputs["input_ids"][None], labels=targets[None]).loss
    assert perplexity == pytest.approx(float(loss.exp()), rel=1e-4)
    with pytest.raises(UserError, match="no built-in metric for BertForQuestionAnswering"):
        evaluate_rows(
            make_bert_checkpoint(make_model, tmp_path, "ForQuestionAnswering"), [{"text": "a"}]
        )


def test_conversations_are_rendered_with_the_chat_template(make_model, tmp_path):
    checkpoint = make_checkpoint(make_model("llama"), tmp_path)
    messages = [{"role": "user", "content": "w5"}, {"role": "assistant", "content": "w6"}]
    path = tmp_path / "chats.jsonl"
    path.write_text(json.dumps({"source": "a long description of it", "messages": messages}))
    assert read_calibration_text(str(path), checkpoint.tokenizer)[0].split() == ["w5", "w6"]
    checkpoint.tokenizer.chat_template = "{% for m in messages %}w1 {{ m.content }} {% endfor %}"
    text, _, notes, *_ = read_calibration_text(str(path), checkpoint.tokenizer)
    assert text == "w1 w5 w1 w6 "
    assert "unused columns: 'source'" in " ".join(notes)
    assert list_ids(read_task(path, checkpoint, 20)) == [[1, 5, 1, 6]]


def test_tool_calls_from_parquet_are_rendered_as_from_json(make_model, tmp_path):
    tokenizer = make_checkpoint(make_model("llama"), tmp_path).tokenizer
    tokenizer.chat_template = "{{ messages[0].tool_calls[0].function.arguments | tojson }}"
    calls = [{"function": {"name": "f", "arguments": {key: 1}}} for key in "ab"]
    rows = [{"messages": [{"role": "assistant", "tool_calls": [call]}]} for call in calls]
    pq.write_table(pa.Table.from_pylist(rows), path := tmp_path / "calls.parquet")
    assert read_calibration_text(str(path), tokenizer)[0] == '{"a": 1}\n\n{"b": 1}'
