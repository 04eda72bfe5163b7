"""`mlscale tokenize eval`: compare tokenizers on a corpus and on gold segmentations."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.data.corpus.docstrings import (
    DOCSTRING_PACKAGES,
    DOCSTRINGS_SPEC,
    HELD_OUT_PACKAGE,
    parse_package_names,
)
from mlscale.core.data.corpus.read import Corpus, names_corpus_column, open_configured_corpus
from mlscale.core.data.labeled.columns import ColumnSelection
from mlscale.core.errors import UserError
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.tokenize.encoding.flota import make_flota_tokenizers
from mlscale.tokenize.evaluation.bootstrap import check_bootstrap_memory, warn_about_small_samples
from mlscale.tokenize.evaluation.boundaries import WORD_COUNT_FIELDS
from mlscale.tokenize.evaluation.caveats import describe_caveats
from mlscale.tokenize.evaluation.classification import (
    compare_classification_f1,
    read_labeled_datasets,
)
from mlscale.tokenize.evaluation.config import EvalConfig
from mlscale.tokenize.evaluation.files import add_file_counts
from mlscale.tokenize.evaluation.parallel import (
    ParallelText,
    compute_language_costs,
    read_parallel_text,
)
from mlscale.tokenize.evaluation.results import (
    TOKEN_STREAMS,
    TokenizerRow,
    add_boundary_metrics,
    build_tokenizer_row,
    evaluate_tokenizer,
)
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.gold.registry import load_gold_sets
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def run(config: EvalConfig, run: Run) -> Result:
    """Evaluate every tokenizer and compare it with the first, which is the baseline.

    Raises:
        UserError: A tokenizer, the corpus or a gold set cannot be read.
    """
    # Load all inputs first, so that unreadable ones fail before any work is done.
    tokenizers = load_tokenizers(config.tokenizers, run.note)
    tokenizers += make_flota_tokenizers(tokenizers, config.flota, run.note)
    parallel = read_parallel_text(config.parallel) if config.parallel else None
    # The names may be meant for the corpus or another file.
    is_optional = bool(config.corpus) or len(config.labeled) > 1
    columns = ColumnSelection(
        config.text_column,
        label=config.label_column,
        is_optional=is_optional,
        is_text_for_corpus=bool(config.labeled) and names_corpus_column(config),
    )
    labeled = read_labeled_datasets(config.labeled, columns)
    notes = [note for texts in labeled for note in texts.notes]
    for note in (*notes, *(parallel.notes if parallel else ())):
        run.note(note)
    golds = load_gold_sets(config.gold, run.note)
    sizes = [(f"words in {gold.name}", len(gold.words)) for gold in golds]
    sizes += [("labeled texts", len(texts.texts)) for texts in labeled]
    sizes += [("parallel lines", len(parallel.lines[0]))] if parallel else []
    warn_about_small_samples(sizes, run.note)
    samples = [(len(gold.words), len(WORD_COUNT_FIELDS) * len(tokenizers)) for gold in golds]
    check_bootstrap_memory(config, [*samples, *((size, len(tokenizers)) for _, size in sizes)])
    names = config.corpus or choose_default_corpus(tokenizers, run.note)
    corpus, text = count_evaluation_text(dataclasses.replace(config, corpus=names), run)

    # Corpus metrics: token counts, fertility and vocabulary usage.
    metrics = [
        evaluate_tokenizer(tokenizer, text, golds, run, alpha=config.alpha)
        for tokenizer in tokenizers
    ]
    rows = [
        build_tokenizer_row(tokenizer, by_stream, metrics[0])
        for tokenizer, by_stream in zip(tokenizers, metrics, strict=True)
    ]
    add_file_counts(rows, tokenizers, corpus, run)

    # Morpheme boundary metrics, and their differences from the first tokenizer.
    changes = []
    for gold in golds:
        bootstrap = {"num_resamples": config.resamples, "seed": config.seed}
        for row, rates in zip(
            rows[1:], add_boundary_metrics(rows, metrics, gold, **bootstrap), strict=True
        ):
            changes.append(
                {
                    "tokenizer": row["name"],
                    "compared_with": rows[0]["name"],
                    "gold": gold.name,
                    "rates": {name: difference._asdict() for name, difference in rates.items()},
                }
            )

    # Optional text classification and cross-lingual parity.
    for index, texts in enumerate(labeled):
        run.reporter.progress(index, len(labeled), f"classifying {texts.name}")
        scores = compare_classification_f1(
            tokenizers, texts, num_resamples=config.resamples, seed=config.seed
        )
        for row, score in zip(rows, scores, strict=True):
            row.setdefault("labeled", {})[texts.name] = score
    if parallel is not None:
        for index, tokenizer in enumerate(tokenizers):
            run.reporter.progress(
                index, len(tokenizers), f"encoding parallel text with {tokenizer.name}"
            )
            rows[index]["languages"] = _evaluate_parallel_text(tokenizer, parallel, config)

    for note in describe_caveats(tokenizers, rows, corpus, text):
        run.note(note)
    return Result(
        study=run.study,
        metrics=_build_headline_metrics(rows),
        protocol={
            "text": corpus.source().to_json(),
            "usage": corpus.describe_usage(),
            "text_words": text.num_words,
            "text_bytes": text.num_bytes,
            "labeled": {texts.name: texts.source.to_json() for texts in labeled},
            "golds": {gold.name: gold.source.to_json() for gold in golds},
            "compared_with": tokenizers[0].name,
            "renyi_alpha": config.alpha,
            "resamples": config.resamples,
            "meaning": "these metrics are diagnostics; none of them predicts model quality",
        },
        tables={"tokenizers": rows, "differences": changes},
    )


def load_tokenizers(paths: Sequence[Path], note: Callable[[str], None]) -> list[Tokenizer]:
    """Load several tokenizers, labeling those that share a name by their paths.

    Raises:
        UserError: A tokenizer cannot be loaded, or is listed twice.
    """
    tokenizers = [load_tokenizer(path, note=note) for path in paths]
    name_counts = Counter(tokenizer.name for tokenizer in tokenizers)
    for tokenizer, path in zip(tokenizers, paths, strict=True):
        if name_counts[tokenizer.name] > 1:
            tokenizer.name = path.as_posix()
    for tokenizer in tokenizers:
        if [other.name for other in tokenizers].count(tokenizer.name) > 1:
            raise UserError(
                f"tokenizer {tokenizer.name} is listed twice", "list each tokenizer once"
            )
    return tokenizers


def choose_default_corpus(
    tokenizers: Sequence[Tokenizer], note: Callable[[str], None]
) -> tuple[str, ...]:
    """Return the corpus arguments for docstrings that no tokenizer records as its training text.

    Raises:
        UserError: There are none.
    """
    trained: set[str] = set()
    for tokenizer in tokenizers:
        trained |= parse_package_names((tokenizer.facts.get("corpus") or {}).get("version") or "")
    if trained.isdisjoint(DOCSTRING_PACKAGES):
        return ()
    if HELD_OUT_PACKAGE in trained:
        raise UserError(
            "the tokenizers were trained on the default corpus", "pass other text as --corpus"
        )
    name = f"{DOCSTRINGS_SPEC}:{HELD_OUT_PACKAGE}"
    note(f"evaluating on {name}, because a tokenizer was trained on text of the default corpus")
    return (name,)


def count_evaluation_text(config: EvalConfig, run: Run) -> tuple[Corpus, TextCounts]:
    """Open the evaluation corpus and count its words.

    Raises:
        UserError: The corpus is unreadable or contains no words.
    """
    corpus = open_configured_corpus(config, run)
    text = TextCounts(lambda: corpus.iter_blocks(run.reporter.progress))
    for block in corpus.iter_blocks(run.reporter.progress):
        text.add(block)
    if not text.num_words:
        raise UserError(
            f"corpus {', '.join(corpus.names)} contains no words",
            "check that the corpus is not empty",
        )
    return corpus, text


def _evaluate_parallel_text(
    tokenizer: Tokenizer, text: ParallelText, config: EvalConfig
) -> dict[str, Any]:
    return {
        stream: dataclasses.asdict(
            compute_language_costs(
                tokenizer, text, stream=stream, num_resamples=config.resamples, seed=config.seed
            )
        )
        for stream in TOKEN_STREAMS
    }


def _build_headline_metrics(rows: Sequence[TokenizerRow]) -> dict[str, Metric]:
    """Return each tokenizer's headline metrics: F1 on each gold set, and fertility."""
    metrics = {}
    for row in rows:
        for gold, rates in row["golds"].items():
            f1 = rates["f1"]
            metrics[f"{row['name']}.{gold}.f1"] = Metric(f1["value"], "F1", f1["n"], f1["ci95"])
        for stream, values in row["streams"].items():
            name = f"{row['name']}.{stream}.fertility"
            metrics[name] = Metric(values["fertility"], "tokens per word", 1)
    return metrics
