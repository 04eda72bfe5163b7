"""Training gives what the trainers give for the text itself, and the same every time."""

import pytest
from tokenizers import Tokenizer as Backend
from tokenizers import models, trainers

from mlscale.core.errors import UserError, WorkFailed
from mlscale.tokenize.tokenizer.splitting import make_keep_spaces_pre_tokenizer
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS
from mlscale.tokenize.train import vocabularies as ours
from mlscale.tokenize.train.training import (
    get_source_variant,
    plan_training_jobs,
    run_training_jobs,
)
from mlscale.tokenize.train.vocabularies import REQUIRED_WHITESPACE, train_vocabulary
from mlscale.tokenize.train.words import Words

NOUNS = [
    "bandit", "banana", "cabana", "theatre", "weather", "hammer", "reunion", "rein", "bread",
    "dune", "tune", "trend",
]  # fmt: skip
LINES = [
    f"the {one} and a {two}, un{one}ed; {two}ing in {one[::-1]}"
    for one in NOUNS
    for two in NOUNS
    if one != two
]
SIZE = 120
NINE = [
    Variant(model=model, spaces=spaces)  # type: ignore[arg-type]
    for model in ("bpe", "wordpiece", "unigram")
    for spaces in ("default", "prime", "removed")
]


@pytest.fixture(scope="module")
def words() -> Words:
    found = Words()
    found.add("\n".join(LINES))
    return found


def plainly(model: object, trainer: object) -> dict[str, int]:
    """Return the vocabulary that the library trains on the lines by itself."""
    backend = Backend(model)
    backend.pre_tokenizer = make_keep_spaces_pre_tokenizer()
    backend.train_from_iterator([*LINES, *REQUIRED_WHITESPACE], trainer)
    found: dict[str, int] = backend.get_vocab()
    return found


def test_bpe_of_words_is_bpe_of_the_text(words: Words) -> None:
    trainer = trainers.BpeTrainer(
        vocab_size=SIZE, special_tokens=list(SPECIAL_TOKENS), show_progress=False
    )
    found = train_vocabulary(Variant(model="bpe", spaces="prime"), words, SIZE)
    assert found.ids() == plainly(models.BPE(), trainer)
    assert len(found.pieces) == SIZE


def test_unigram_of_words_is_unigram_of_the_text(words: Words) -> None:
    trainer = trainers.UnigramTrainer(
        vocab_size=SIZE, special_tokens=list(SPECIAL_TOKENS), unk_token="[UNK]", show_progress=False
    )
    found = train_vocabulary(Variant(model="unigram", spaces="prime"), words, SIZE)
    assert set(found.pieces) == set(plainly(models.Unigram(), trainer))
    scores = found.scores[len(SPECIAL_TOKENS) :]
    assert list(scores) == sorted(scores, reverse=True)


@pytest.mark.parametrize("variant", NINE, ids=lambda one: f"{one.model}-{one.spaces}")
def test_three_trainings_give_one_vocabulary(variant: Variant, words: Words) -> None:
    found = {train_vocabulary(variant, words, SIZE).sha256() for _ in range(3)}
    assert len(found) == 1


def test_nine_vocabularies_take_five_trainings_and_are_what_each_gives_alone(
    words: Words,
) -> None:
    trainings = plan_training_jobs(NINE)
    assert len(trainings) == 5
    found = {
        variant: vocabulary
        for one in run_training_jobs(trainings, words, SIZE)
        for variant, vocabulary in one.vocabularies.items()
    }
    assert found.keys() == set(NINE)
    for variant, vocabulary in found.items():
        assert vocabulary == train_vocabulary(variant, words, SIZE)
        assert get_source_variant(variant).spaces != "removed"


def test_every_word_is_given_as_often_as_it_occurs() -> None:
    counts = {"a": 2, "bc": 2_501}
    texts = list(ours.iter_repeated_words(counts))
    assert "".join(texts) == "a\0" * 2 + "bc\0" * 2_501
    assert max(map(len, texts)) == 3 * ours.MAX_REPEATS_PER_TEXT


def test_a_vocabulary_without_room_for_the_alphabet_is_refused(words: Words) -> None:
    variant = Variant(model="bpe", spaces="prime")
    with pytest.raises(UserError, match="--vocab-size 20 has no room for the 5 special") as caught:
        train_vocabulary(variant, words, 20)
    fewest = int(str(caught.value.hint).split()[1])
    assert len(train_vocabulary(variant, words, fewest).pieces) == fewest
    with pytest.raises(UserError, match="256 bytes"):
        train_vocabulary(Variant(model="bpe", spaces="prime", byte_level=True), words, 260)


def test_an_error_in_a_training_is_raised_where_it_is_waited_for(words: Words) -> None:
    with pytest.raises(UserError, match="no room"):
        list(run_training_jobs(plan_training_jobs(NINE), words, 20))


class PanicException(BaseException):
    """Named as the trainers' own, which can be imported from nowhere."""


def test_a_trainer_that_gives_up_is_a_failure_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    class Panics:
        def __init__(self, model: object) -> None: ...

        def train_from_iterator(self, *arguments: object) -> None:
            raise PanicException("likelihood is NAN.\nInput sentence may be too long.")

    monkeypatch.setattr(ours, "Backend", Panics)
    with pytest.raises(WorkFailed, match="the trainer gave up: likelihood is NAN") as caught:
        ours.train_unigram({"ab": 2}, 50, [])
    assert "\n" not in caught.value.message
