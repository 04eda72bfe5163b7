"""Tests that training from word counts is deterministic and matches training on raw text."""

import pytest
from tokenizers import Tokenizer as Backend
from tokenizers import models, trainers

from mlscale.core.errors import UserError, WorkFailed
from mlscale.tokenize.tokenizer.splitting import make_keep_spaces_pre_tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train import wordpiece
from mlscale.tokenize.train.training import (
    get_source_variant,
    plan_training_jobs,
    run_training_jobs,
)
from mlscale.tokenize.train.vocabularies import REQUIRED_WHITESPACE, train_vocabulary
from mlscale.tokenize.train.words import WordCounts

NOUNS = [
    "bandit", "banana", "cabana", "theatre", "weather", "hammer", "reunion", "rein", "bread",
    "dune", "tune", "trend",
]  # fmt: skip
LINES = [
    f"the {noun} and a {two}, un{noun}ed; {two}ing in {noun[::-1]}"
    for noun in NOUNS
    for two in NOUNS
    if noun != two
]
SIZE = 120
ALL_VARIANTS = [
    TokenizerVariant(model=model, spaces=spaces)  # type: ignore[arg-type]
    for model in ("bpe", "wordpiece", "unigram")
    for spaces in ("default", "prime", "removed")
]


@pytest.fixture(scope="module")
def words() -> WordCounts:
    counts = WordCounts()
    counts.add("\n".join(LINES))
    return counts


def train_reference_vocab(model: object, trainer: object) -> dict[str, int]:
    """Train a vocabulary directly on the text with `tokenizers`."""
    backend = Backend(model)
    backend.pre_tokenizer = make_keep_spaces_pre_tokenizer()
    backend.train_from_iterator([*LINES, *REQUIRED_WHITESPACE], trainer)
    vocab: dict[str, int] = backend.get_vocab()
    return vocab


def test_bpe_from_word_counts_matches_training_on_text(words: WordCounts) -> None:
    trainer = trainers.BpeTrainer(
        vocab_size=SIZE, special_tokens=list(SPECIAL_TOKENS), show_progress=False
    )
    vocabulary = train_vocabulary(TokenizerVariant(model="bpe", spaces="prime"), words, SIZE)
    assert vocabulary.ids() == train_reference_vocab(models.BPE(), trainer)
    assert len(vocabulary.pieces) == SIZE


def test_unigram_from_word_counts_matches_training_on_text(words: WordCounts) -> None:
    trainer = trainers.UnigramTrainer(
        vocab_size=SIZE, special_tokens=list(SPECIAL_TOKENS), unk_token="[UNK]", show_progress=False
    )
    vocabulary = train_vocabulary(TokenizerVariant(model="unigram", spaces="prime"), words, SIZE)
    assert set(vocabulary.pieces) == set(train_reference_vocab(models.Unigram(), trainer))
    scores = vocabulary.scores[len(SPECIAL_TOKENS) :]
    assert list(scores) == sorted(scores, reverse=True)


@pytest.mark.parametrize(
    "variant", ALL_VARIANTS, ids=lambda variant: f"{variant.model}-{variant.spaces}"
)
def test_train_vocabulary_is_deterministic(variant: TokenizerVariant, words: WordCounts) -> None:
    hashes = {train_vocabulary(variant, words, SIZE).sha256() for _ in range(3)}
    assert len(hashes) == 1


def test_shared_training_jobs_match_training_each_variant_separately(
    words: WordCounts,
) -> None:
    jobs = plan_training_jobs(ALL_VARIANTS)
    assert len(jobs) == 5
    trained = {
        variant: vocabulary
        for output in run_training_jobs(jobs, words, SIZE)
        for variant, vocabulary in output.vocabularies.items()
    }
    assert trained.keys() == set(ALL_VARIANTS)
    for variant, vocabulary in trained.items():
        assert vocabulary == train_vocabulary(variant, words, SIZE)
        assert get_source_variant(variant).spaces != "removed"


def test_iter_repeated_words_repeats_each_word_by_its_count() -> None:
    counts = {"a": 2, "bc": 2_501}
    texts = list(wordpiece.iter_repeated_words(counts))
    assert "".join(texts) == "a\0" * 2 + "bc\0" * 2_501
    assert max(map(len, texts)) == 3 * wordpiece.MAX_REPEATS_PER_TEXT


def test_train_vocabulary_rejects_size_below_alphabet(words: WordCounts) -> None:
    variant = TokenizerVariant(model="bpe", spaces="prime")
    with pytest.raises(UserError, match="--vocab-size 20 is too small for the 5 special") as caught:
        train_vocabulary(variant, words, 20)
    min_size = int(str(caught.value.hint).split()[3].rstrip(","))
    assert len(train_vocabulary(variant, words, min_size).pieces) == min_size
    with pytest.raises(UserError, match="256 bytes"):
        train_vocabulary(TokenizerVariant(model="bpe", spaces="prime", byte_level=True), words, 260)


def test_run_training_jobs_propagates_worker_errors(words: WordCounts) -> None:
    with pytest.raises(UserError, match="too small"):
        list(run_training_jobs(plan_training_jobs(ALL_VARIANTS), words, 20))


class PanicException(BaseException):
    """Stand-in for the Rust panic exception, which cannot be imported."""


def test_trainer_panic_raises_work_failed_with_one_line_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Panics:
        def __init__(self, model: object) -> None: ...

        def train_from_iterator(self, *arguments: object) -> None:
            raise PanicException("likelihood is NAN.\nInput sentence may be too long.")

    monkeypatch.setattr(wordpiece, "Backend", Panics)
    with pytest.raises(WorkFailed, match="trainer failed: likelihood is NAN") as caught:
        wordpiece.train_marked_wordpiece({"ab": 2}, 50, [])
    assert "\n" not in caught.value.message
