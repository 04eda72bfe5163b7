"""With cached Hub models, inputs, predictions and saved models match those of Transformers."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from matrix import nightly
from transformers import AutoConfig, AutoModel, AutoTokenizer, pipeline

from mlscale.core.data.tokenizer_files import load_transformers_tokenizer
from mlscale.pretrain.data.model_inputs import TransformersTokenizer

pytestmark = pytest.mark.slow

PAIRS = [("A man.", "He left."), ("word " * 99, "He left."), ("it's   fine", "more " * 99)]


@pytest.mark.parametrize(
    "name",
    [
        "google-bert/bert-base-uncased",
        "FacebookAI/roberta-base",
        nightly("FacebookAI/xlm-roberta-base"),
    ],
)
def test_text_pair_encoding_matches_transformers_tokenizer(
    name: str, pretrained: Callable[[str], Path]
) -> None:
    directory = pretrained(name)
    with torch.device("meta"):
        model = AutoModel.from_config(AutoConfig.from_pretrained(directory))
    adapter, reference = (
        TransformersTokenizer(load_transformers_tokenizer(directory), model),
        AutoTokenizer.from_pretrained(directory),
    )
    for length in (512, 21, 20):
        for pair, tokenized in zip(PAIRS, adapter.tokenize_batch(PAIRS, length), strict=True):
            expected = reference(*pair, truncation=True, max_length=length)
            assert tokenized.ids_T.tolist() == expected["input_ids"]
            if adapter.has_types:
                assert tokenized.text_T.tolist() == expected["token_type_ids"]


def test_predict_reranker_score_matches_transformers_pipeline(
    pretrained: Callable[[str], Path], run_cli: Callable[..., Any]
) -> None:
    directory = pretrained("cross-encoder/ms-marco-MiniLM-L6-v2")
    pair = {"text": "how old is Rome?", "text_pair": "Rome is a city."}
    process = run_cli(
        "pretrain", "predict", str(directory), pair["text"], "--pair", pair["text_pair"], "--json"
    )
    assert process.returncode == 0, process.stderr
    (prediction,) = json.loads(process.stdout)["tables"]["predictions"]
    classifier: Any = pipeline("text-classification", str(directory))
    assert prediction["predicted"] == pytest.approx(classifier(pair)["score"], abs=1e-5)


@pytest.mark.nightly
def test_finetuned_hub_model_predictions_match_transformers_pipeline(
    pretrained: Callable[[str], Path], run_cli: Callable[..., Any], tmp_path: Path
) -> None:
    directory, table = pretrained("sentence-transformers/all-MiniLM-L6-v2"), tmp_path / "films.csv"
    rows = [
        f"a {word} film no. {n},{label}"
        for n in range(30)
        for word, label in (("charming", "good"), ("dreadful", "bad"))
    ]
    table.write_text("\n".join(["text,label", *rows]))
    process = run_cli(
        "pretrain",
        "finetune",
        str(directory),
        "--task",
        str(table),
        "--epochs",
        "2",
        "--seeds",
        "1",
        "--lr",
        "2e-4",
        "--batch-size",
        "4",
        "--device",
        "cpu",
        "--out",
        "tuned",
    )
    assert process.returncode == 0, process.stderr
    classifier: Any = pipeline("text-classification", "tuned/model")
    process = run_cli("pretrain", "predict", "tuned", "films.csv", "--json")
    predictions = json.loads(process.stdout)["tables"]["predictions"]
    assert [row["predicted"] for row in predictions] == [
        row["label"] for row in classifier([row["text"] for row in predictions])
    ]
    assert {row["predicted"] for row in predictions} == {"good", "bad"}
