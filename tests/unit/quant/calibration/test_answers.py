"""Answers of a model's own are those of transformers' greedy search; others come from a table."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    PreTrainedTokenizerFast,
    T5Config,
    T5ForConditionalGeneration,
    T5Model,
)

from mlscale.core.errors import UserError
from mlscale.quant.calibration.answers import LONGEST, SHORTEST, with_answers
from mlscale.quant.calibration.load import examples_of
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.probe.config import ProbeConfig

if TYPE_CHECKING:
    from pathlib import Path

SIZES: dict[str, Any] = {
    "vocab_size": 40, "d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 2, "num_heads": 2,
    "decoder_start_token_id": 0, "eos_token_id": 1, "pad_token_id": 0,
}  # fmt: skip


@pytest.fixture
def model() -> Any:
    torch.manual_seed(0)
    return T5ForConditionalGeneration(T5Config(**SIZES)).eval()


@pytest.fixture
def tokenizer() -> Any:
    words = {f"w{number}": number for number in range(40)}
    plain = Tokenizer(models.WordLevel(words, unk_token="w3"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=plain, unk_token="w3")


def test_own_answers_are_those_of_greedy_search(model: Any) -> None:
    texts = load_sequences("", tokenizer=None, vocabulary=40, length=20, num_sequences=3)
    found = with_answers(texts, model)
    for inputs, answer_N in zip(found.inputs, found.targets, strict=True):
        expected = model.generate(
            inputs["input_ids"][None],
            max_new_tokens=LONGEST,
            min_new_tokens=SHORTEST,
            do_sample=False,
            num_beams=1,
        )[0]
        assert expected[0] == 0
        assert answer_N.tolist() == expected[1:].tolist()
        assert inputs["decoder_input_ids"].tolist() == expected[:-1].tolist()


def test_a_model_without_words_has_no_answers() -> None:
    texts = load_sequences("", tokenizer=None, vocabulary=40, length=20, num_sequences=1)
    assert with_answers(texts, T5Model(T5Config(**SIZES)).eval()) is texts


def given(path: Path, model: Any, tokenizer: Any, **more: Any) -> Any:
    checkpoint = SimpleNamespace(
        model=model, tokenizer=tokenizer, folder=path, path=path, config=SIZES
    )
    return examples_of(ProbeConfig(ckpt=path, **more), checkpoint)


def test_a_table_of_texts_and_answers(tmp_path: Path, model: Any, tokenizer: Any) -> None:
    (tmp_path / "a.csv").write_text("id,question,answer\n1,w5 w6 w7,w8 w9\n2,w4,w5\n3,,w1\n")
    found = given(tmp_path, model, tokenizer, text=str(tmp_path / "a.csv"))
    assert [one["input_ids"].tolist() for one in found.inputs] == [[5, 6, 7], [4]]
    assert [one["decoder_input_ids"].tolist() for one in found.inputs] == [[0, 8], [0]]
    assert [one.tolist() for one in found.targets] == [[8, 9], [5]]
    assert found.notes == ("2 pairs in place of 8: there are no more",)


def test_a_model_is_given_what_it_takes(tmp_path: Path, model: Any, tokenizer: Any) -> None:
    with pytest.raises(UserError, match="but T5ForConditionalGeneration takes text"):
        given(tmp_path, model, tokenizer, images=tmp_path)
