"""`mlscale pretrain predict` with randomly initialized models, checked against pipelines."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    BertForTokenClassification,
    pipeline,
)

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.pretrain.predict.config import PredictConfig
from mlscale.pretrain.predict.predictor import Predictor
from mlscale.pretrain.predict.run import run
from mlscale.pretrain.trained import load_tuned

TEXTS = ("Read the  numbers, or not!", "unread", "count to ten: numbers\nand words", "café 10")
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789,.:!"


@pytest.fixture
def model(tmp_path: Path) -> Callable[..., Path]:
    """Return a factory that saves a random BERT with only a `vocab.txt`, like older checkpoints."""

    def build(kind: str, names: tuple[str, ...], problem: str | None = None) -> Path:
        words = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "read", "number", "##s", *LETTERS)
        vocabulary = (*words, *(f"##{letter}" for letter in LETTERS))
        config = BertConfig(
            vocab_size=len(vocabulary),
            hidden_size=16,
            num_hidden_layers=1,
            num_attention_heads=2,
            intermediate_size=16,
            max_position_embeddings=32,
            initializer_range=1.0,
            id2label=dict(enumerate(names)),
            problem_type=problem,
        )
        torch.manual_seed(0)
        kinds = {"texts": BertForSequenceClassification, "words": BertForTokenClassification}
        kinds[kind](config).save_pretrained(tmp_path / "model")
        (tmp_path / "model" / "vocab.txt").write_text("\n".join(vocabulary))
        settings = {"tokenizer_class": "BertTokenizer", "model_max_length": 32}
        (tmp_path / "model" / "tokenizer_config.json").write_text(json.dumps(settings))
        return tmp_path / "model"

    return build


def predict_texts(directory: Path, texts: list[tuple[str, ...]]) -> list[dict[str, Any]]:
    return Predictor(load_tuned(directory), device="cpu", batch_size=3).predict(texts)


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        (("bad", "good", "so-so"), None),
        (("bad", "good", "so-so"), "multi_label_classification"),
        (("LABEL_0",), "regression"),
        (("LABEL_0",), None),
    ],
)
def test_sequence_predictions_match_transformers_pipeline(
    names: tuple[str, ...], problem: str | None, model: Callable[..., Path]
) -> None:
    directory = model("texts", names, problem)
    classifier: Any = pipeline("text-classification", str(directory), top_k=None)
    pairs = list(zip(TEXTS, reversed(TEXTS), strict=True))
    predictions = predict_texts(directory, [(text,) for text in TEXTS]) + predict_texts(
        directory, pairs
    )
    expected = [classifier({"text": text}, truncation=True) for text in TEXTS]
    expected += [
        classifier({"text": first, "text_pair": second}, truncation=True) for first, second in pairs
    ]
    for prediction, rows in zip(predictions, expected, strict=True):
        probs = {row["label"]: row["score"] for row in rows}
        if len(names) == 1:
            assert prediction == {"predicted": pytest.approx(probs["LABEL_0"], abs=1e-5)}
            continue
        assert prediction["probabilities"] == pytest.approx(probs, abs=1e-5)
        above = [name for name in names if probs[name] > 0.5]
        assert prediction["predicted"] == (above if problem else max(probs, key=probs.__getitem__))


def test_span_predictions_match_transformers_pipeline(model: Callable[..., Path]) -> None:
    directory = model("words", ("O", "B-PER", "I-PER", "B-LOC", "I-LOC"))
    tagger: Any = pipeline("token-classification", str(directory), aggregation_strategy="first")
    for text, prediction in zip(
        TEXTS, predict_texts(directory, [(text,) for text in TEXTS]), strict=True
    ):
        spans = [(span["entity_group"], span["start"], span["end"]) for span in tagger(text)]
        assert [
            (span["label"], span["begin"], span["end"]) for span in prediction["predicted"]
        ] == spans
        assert all(
            text[span["begin"] : span["end"]] == span["text"] for span in prediction["predicted"]
        )


def test_tagging_covers_text_longer_than_model_limit(model: Callable[..., Path]) -> None:
    words = [f"{'read' if index % 3 else 'numbers'}{index}" for index in range(200)]
    (prediction,) = predict_texts(model("words", ("NOUN", "VERB")), [(" ".join(words),)])
    assert [span["text"] for span in prediction["predicted"]] == words


def run_predict(texts: object, directory: Path, **settings: Any) -> dict[str, Any]:
    config = PredictConfig(
        model=directory, texts=str(texts), device="cpu", batch_size=2, **settings
    )
    return dict(run(config, Run("pretrain.predict", config)).tables)


def test_prediction_files_keep_input_columns(model: Callable[..., Path], tmp_path: Path) -> None:
    directory = model("texts", ("bad", "good"))
    table = tmp_path / "reviews.csv"
    table.write_text("id,Review,predicted\n1,read it,=1+1\n2,unread,\n3,ten numbers,x\n")
    (tmp_path / "plain.txt").write_text("read it\n\nunread\nten numbers")
    labels = [
        row["predicted"] for row in run_predict(tmp_path / "plain.txt", directory)["predictions"]
    ]
    out = tmp_path / "labels.csv"
    assert run_predict(table, directory, file=out)["predictions"] == []
    header, *rows = [line.split(",") for line in out.read_text().splitlines()]
    assert header == ["id", "Review", "predicted", "predicted_2", "probability"]
    assert rows[0][:3] == ["1", "read it", "'=1+1"]
    assert [row[3] for row in rows] == labels
    run_predict(table, directory, file=tmp_path / "labels.jsonl")
    lines = (tmp_path / "labels.jsonl").read_text().splitlines()
    assert [json.loads(line)["predicted_2"] for line in lines] == labels
    assert json.loads(lines[0])["predicted"] == "=1+1"


def test_predict_rejects_invalid_inputs_and_corrupt_model(
    model: Callable[..., Path], tmp_path: Path
) -> None:
    directory = model("texts", ("bad", "good"))
    table = tmp_path / "reviews.csv"
    table.write_text("id,what,who\n1,read,me\n")
    for texts, settings, message in (
        (tmp_path / "reviews.cvs", {}, "no such file"),
        (table, {}, "cannot detect the text column"),
        (table, {"text_column": "waht"}, "has no column 'waht'"),
    ):
        with pytest.raises(UserError, match=message):
            run_predict(texts, directory, **settings)
    with pytest.raises(UserError, match=r"out\.xls has an unsupported file extension"):
        run_predict("read", directory, file=tmp_path / "out.xls")
    (directory / "model.safetensors").write_bytes(b"cut short")
    with pytest.raises(UserError, match="cannot load"):
        run_predict("read", directory)
