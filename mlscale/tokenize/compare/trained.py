"""The vocabularies of a comparison at every size, each trained once, however often a run stops."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.errors import UserError
from mlscale.tokenize.tokenizer.loading import load_tokenizer, tokenizer_from
from mlscale.tokenize.tokenizer.saving import files_of, is_whole
from mlscale.tokenize.train.run import FILES, name_of, variants_of
from mlscale.tokenize.train.training import Training, side_by_side, train, trainings_of
from mlscale.tokenize.train.vocabularies import always_in, check_size, counts_for

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from mlscale.core.runs import Run
    from mlscale.tokenize.compare.config import CompareConfig
    from mlscale.tokenize.tokenizer.splitting import Spaces
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
    from mlscale.tokenize.tokenizer.variants import Variant
    from mlscale.tokenize.tokenizer.vocabulary import Vocabulary
    from mlscale.tokenize.train.words import Alphabet, Words

FOLDER = "tokenizers"
KEPT: tuple[Spaces, ...] = ("default", "prime")
"""Without spaces the vocabulary is that of prime."""


class Trained(NamedTuple):
    """A tokenizer of the comparison, its variant, and the pieces asked for."""

    variant: Variant
    size: int
    tokenizer: Tokenizer


@dataclass(frozen=True, slots=True, kw_only=True)
class Pair:
    """A model at one size, with word boundary markers and without."""

    default: Trained
    prime: Trained

    @property
    def model(self) -> str:
        """How both choose pieces."""
        return self.prime.variant.model

    @property
    def size(self) -> int:
        """Pieces asked for."""
        return self.prime.size


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One training and the sizes that it gives, the largest first."""

    training: Training
    sizes: tuple[int, ...]

    @property
    def title(self) -> str:
        """What is trained, in words."""
        return f"{name_of(self.training.source)}, {self.sizes[0]:,} pieces"


def jobs_of(variants: Sequence[Variant], sizes: Sequence[int]) -> list[Job]:
    """Return the fewest trainings that give every variant at every size.

    Args:
        variants: As `trainings_of` takes them.
        sizes: The largest first.
    """
    jobs = []
    for training in trainings_of(variants):
        if training.source.model == "unigram":
            jobs += [Job(training=training, sizes=(size,)) for size in sizes]
        else:
            jobs.append(Job(training=training, sizes=tuple(sizes)))
    return jobs


class PairTrainer:
    """What a comparison trains, or finds trained by an earlier process of the same run."""

    def __init__(self, config: CompareConfig, run: Run, corpus: dict[str, Any]) -> None:
        self._config, self._run, self._corpus = config, run, corpus

    def pairs(self, words: Words, alphabet: Alphabet | None) -> list[Pair]:
        """Return every model at every size: models in order, the largest size first.

        Raises:
            UserError: A size has no room for the alphabet, or the corpus is another than before.
            WorkFailed: A trainer gave up.
        """
        config, sizes = self._config, self._config.sizes
        variants = variants_of(config, config.models, KEPT)
        jobs = jobs_of(variants, sizes)
        for source in dict.fromkeys(job.training.source for job in jobs):
            counts, always = counts_for(source, words, alphabet), always_in(source, alphabet)
            check_size(source, counts, sizes[-1], always)
        stored = {job: self._stored(job) for job in jobs}
        found = [one for ones in stored.values() for one in ones]
        missing = [job for job in jobs if not stored[job]]
        missing.sort(key=lambda job: job.training.source.model != "unigram")  # the longest first

        def tell(done: int, seconds: float) -> None:
            self._run.reporter.progress(
                done, len(missing), f"vocabularies trained in {seconds:.0f} s"
            )

        tasks = [partial(_train, job, words, alphabet) for job in missing]
        for job, vocabularies, took_s in side_by_side(tasks, tell):
            found += self._kept(job, vocabularies, took_s)
        by_variant = {(one.variant, one.size): one for one in found}
        return [
            Pair(default=by_variant[default, size], prime=by_variant[prime, size])
            for default, prime in zip(variants[::2], variants[1::2], strict=True)
            for size in sizes
        ]

    def _kept(
        self, job: Job, vocabularies: Mapping[Variant, Vocabulary], took_s: float
    ) -> Iterator[Trained]:
        """Write the vocabularies of a job at each of its sizes and yield their tokenizers."""
        num_pieces = min(len(one.pieces) for one in vocabularies.values())
        if num_pieces < job.sizes[0]:
            self._run.note(f"{job.title}: the corpus gives {num_pieces:,}")
        for variant, whole in vocabularies.items():
            for size in job.sizes:
                vocabulary = whole if size == job.sizes[0] else smaller(whole, size)
                self._write(variant, size, vocabulary, took_s)
                yield Trained(
                    variant=variant,
                    size=size,
                    tokenizer=tokenizer_from(variant, vocabulary, name=name_of(variant)),
                )

    def _write(self, variant: Variant, size: int, vocabulary: Vocabulary, took_s: float) -> None:
        for file, content in files_of(variant, vocabulary, corpus=self._corpus).items():
            self._run.write(f"{folder_of(variant, size)}/{file}", content)
        self._run.log(
            {
                "folder": folder_of(variant, size),
                "sha256": vocabulary.sha256(),
                "training_s": round(took_s, 3),
                "corpus_sha256": self._corpus["sha256"],
            }
        )

    def _stored(self, job: Job) -> list[Trained]:
        """Return what an earlier process trained, nothing where a part of it is missing."""
        found = []
        for variant in job.training.variants:
            for size in job.sizes:
                path = self._whole(folder_of(variant, size))
                if path is None:
                    return []
                tokenizer = load_tokenizer(path)
                tokenizer.name = name_of(variant)
                found.append(Trained(variant=variant, size=size, tokenizer=tokenizer))
        names = [f"{folder_of(one.variant, one.size)}/{file}" for one in found for file in FILES]
        self._run.artifacts += [name for name in names if name not in self._run.artifacts]
        return found

    def _whole(self, folder: str) -> Path | None:
        """Return the path of a vocabulary that was written whole, None where there is none.

        Raises:
            UserError: It is of another corpus.
        """
        records = [record for record in self._run.records if record.get("folder") == folder]
        if not records or self._run.path is None:
            return None
        if records[-1]["corpus_sha256"] != self._corpus["sha256"]:
            raise UserError(
                "the corpus has changed since this run began", "start another with --out DIR"
            )
        path = self._run.path / folder
        return path if is_whole(path, records[-1]["sha256"]) else None


def _train(
    job: Job, words: Words, alphabet: Alphabet | None
) -> tuple[Job, Mapping[Variant, Vocabulary], float]:
    found = train(job.training, words, job.sizes[0], alphabet)
    return job, found.vocabularies, found.took_s


def folder_of(variant: Variant, size: int) -> str:
    """Return where a vocabulary is, from the run's directory on."""
    return f"{FOLDER}/{name_of(variant)}-{size}"


def smaller(vocabulary: Vocabulary, size: int) -> Vocabulary:
    """Return the vocabulary that training for a smaller size would have given.

    Merges are made one after another whatever the size, so the first ones are those of a smaller
    vocabulary. Unigram has no such order.

    Args:
        vocabulary: Of BPE or WordPiece.
        size: Pieces wanted, no fewer than special tokens and characters.
    """
    if vocabulary.model == "unigram":
        raise ValueError("a smaller Unigram vocabulary is trained by itself")
    if size >= len(vocabulary.pieces):
        return vocabulary
    last = vocabulary.pieces[size - 1]
    made = ("".join(pair) for pair in vocabulary.merges)
    num_merges = next((number for number, piece in enumerate(made, 1) if piece == last), 0)
    return dataclasses.replace(
        vocabulary, pieces=vocabulary.pieces[:size], merges=vocabulary.merges[:num_merges]
    )
