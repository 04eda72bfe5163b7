"""Pretrained models of the hub's cache: texts, labels and kept models are those of transformers."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModel, AutoTokenizer, pipeline

from mlscale.pretrain.data.framing import TransformersTokenizer

pytestmark = pytest.mark.slow

PAIRS = [("A man.", "He left."), ("word " * 99, "He left."), ("it's   fine", "more " * 99)]


@pytest.mark.parametrize(
    "name",
    ["google-bert/bert-base-uncased", "FacebookAI/roberta-base", "FacebookAI/xlm-roberta-base"],
)
def test_two_texts_are_joined_as_the_model_was_trained(
    name: str, pretrained: Callable[[str], Path]
) -> None:
    folder = pretrained(name)
    with torch.device("meta"):
        model = AutoModel.from_config(AutoConfig.from_pretrained(folder))
    library, theirs = TransformersTokenizer(folder, model), AutoTokenizer.from_pretrained(folder)
    for length in (512, 21, 20):
        for pair, framed in zip(PAIRS, library.frame_all(PAIRS, length), strict=True):
            expected = theirs(*pair, truncation=True, max_length=length)
            assert framed.ids_T.tolist() == expected["input_ids"]
            if library.has_types:
                assert framed.text_T.tolist() == expected["token_type_ids"]


def test_a_reranker_scores_pairs_as_the_pipeline(
    pretrained: Callable[[str], Path], here: Callable[..., Any]
) -> None:
    folder = pretrained("cross-encoder/ms-marco-MiniLM-L6-v2")
    pair = {"text": "how old is Rome?", "text_pair": "Rome is a city."}
    done = here(
        "pretrain", "predict", str(folder), pair["text"], "--pair", pair["text_pair"], "--json"
    )
    assert done.returncode == 0, done.stderr
    (found,) = json.loads(done.stdout)["tables"]["predictions"]
    ask: Any = pipeline("text-classification", str(folder))
    assert found["predicted"] == pytest.approx(ask(pair)["score"], abs=1e-5)


def test_a_model_of_others_learns_and_is_kept(
    pretrained: Callable[[str], Path], here: Callable[..., Any], tmp_path: Path
) -> None:
    folder, table = pretrained("sentence-transformers/all-MiniLM-L6-v2"), tmp_path / "films.csv"
    rows = [
        f"a {word} film no. {n},{label}"
        for n in range(30)
        for word, label in (("charming", "good"), ("dreadful", "bad"))
    ]
    table.write_text("\n".join(["text,label", *rows]))
    done = here(
        "pretrain",
        "finetune",
        str(folder),
        "--task",
        str(table),
        "--epochs",
        "2",
        "--seeds",
        "1",
        "--lr",
        "2e-4",
        "--device",
        "cpu",
        "--out",
        "tuned",
    )
    assert done.returncode == 0, done.stderr
    ask: Any = pipeline("text-classification", "tuned/model")
    done = here("pretrain", "predict", "tuned", "films.csv", "--json")
    found = json.loads(done.stdout)["tables"]["predictions"]
    assert [one["predicted"] for one in found] == [
        one["label"] for one in ask([one["text"] for one in found])
    ]
    assert {one["predicted"] for one in found} == {"good", "bad"}
