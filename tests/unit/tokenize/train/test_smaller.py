"""A smaller vocabulary cut from a larger one, against training it."""

from __future__ import annotations

import pytest

from mlscale.tokenize.compare.training import truncate_vocabulary
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary
from mlscale.tokenize.train.vocabularies import train_vocabulary
from mlscale.tokenize.train.words import Words

TEXT = """the theatre there thence aaaa aaaaaa aaa banana bandana cabana
unbelievably believable unbelieving relieve relieving the the theme anathema
"""


@pytest.mark.parametrize("model", ["bpe", "wordpiece"])
@pytest.mark.parametrize("spaces", ["default", "prime"])
def test_it_is_what_training_for_that_size_gives(model: str, spaces: str) -> None:
    words = Words()
    words.add(TEXT * 3)
    variant = Variant(model=model, spaces=spaces)  # type: ignore[arg-type]
    large = train_vocabulary(variant, words, 90)
    for size in range(55, 92):
        trained, cut = train_vocabulary(variant, words, size), truncate_vocabulary(large, size)
        assert cut.pieces == trained.pieces, size
        assert cut.merges == trained.merges, size


def test_unigram_is_refused() -> None:
    vocabulary = Vocabulary(model="unigram", pieces=(*SPECIAL_TOKENS, "a"), scores=(0.0,) * 6)
    with pytest.raises(ValueError, match="by itself"):
        truncate_vocabulary(vocabulary, 5)
