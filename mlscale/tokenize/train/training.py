"""Several variants from one count of words, training once what is provably the same.

`prime` and `removed` have one vocabulary: spaces are words of their own, which no merge and no
other piece touches. WordPiece without markers has that of BPE: one trainer makes both.

`tokenizers` trains on its own threads for a part of the time only, so two trainings keep two cores
busier than one after the other. A thread that waits can be interrupted, which a trainer cannot.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import deque
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from mlscale.core.environment import usable_cpus
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.vocabularies import as_wordpiece, train_vocabulary

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from mlscale.tokenize.tokenizer.vocabulary import Vocabulary
    from mlscale.tokenize.train.words import Alphabet, Words

AT_ONCE = 2
"""Each piece of work has memory of its own."""
TELL_EVERY_S = 1.0
T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """One training and the variants that it serves.

    Args:
        source: The variant that is trained.
        variants: Those that have its vocabulary.
    """

    source: Variant
    variants: tuple[Variant, ...]


class Trained(NamedTuple):
    """What came out of a training: vocabularies by variant, and the seconds it took."""

    training: Training
    vocabularies: dict[Variant, Vocabulary]
    took_s: float


def trainings_of(variants: Iterable[Variant]) -> list[Training]:
    """Return the fewest trainings that give all variants, in the order they are first needed."""
    groups: dict[Variant, list[Variant]] = {}
    for variant in variants:
        groups.setdefault(source_of(variant), []).append(variant)
    return [Training(source=one, variants=tuple(group)) for one, group in groups.items()]


def source_of(variant: Variant) -> Variant:
    """Return the variant whose training also gives this one's vocabulary."""
    if variant.spaces == "default":
        return variant
    model = "bpe" if variant.model == "wordpiece" else variant.model
    return dataclasses.replace(variant, model=model, spaces="prime")


def train_all(
    trainings: Sequence[Training],
    words: Words,
    size: int,
    alphabet: Alphabet | None = None,
    tell: Callable[[int, float], None] | None = None,
) -> Iterator[Trained]:
    """Yield what comes out of each training, as they finish.

    Args:
        trainings: What to train, two at a time.
        words: What the corpus holds.
        size: Pieces wanted, the special tokens among them.
        alphabet: Characters that are pieces; None for all.
        tell: Called every second with how many are finished, and the seconds since the start.

    Raises:
        UserError: The alphabet alone is larger than the vocabulary.
        WorkFailed: A trainer gave up.
    """
    longest_first = sorted(trainings, key=lambda one: one.source.model != "unigram")
    tasks = [partial(train, one, words, size, alphabet) for one in longest_first]
    return side_by_side(tasks, tell)


def train(training: Training, words: Words, size: int, alphabet: Alphabet | None = None) -> Trained:
    """Return what comes out of one training; `train_all` says the rest."""
    began_s = time.monotonic()
    trained = train_vocabulary(training.source, words, size, alphabet)
    return Trained(
        training=training,
        vocabularies={
            one: trained if one.model == trained.model else as_wordpiece(trained)
            for one in training.variants
        },
        took_s=time.monotonic() - began_s,
    )


def side_by_side(
    tasks: Sequence[Callable[[], T]], tell: Callable[[int, float], None] | None = None
) -> Iterator[T]:
    """Yield what tasks return, as they finish; the first error ends all that have not begun.

    Args:
        tasks: Begun in order.
        tell: Called every second with how many are finished, and the seconds since the start.
    """
    waiting = deque(tasks)
    done: SimpleQueue[tuple[T | None, BaseException | None]] = SimpleQueue()

    def work() -> None:
        while True:
            try:
                task = waiting.popleft()
            except IndexError:
                return
            try:
                done.put((task(), None))
            except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                done.put((None, error))

    for _ in range(min(AT_ONCE, usable_cpus(), len(tasks))):
        threading.Thread(target=work, daemon=True).start()
    began_s, finished = time.monotonic(), 0
    try:
        while finished < len(tasks):
            if tell is not None:
                tell(finished, time.monotonic() - began_s)
            try:
                found, error = done.get(timeout=TELL_EVERY_S)
            except Empty:
                continue
            if error is not None:
                raise error
            finished += 1
            yield found  # type: ignore[misc]
    finally:
        waiting.clear()
