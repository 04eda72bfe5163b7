"""Tests of Unigram training against the trainer of `tokenizers` and plain loops."""

import json
import random
from collections import defaultdict

import numpy as np
import pytest
from scipy.special import digamma
from tokenizers import Tokenizer as Backend
from tokenizers import models, trainers

from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, UNK_TOKEN
from mlscale.tokenize.train import unigram_lattice, unigram_seeds
from mlscale.tokenize.train.unigram import compute_digamma, train_unigram
from mlscale.tokenize.train.word_arrays import concatenate_words

SYLLABLES = ["ka", "ri", "to", "n", "shi", "qu", "\u00e9", "\u4e2d\u6587", "ing", "a", "\U0001f642"]


def make_words(num_words: int, max_syllables: int) -> dict[str, int]:
    rng = random.Random(0)
    return {
        "".join(rng.choices(SYLLABLES, k=rng.randint(1, max_syllables))): rng.randint(1, 20)
        for _ in range(num_words)
    }


@pytest.mark.parametrize(
    ("num_words", "max_syllables", "size"), [(300, 5, 70), (300, 5, 9_999), (3, 400, 60)]
)
def test_train_unigram_matches_tokenizers(num_words, max_syllables, size, monkeypatch) -> None:
    monkeypatch.setattr(unigram_lattice, "BATCH_CHARS", 1)
    words = make_words(num_words, max_syllables)
    backend = Backend(models.Unigram())
    trainer = trainers.UnigramTrainer(
        vocab_size=size,
        special_tokens=list(SPECIAL_TOKENS),
        unk_token=UNK_TOKEN,
        initial_alphabet=["Z"],
        show_progress=False,
    )
    backend.train_from_iterator([[word] * count for word, count in words.items()], trainer)
    expected = dict(json.loads(backend.to_str())["model"]["vocab"])
    vocabulary = train_unigram(words, size, ["Z"])
    assert set(vocabulary.pieces) == expected.keys()
    lowest = min(expected.values())
    for piece, score in zip(vocabulary.pieces, vocabulary.scores, strict=True):
        # `tokenizers` adds multiples of 1e-4 to the scores of the characters it did not learn.
        tolerance = 2e-3 if score < lowest + 1e-6 else 1e-6
        assert score == pytest.approx(expected[piece], abs=tolerance), piece


def test_train_unigram_with_room_for_only_the_alphabet() -> None:
    words = make_words(50, 4)
    chars = set("".join(words))
    pieces = train_unigram(words, len(SPECIAL_TOKENS) + len(chars), []).pieces
    assert set(pieces) == chars | set(SPECIAL_TOKENS)


@pytest.mark.parametrize("max_seeds", [40, 10**6])
def test_make_seed_tokens_selects_heaviest_branching_substrings(max_seeds, monkeypatch) -> None:
    monkeypatch.setattr(unigram_seeds, "MAX_SEED_TOKENS", max_seeds)
    monkeypatch.setattr(unigram_seeds, "SORT_BLOCK_SUFFIXES", 50)
    words = make_words(60, 6) | {"a" * 30: 1}
    followers = defaultdict(list)
    for word in words:
        for start in range(len(word)):
            for end in range(start + 2, min(start + 16, len(word)) + 1):
                followers[word[start:end]].append(word[end : end + 1])
    branching = [text for text, chars in followers.items() if len(set(chars)) > 1]
    branching.sort(key=lambda text: (len(text) * len(followers[text]), text), reverse=True)

    arrays = concatenate_words(words)
    index, _ = unigram_seeds.make_seed_tokens(arrays)
    spans = zip(index.position_V.tolist(), index.length_V.tolist(), strict=True)
    seeds = [arrays.text[start : start + length] for start, length in spans]
    assert seeds == [*sorted(set("".join(words))), *branching][:max_seeds]


def test_compute_digamma_matches_scipy() -> None:
    values = np.geomspace(0.5, 1e12, 200)
    np.testing.assert_allclose(compute_digamma(values), digamma(values), atol=1e-9, rtol=0)


def test_train_unigram_on_one_word_without_a_frequent_token() -> None:
    vocabulary = train_unigram({"a" * 8: 1}, 20, [])
    assert "a" in vocabulary.pieces
    assert np.exp(vocabulary.scores[len(SPECIAL_TOKENS) :]).sum() == pytest.approx(1, abs=1e-5)
