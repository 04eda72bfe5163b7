"""Resumable training of a comparison's vocabularies at every size, each trained only once."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.runs.run import Run
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.tokenizer.loading import build_tokenizer, load_tokenizer
from mlscale.tokenize.tokenizer.saving import is_saved_completely, serialize_tokenizer
from mlscale.tokenize.tokenizer.splitting import SpaceTreatment
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import Vocabulary
from mlscale.tokenize.train.run import TOKENIZER_FILES, get_variant_name, make_variants
from mlscale.tokenize.train.training import (
    VocabularyTrainingJob,
    plan_training_jobs,
    run_concurrently,
    run_training_job,
)
from mlscale.tokenize.train.vocabularies import (
    check_vocab_size,
    count_pre_tokens,
    get_initial_alphabet,
    select_alphabet,
)
from mlscale.tokenize.train.words import CharacterCoverage, WordCounts

TOKENIZERS_DIR = "tokenizers"
COMPARED_SPACE_TREATMENTS: tuple[SpaceTreatment, ...] = ("default", "prime")
"""Space treatments that are trained; `removed` has the same vocabulary as `prime`."""


class TrainedTokenizer(NamedTuple):
    """A trained tokenizer with its variant and requested vocabulary size."""

    variant: TokenizerVariant
    size: int
    tokenizer: Tokenizer


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenizerPair:
    """One subword model at one size, trained with (`default`) and without (`prime`) markers."""

    default: TrainedTokenizer
    prime: TrainedTokenizer

    @property
    def model(self) -> str:
        """Subword model of both tokenizers."""
        return self.prime.variant.model

    @property
    def size(self) -> int:
        """Requested vocabulary size of both tokenizers."""
        return self.prime.size


@dataclass(frozen=True, slots=True, kw_only=True)
class MultiSizeTrainingJob:
    """A training job and the vocabulary sizes derived from it, in descending order."""

    training: VocabularyTrainingJob
    sizes: tuple[int, ...]

    @property
    def title(self) -> str:
        """Human-readable name of the training job, used in notes."""
        return f"{get_variant_name(self.training.source)}, vocabulary size {self.sizes[0]:,}"


def plan_multi_size_jobs(
    variants: Sequence[TokenizerVariant], sizes: Sequence[int]
) -> list[MultiSizeTrainingJob]:
    """Plan the fewest jobs that produce every variant at every size (given in descending order)."""
    jobs = []
    for training in plan_training_jobs(variants):
        if training.source.model == "unigram":
            jobs += [MultiSizeTrainingJob(training=training, sizes=(size,)) for size in sizes]
        else:
            jobs.append(MultiSizeTrainingJob(training=training, sizes=tuple(sizes)))
    return jobs


class TokenizerPairTrainer:
    """Trainer of a comparison's tokenizer pairs, which reuses those saved before a resume."""

    def __init__(self, config: CompareConfig, run: Run, corpus: dict[str, Any]) -> None:
        self._config = config
        self._run = run
        self._corpus = corpus

    def train_pairs(self, words: WordCounts) -> list[TokenizerPair]:
        """Train or load every pair, ordered by model and then by descending size.

        Raises:
            UserError: A size is too small for the alphabet, or the corpus has changed.
            WorkFailed: A trainer failed.
        """
        config = self._config
        sizes = self._config.sizes
        variants = make_variants(
            config,
            config.models,
            COMPARED_SPACE_TREATMENTS,
        )
        jobs = plan_multi_size_jobs(variants, sizes)
        sources = list(dict.fromkeys(job.training.source for job in jobs))
        # The compared tokenizers share an alphabet, so that they lose the same text, if any.
        alphabet = select_alphabet(sources, words, sizes[-1], config.coverage, self._run)
        for source in sources:
            counts = count_pre_tokens(source, words, alphabet)
            initial_alphabet = get_initial_alphabet(source, alphabet)
            check_vocab_size(source, counts, sizes[-1], initial_alphabet)
        stored = {job: self._load_saved(job) for job in jobs}
        tokenizers = [trained for saved in stored.values() for trained in saved]
        missing = [job for job in jobs if not stored[job]]
        missing.sort(key=lambda job: job.training.source.model != "unigram")  # slowest first

        def on_progress(num_finished: int, seconds: float) -> None:
            self._run.reporter.progress(
                num_finished, len(missing), f"training vocabularies for {seconds:.0f} s"
            )

        tasks = [partial(_run_multi_size_job, job, words, alphabet) for job in missing]
        for job, vocabularies, elapsed_s in run_concurrently(tasks, on_progress):
            tokenizers += self._save_all_sizes(job, vocabularies, elapsed_s)
        by_variant = {(trained.variant, trained.size): trained for trained in tokenizers}
        return [
            TokenizerPair(default=by_variant[default, size], prime=by_variant[prime, size])
            for default, prime in zip(variants[::2], variants[1::2], strict=True)
            for size in sizes
        ]

    def _save_all_sizes(
        self,
        job: MultiSizeTrainingJob,
        vocabularies: Mapping[TokenizerVariant, Vocabulary],
        elapsed_s: float,
    ) -> Iterator[TrainedTokenizer]:
        """Save a job's vocabularies at each of its sizes and yield their tokenizers."""
        num_tokens = min(len(trained.pieces) for trained in vocabularies.values())
        if num_tokens < job.sizes[0]:
            self._run.note(f"{job.title}: the corpus yields only {num_tokens:,} tokens")
        for variant, largest in vocabularies.items():
            for size in job.sizes:
                vocabulary = largest if size == job.sizes[0] else truncate_vocabulary(largest, size)
                self._write(variant, size, vocabulary, elapsed_s)
                yield TrainedTokenizer(
                    variant=variant,
                    size=size,
                    tokenizer=build_tokenizer(variant, vocabulary, facts={"corpus": self._corpus}),
                )

    def _write(
        self, variant: TokenizerVariant, size: int, vocabulary: Vocabulary, elapsed_s: float
    ) -> None:
        for file, content in serialize_tokenizer(variant, vocabulary, corpus=self._corpus).items():
            self._run.write(f"{get_tokenizer_directory(variant, size)}/{file}", content)
        self._run.log(
            {
                "folder": get_tokenizer_directory(variant, size),
                "sha256": vocabulary.sha256(),
                "training_s": round(elapsed_s, 3),
                "corpus_sha256": self._corpus["sha256"],
                "pre_tokenization": variant.pre_tokenization,
            }
        )

    def _load_saved(self, job: MultiSizeTrainingJob) -> list[TrainedTokenizer]:
        """Load a job's tokenizers from before a resume, or return [] if any is missing."""
        tokenizers = []
        for variant in job.training.variants:
            for size in job.sizes:
                path = self._find_complete_directory(get_tokenizer_directory(variant, size))
                if path is None:
                    return []
                tokenizer = load_tokenizer(path)
                tokenizer.name = get_variant_name(variant)
                tokenizers.append(TrainedTokenizer(variant=variant, size=size, tokenizer=tokenizer))
        names = [
            f"{get_tokenizer_directory(trained.variant, trained.size)}/{file}"
            for trained in tokenizers
            for file in TOKENIZER_FILES
        ]
        self._run.add_artifacts(names)
        return tokenizers

    def _find_complete_directory(self, directory: str) -> Path | None:
        """Return the directory of a completely saved tokenizer, or None.

        Raises:
            UserError: It was trained on a different corpus.
        """
        records = [record for record in self._run.records if record.get("folder") == directory]
        if not records or self._run.path is None:
            return None
        if records[-1]["corpus_sha256"] != self._corpus["sha256"]:
            raise ChangedInputError(
                "the corpus has changed since this run started", "start a new run with --out DIR"
            )
        path = self._run.path / directory
        return path if is_saved_completely(path, records[-1]["sha256"]) else None


def _run_multi_size_job(
    job: MultiSizeTrainingJob, words: WordCounts, alphabet: CharacterCoverage | None
) -> tuple[MultiSizeTrainingJob, Mapping[TokenizerVariant, Vocabulary], float]:
    output = run_training_job(job.training, words, job.sizes[0], alphabet)
    return job, output.vocabularies, output.elapsed_s


def get_tokenizer_directory(variant: TokenizerVariant, size: int) -> str:
    """Return a tokenizer's directory, relative to the run directory."""
    return f"{TOKENIZERS_DIR}/{get_variant_name(variant)}-{size}"


def truncate_vocabulary(vocabulary: Vocabulary, size: int) -> Vocabulary:
    """Truncate a BPE or WordPiece vocabulary to what training at a smaller size would give.

    Merges are learned in the same order for any size, so a smaller vocabulary is a prefix of a
    larger one. This does not hold for Unigram. `size` must cover the special tokens and the
    alphabet.
    """
    if vocabulary.model == "unigram":
        raise ValueError("a Unigram vocabulary cannot be truncated; train each size separately")
    if size >= len(vocabulary.pieces):
        return vocabulary
    last = vocabulary.pieces[size - 1]
    merged = ("".join(pair) for pair in vocabulary.merges)
    num_merges = next((count for count, piece in enumerate(merged, 1) if piece == last), 0)
    return dataclasses.replace(
        vocabulary, pieces=vocabulary.pieces[:size], merges=vocabulary.merges[:num_merges]
    )
