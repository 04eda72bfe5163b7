"""Tests that every kind of tokenizer reports its unknown token ID."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from mlscale.tokenize.tokenizer.loading import build_tokenizer, load_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

if TYPE_CHECKING:
    from pathlib import Path

MODELS: list[tuple[dict[str, Any], int | None]] = [
    ({"type": "Unigram", "vocab": [["a", -1.0], ["<unk>", 0.0]], "unk_id": 1}, 1),
    ({"type": "BPE", "vocab": {"a": 0, "?": 1}, "merges": [], "unk_token": "?"}, 1),
    ({"type": "BPE", "vocab": {"a": 0}, "merges": []}, None),
]


@pytest.mark.parametrize(("model", "unk_id"), MODELS)
def test_unk_id_is_detected_for_third_party_tokenizers(
    model: dict[str, Any], unk_id: int | None, tmp_path: Path
) -> None:
    path = tmp_path / "tokenizer.json"
    path.write_text(json.dumps({"version": "1.0", "added_tokens": [], "model": model}))
    assert load_tokenizer(path).unk_id == unk_id


def test_unk_id_is_detected_for_mlscale_tokenizers() -> None:
    scored = Vocabulary(model="unigram", pieces=(*SPECIAL_TOKENS, "a"), scores=(0.0,) * 5 + (-1.0,))
    for vocabulary in (scored, Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, "a"))):
        variant = TokenizerVariant(model=vocabulary.model, spaces="prime")
        assert build_tokenizer(variant, vocabulary).unk_id == SPECIAL_TOKENS.index("[UNK]")
