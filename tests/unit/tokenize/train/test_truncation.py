"""Tests of truncating a vocabulary against training at the smaller size."""

from __future__ import annotations

import pytest

from mlscale.tokenize.compare.training import truncate_vocabulary
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import WordCounts

TEXT = """the theatre there thence aaaa aaaaaa aaa banana bandana cabana
unbelievably believable unbelieving relieve relieving the the theme anathema
"""


@pytest.mark.parametrize("model", ["bpe", "wordpiece"])
@pytest.mark.parametrize("spaces", ["default", "prime"])
def test_truncate_vocabulary_matches_training_at_smaller_size(model: str, spaces: str) -> None:
    words = WordCounts()
    words.add(TEXT * 3)
    variant = TokenizerVariant(model=model, spaces=spaces)  # type: ignore[arg-type]
    large = train_vocabulary(variant, words, 90)
    for size in range(55, 92):
        trained, truncated = (
            train_vocabulary(variant, words, size),
            truncate_vocabulary(large, size),
        )
        assert truncated.pieces == trained.pieces, size
        assert truncated.merges == trained.merges, size


def test_truncate_vocabulary_rejects_unigram() -> None:
    vocabulary = Vocabulary(model="unigram", pieces=(*SPECIAL_TOKENS, "a"), scores=(0.0,) * 6)
    with pytest.raises(ValueError, match="cannot be truncated"):
        truncate_vocabulary(vocabulary, 5)
