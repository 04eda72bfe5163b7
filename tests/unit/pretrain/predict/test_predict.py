"""Models that nobody taught tell what transformers' pipelines tell with them, of any file."""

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
from mlscale.core.runs import Run
from mlscale.pretrain.predict.answers import Predictor
from mlscale.pretrain.predict.config import PredictConfig
from mlscale.pretrain.predict.run import run
from mlscale.pretrain.trained import load_tuned

TEXTS = ("Read the  numbers, or not!", "unread", "count to ten: numbers\nand words", "café 10")
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789,.:!"


@pytest.fixture
def model(tmp_path: Path) -> Callable[..., Path]:
    """Return the folder of a random BERT with nothing but a `vocab.txt`, as old ones are."""

    def build(kind: str, names: tuple[str, ...], problem: str | None = None) -> Path:
        words = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "read", "number", "##s", *LETTERS)
        vocabulary = (*words, *(f"##{letter}" for letter in LETTERS))
        shape = BertConfig(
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
        kinds[kind](shape).save_pretrained(tmp_path / "model")
        (tmp_path / "model" / "vocab.txt").write_text("\n".join(vocabulary))
        settings = {"tokenizer_class": "BertTokenizer", "model_max_length": 32}
        (tmp_path / "model" / "tokenizer_config.json").write_text(json.dumps(settings))
        return tmp_path / "model"

    return build


def asked(folder: Path, texts: list[tuple[str, ...]]) -> list[dict[str, Any]]:
    return Predictor(load_tuned(folder), device="cpu", batch=3).predict(texts)


@pytest.mark.parametrize(
    ("names", "problem"),
    [
        (("bad", "good", "so-so"), None),
        (("bad", "good", "so-so"), "multi_label_classification"),
        (("LABEL_0",), "regression"),
        (("LABEL_0",), None),
    ],
)
def test_texts_have_the_labels_of_the_pipeline(
    names: tuple[str, ...], problem: str | None, model: Callable[..., Path]
) -> None:
    folder = model("texts", names, problem)
    ask: Any = pipeline("text-classification", str(folder), top_k=None)
    pairs = list(zip(TEXTS, reversed(TEXTS), strict=True))
    found = asked(folder, [(text,) for text in TEXTS]) + asked(folder, pairs)
    told = [ask({"text": text}, truncation=True) for text in TEXTS]
    told += [ask({"text": one, "text_pair": two}, truncation=True) for one, two in pairs]
    for answer, rows in zip(found, told, strict=True):
        shares = {row["label"]: row["score"] for row in rows}
        if len(names) == 1:
            assert answer == {"predicted": pytest.approx(shares["LABEL_0"], abs=1e-5)}
            continue
        assert answer["probabilities"] == pytest.approx(shares, abs=1e-5)
        above = [name for name in names if shares[name] > 0.5]
        assert answer["predicted"] == (above if problem else max(shares, key=shares.__getitem__))


def test_words_have_the_spans_of_the_pipeline(model: Callable[..., Path]) -> None:
    folder = model("words", ("O", "B-PER", "I-PER", "B-LOC", "I-LOC"))
    ask: Any = pipeline("token-classification", str(folder), aggregation_strategy="first")
    for text, answer in zip(TEXTS, asked(folder, [(text,) for text in TEXTS]), strict=True):
        spans = [(one["entity_group"], one["start"], one["end"]) for one in ask(text)]
        assert [(one["label"], one["begin"], one["end"]) for one in answer["predicted"]] == spans
        assert all(text[one["begin"] : one["end"]] == one["text"] for one in answer["predicted"])


def test_a_long_text_is_read_to_its_end(model: Callable[..., Path]) -> None:
    words = [f"{'read' if place % 3 else 'numbers'}{place}" for place in range(200)]
    (answer,) = asked(model("words", ("NOUN", "VERB")), [(" ".join(words),)])
    assert [one["text"] for one in answer["predicted"]] == words


def predicted(texts: object, folder: Path, **settings: Any) -> dict[str, Any]:
    config = PredictConfig(model=folder, texts=str(texts), device="cpu", batch=2, **settings)
    return dict(run(config, Run("pretrain.predict", config)).tables)


def test_answers_stand_beside_the_columns_of_a_file(
    model: Callable[..., Path], tmp_path: Path
) -> None:
    folder = model("texts", ("bad", "good"))
    table = tmp_path / "reviews.csv"
    table.write_text("id,Review,predicted\n1,read it,=1+1\n2,unread,\n3,ten numbers,x\n")
    (tmp_path / "plain.txt").write_text("read it\n\nunread\nten numbers")
    labels = [row["predicted"] for row in predicted(tmp_path / "plain.txt", folder)["predictions"]]
    out = tmp_path / "labels.csv"
    assert predicted(table, folder, file=out)["predictions"] == []
    header, *rows = [line.split(",") for line in out.read_text().splitlines()]
    assert header == ["id", "Review", "predicted", "predicted_2", "probability"]
    assert rows[0][:3] == ["1", "read it", "'=1+1"]
    assert [row[3] for row in rows] == labels
    predicted(table, folder, file=tmp_path / "labels.jsonl")
    lines = (tmp_path / "labels.jsonl").read_text().splitlines()
    assert [json.loads(line)["predicted_2"] for line in lines] == labels
    assert json.loads(lines[0])["predicted"] == "=1+1"


def test_mistakes_are_one_line(model: Callable[..., Path], tmp_path: Path) -> None:
    folder = model("texts", ("bad", "good"))
    table = tmp_path / "reviews.csv"
    table.write_text("id,what\n1,read\n")
    for texts, settings, message in (
        (tmp_path / "reviews.cvs", {}, "no such file"),
        (table, {}, "which column holds the texts"),
        (table, {"text": "waht"}, "it has no column 'waht'"),
    ):
        with pytest.raises(UserError, match=message):
            predicted(texts, folder, **settings)
    with pytest.raises(UserError, match=r"ends in neither \.csv nor \.jsonl"):
        predicted("read", folder, file=tmp_path / "out.xls")
    (folder / "model.safetensors").write_bytes(b"cut short")
    with pytest.raises(UserError, match="cannot be read"):
        predicted("read", folder)
