"""`mlscale tokenize train`: train tokenizers on a corpus and save each as a directory."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from pathlib import PurePath
from typing import Any

from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.tokenize.tokenizer.saving import (
    METADATA_FILE,
    is_saved_completely,
    serialize_tokenizer,
)
from mlscale.tokenize.tokenizer.variants import (
    MAX_WORDPIECE_WORD_CHARS,
    TokenizerVariant,
    build_backend,
)
from mlscale.tokenize.train.config import TrainConfig, VocabularyConfig
from mlscale.tokenize.train.round_trip import RoundTripSample, describe_lost_text
from mlscale.tokenize.train.training import (
    VocabularyTrainingOutput,
    plan_training_jobs,
    run_training_jobs,
)
from mlscale.tokenize.train.vocabularies import select_alphabet
from mlscale.tokenize.train.words import WordCounts, count_corpus_words

TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", METADATA_FILE)
MIN_INDENTED_FRACTION = 0.25
"""`--spaces code` is suggested if at least this fraction of the non-empty lines is indented."""


def run(config: TrainConfig, run: Run) -> Result:
    """Train the vocabularies that are not finished yet and save each as a tokenizer directory.

    Raises:
        UserError: The corpus is unreadable or empty, or the vocabulary size is too small.
        WorkFailed: A trainer failed, or the disk is full.
    """
    # The trainers need only the word counts of the corpus.
    sample = RoundTripSample()
    corpus, words = count_corpus_words(
        config,
        run,
        sample.add,
        special_tokens=config.added_tokens,
        counts_segments="code" in config.treatments,
    )
    if "code" not in config.treatments and corpus.origin != "packages":  # docstrings are prose
        _suggest_code_treatment(words, run)
    warn_about_wordpiece_limit(config.models, words, run)
    source = corpus.source().to_json()

    # Skip variants finished before a resume, and train equivalent variants only once.
    variants = make_variants(
        config,
        config.models,
        config.treatments,
        special_tokens=config.added_tokens,
    )
    directories = {
        variant: "." if len(variants) == 1 else get_variant_name(variant) for variant in variants
    }
    finished = _find_finished_variants(run, directories, source["sha256"])
    missing = [job for job in plan_training_jobs(variants) if not finished.issuperset(job.variants)]

    def on_progress(num_finished: int, seconds: float) -> None:
        run.reporter.progress(
            num_finished, len(missing), f"training vocabularies for {seconds:.0f} s"
        )

    # Save each vocabulary as soon as it is trained.
    alphabets = {
        job.source: select_alphabet([job.source], words, config.vocab_size, config.coverage, run)
        for job in missing
    }
    for output in run_training_jobs(missing, words, config.vocab_size, alphabets, on_progress):
        _save_vocabularies(config, output, directories, source, sample, run)
        trained_as = get_variant_name(output.training.source)
        num_tokens = len(output.vocabularies[output.training.variants[-1]].pieces)
        if num_tokens < config.vocab_size:
            run.note(
                f"{trained_as}: the corpus yields only {num_tokens:,} tokens, fewer than "
                f"--vocab-size {config.vocab_size:,}"
            )

    rows = {record["name"]: record for record in run.records}
    return Result(
        study=run.study,
        metrics={
            "corpus_bytes": Metric(corpus.num_bytes, "bytes", 1),
            "corpus_words": Metric(words.num_chunks(), "words between whitespace", 1),
        },
        protocol={"corpus": source, "usage": corpus.describe_usage()},
        tables={"vocabularies": [rows[get_variant_name(variant)] for variant in variants]},
    )


def warn_about_wordpiece_limit(models: Iterable[str], words: WordCounts, run: Run) -> None:
    """Add a note if the corpus has words that are too long for WordPiece to encode."""
    if "wordpiece" in models and words.longest_split_word > MAX_WORDPIECE_WORD_CHARS:
        run.note(
            f"WordPiece encodes a word of more than {MAX_WORDPIECE_WORD_CHARS:,} characters as "
            f"one unknown token, and the longest has {words.longest_split_word:,}; use BPE or "
            "Unigram for such sequences"
        )


def _suggest_code_treatment(words: WordCounts, run: Run) -> None:
    fraction = words.num_indented_lines / words.num_lines
    if fraction >= MIN_INDENTED_FRACTION:
        run.note(
            f"{fraction:.0%} of the lines are indented, and no token holds more than one space or "
            "tab; for source code, use --spaces code, which learns runs of whitespace"
        )


def make_variants(
    config: VocabularyConfig,
    models: Iterable[str],
    treatments: Iterable[str],
    *,
    special_tokens: tuple[str, ...] = (),
) -> list[TokenizerVariant]:
    """Build a tokenizer variant for every combination of model and space treatment."""
    return [
        TokenizerVariant(
            model=model,  # type: ignore[arg-type]
            spaces=spaces,  # type: ignore[arg-type]
            byte_level=config.byte_level or spaces == "code",
            normalize=config.normalize,
            special_tokens=special_tokens,
        )
        for model, spaces in itertools.product(dict.fromkeys(models), treatments)
    ]


def get_variant_name(variant: TokenizerVariant) -> str:
    """Return a variant's name, e.g. `unigram-prime`, which is also its directory name."""
    return f"{variant.model}-{variant.spaces}"


def _find_finished_variants(
    run: Run, directories: Mapping[TokenizerVariant, str], corpus_sha256: str
) -> set[TokenizerVariant]:
    """Return the variants that were saved completely before this run was resumed.

    Raises:
        UserError: They were trained on a different corpus.
    """
    records = {record["name"]: record for record in run.records}
    finished = {
        variant: records[get_variant_name(variant)]
        for variant, directory in directories.items()
        if run.path is not None
        and get_variant_name(variant) in records
        and is_saved_completely(run.path / directory, records[get_variant_name(variant)]["sha256"])
    }
    if any(record["corpus_sha256"] != corpus_sha256 for record in finished.values()):
        raise ChangedInputError(
            "the corpus has changed since this run started", "start a new run with --out DIR"
        )
    for variant in finished:
        run.add_artifacts(
            _get_relative_path(directories[variant], file) for file in TOKENIZER_FILES
        )
    if finished:
        run.note(f"already finished: {', '.join(map(get_variant_name, finished))}")
    return set(finished)


def _save_vocabularies(
    config: TrainConfig,
    output: VocabularyTrainingOutput,
    directories: Mapping[TokenizerVariant, str],
    source: dict[str, Any],
    sample: RoundTripSample,
    run: Run,
) -> None:
    """Save the vocabularies of one training job and log a record for each."""
    for variant, vocabulary in output.vocabularies.items():
        lost = describe_lost_text(build_backend(variant, vocabulary), sample.passages)
        roles = config.get_token_roles(variant.spaces)
        files = serialize_tokenizer(
            variant, vocabulary, corpus=source, is_lossless=not lost, token_roles=roles
        )
        for file, content in files.items():
            run.write(_get_relative_path(directories[variant], file), content)
        run.log(
            {
                "name": get_variant_name(variant),
                "model": variant.model,
                "spaces": variant.spaces,
                "vocabulary_size": len(vocabulary.pieces),
                "lossless": not lost,
                "lost": lost,
                "sha256": vocabulary.sha256(),
                "folder": directories[variant],
                "training_s": round(output.elapsed_s, 3),
                "trained_as": get_variant_name(output.training.source),
                "corpus_sha256": source["sha256"],
                "pre_tokenization": variant.pre_tokenization,
            }
        )


def _get_relative_path(directory: str, file: str) -> str:
    """Return a tokenizer file's path relative to the run directory."""
    return (PurePath(directory) / file).as_posix()
