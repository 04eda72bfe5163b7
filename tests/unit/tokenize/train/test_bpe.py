"""Tests of batched BPE training against the trainer of `tokenizers`."""

import json
import random

import numpy as np
import pytest
from tokenizers import Tokenizer as Backend
from tokenizers import models, trainers

from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train import bpe
from mlscale.tokenize.train.word_arrays import sort_into_groups


@pytest.mark.parametrize("chars", ["a", "ab", "aaabc", "abcdefghijkl\u00e9\u4e2d\U0001f642"])
@pytest.mark.parametrize("small_limits", [False, True])
def test_train_bpe_matches_tokenizers(chars, small_limits, monkeypatch) -> None:
    if small_limits:
        monkeypatch.setattr(bpe, "MIN_SHORTLIST_PAIRS", 2)
        monkeypatch.setattr(bpe, "MAX_BATCH_OCCURRENCES", 9)
        monkeypatch.setattr(bpe, "INDEX_BLOCK_POSITIONS", 4)
    rng = random.Random(0)
    for num_words, size in ((1, 99), (4, 99), (60, 50), (60, 9_999)):
        words = {
            "".join(rng.choices(chars, k=rng.randint(1, 14))): rng.choice([1, 1, 2, 7])
            for _ in range(num_words)
        }
        backend = Backend(models.BPE())
        trainer = trainers.BpeTrainer(
            vocab_size=size,
            special_tokens=list(SPECIAL_TOKENS),
            initial_alphabet=["Z"],
            show_progress=False,
        )
        backend.train_from_iterator([[word] * count for word, count in words.items()], trainer)
        expected = json.loads(backend.to_str())["model"]
        vocabulary = bpe.train_bpe(words, size, ["Z"])
        assert vocabulary.ids() == expected["vocab"]
        assert list(map(list, vocabulary.merges)) == expected["merges"]


@pytest.mark.parametrize("count", [2**31 - 1, 2**40])
def test_train_bpe_counts_beyond_32_bits(count: int) -> None:
    vocabulary = bpe.train_bpe({"ab": count, "cdxcd": count}, 12, [])
    assert vocabulary.merges == (("c", "d"), ("a", "b"))


def test_train_bpe_without_pairs_returns_the_alphabet() -> None:
    assert bpe.train_bpe({"b": 3}, 99, ["a"]).pieces == (*SPECIAL_TOKENS, "a", "b")


@pytest.mark.parametrize("scale", [1, 2**60])
def test_sort_into_groups_is_stable(scale: int) -> None:
    order, bounds = sort_into_groups(np.array([3, 0, 3, 1, 0]) * scale)
    assert (order.tolist(), bounds.tolist()) == ([1, 4, 3, 0, 2], [0, 2, 3, 5])
