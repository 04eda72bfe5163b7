"""Training of several variants from one set of word counts, sharing equivalent vocabularies.

`prime` and `removed` share a vocabulary, because spaces are separate words that no merge or token
spans. WordPiece without markers has the same vocabulary as BPE, so one trainer produces both.

The trainers use one core most of the time and release the GIL for much of it, so two jobs run
concurrently. Worker threads also leave the main thread free to report progress and handle Ctrl-C.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import NamedTuple

from mlscale.core.resources.limits import count_usable_cpus
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import Vocabulary
from mlscale.tokenize.train.string_counts import MEMORY_POOL
from mlscale.tokenize.train.vocabularies import bpe_to_wordpiece, train_vocabulary
from mlscale.tokenize.train.words import CharacterCoverage, WordCounts

MAX_CONCURRENT_JOBS = 2
"""Number of training jobs run at a time; each has its own memory footprint."""
PROGRESS_INTERVAL_S = 1.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class VocabularyTrainingJob:
    """One vocabulary training run and the variants that share its result.

    Attributes:
        source: The variant that is trained.
        variants: All variants that use the trained vocabulary.
    """

    source: TokenizerVariant
    variants: tuple[TokenizerVariant, ...]


class VocabularyTrainingOutput(NamedTuple):
    """Vocabularies produced by one training job, by variant, and the elapsed seconds."""

    training: VocabularyTrainingJob
    vocabularies: dict[TokenizerVariant, Vocabulary]
    elapsed_s: float


def plan_training_jobs(variants: Iterable[TokenizerVariant]) -> list[VocabularyTrainingJob]:
    """Group variants into the fewest training jobs, in order of first use."""
    groups: dict[TokenizerVariant, list[TokenizerVariant]] = {}
    for variant in variants:
        groups.setdefault(get_source_variant(variant), []).append(variant)
    return [
        VocabularyTrainingJob(source=source, variants=tuple(group))
        for source, group in groups.items()
    ]


def get_source_variant(variant: TokenizerVariant) -> TokenizerVariant:
    """Return the variant whose training also produces this variant's vocabulary."""
    if variant.spaces == "default":
        return variant
    model = "bpe" if variant.model == "wordpiece" else variant.model
    return dataclasses.replace(variant.with_spaces(), model=model)


def run_training_jobs(
    jobs: Sequence[VocabularyTrainingJob],
    words: WordCounts,
    size: int,
    alphabets: Mapping[TokenizerVariant, CharacterCoverage | None] | None = None,
    on_progress: Callable[[int, float], None] | None = None,
) -> Iterator[VocabularyTrainingOutput]:
    """Run training jobs two at a time and yield their outputs in order of completion.

    Args:
        jobs: Training jobs to run.
        words: Word counts of the corpus.
        size: Target vocabulary size, including special tokens.
        alphabets: Character coverage by the source of a job. Default: all characters.
        on_progress: Called every second with the number of finished jobs and the elapsed seconds.

    Raises:
        UserError: The alphabet is larger than the vocabulary size.
        WorkFailed: A trainer failed.
    """
    longest_first = sorted(jobs, key=lambda job: job.source.model != "unigram")
    alphabets = alphabets or {}
    tasks = [
        partial(run_training_job, job, words, size, alphabets.get(job.source))
        for job in longest_first
    ]
    return run_concurrently(tasks, on_progress)


def run_training_job(
    training: VocabularyTrainingJob,
    words: WordCounts,
    size: int,
    alphabet: CharacterCoverage | None = None,
) -> VocabularyTrainingOutput:
    """Run one training job; see `train_vocabulary` for the arguments."""
    start_s = time.monotonic()
    trained = train_vocabulary(training.source, words, size, alphabet)
    MEMORY_POOL.release_unused()  # other threads cannot reuse the memory that this one has freed
    return VocabularyTrainingOutput(
        training=training,
        vocabularies={
            variant: trained if variant.model == trained.model else bpe_to_wordpiece(trained)
            for variant in training.variants
        },
        elapsed_s=time.monotonic() - start_s,
    )


def run_concurrently[T](
    tasks: Sequence[Callable[[], T]], on_progress: Callable[[int, float], None] | None = None
) -> Iterator[T]:
    """Run tasks in threads and yield results as they finish; an error cancels pending tasks.

    Tasks start in order. `on_progress` is called every second with the number of finished tasks and
    the elapsed seconds.
    """
    waiting = deque(tasks)
    results: SimpleQueue[tuple[T | None, BaseException | None]] = SimpleQueue()

    def work() -> None:
        while True:
            try:
                task = waiting.popleft()
            except IndexError:
                return
            try:
                results.put((task(), None))
            except BaseException as error:  # noqa: BLE001 - re-raised in the consuming thread
                results.put((None, error))

    for _ in range(min(MAX_CONCURRENT_JOBS, count_usable_cpus(), len(tasks))):
        threading.Thread(target=work, daemon=True).start()
    start_s = time.monotonic()
    finished = 0
    try:
        while finished < len(tasks):
            if on_progress is not None:
                on_progress(finished, time.monotonic() - start_s)
            try:
                result, error = results.get(timeout=PROGRESS_INTERVAL_S)
            except Empty:
                continue
            if error is not None:
                raise error
            finished += 1
            yield result  # type: ignore[misc]
    finally:
        waiting.clear()
