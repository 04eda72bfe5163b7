"""`mlscale tokenize eval`: tokenizers side by side on one text and on words with known parts."""

from __future__ import annotations

import dataclasses
from collections import Counter
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.core.results import Metric, Result
from mlscale.tokenize.corpus.read import corpus_of
from mlscale.tokenize.encoding.flota import all_with_flota
from mlscale.tokenize.evaluation.bootstrap import note_small_samples
from mlscale.tokenize.evaluation.labelled import compare_labelled, read_labelled
from mlscale.tokenize.evaluation.parallel import count_languages, read_parallel
from mlscale.tokenize.evaluation.results import STREAMS, Row, measure, rate_words, row_of
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.gold.registry import load_golds
from mlscale.tokenize.tokenizer.loading import load_tokenizer

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from mlscale.core.runs import Run
    from mlscale.tokenize.corpus.read import Corpus
    from mlscale.tokenize.evaluation.config import EvalConfig
    from mlscale.tokenize.evaluation.parallel import ParallelText
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def run(config: EvalConfig, run: Run) -> Result:
    """Return what was measured of every tokenizer.

    Raises:
        UserError: A tokenizer, the text or a gold set cannot be read.
    """
    # Load everything first, so that what cannot be read is refused before the work begins.
    tokenizers = load_all(config.tokenizers, run.note)
    tokenizers += all_with_flota(tokenizers, config.flota, run.note)
    parallel = read_parallel(config.parallel) if config.parallel else None
    labelled = [read_labelled(file) for file in config.labelled]
    assumed = [note for texts in labelled for note in texts.notes]
    for note in (*assumed, *(parallel.notes if parallel else ())):
        run.note(note)
    golds = load_golds(config.gold, run.note)
    sizes = [(f"words in {gold.name}", len(gold.words)) for gold in golds]
    sizes += [("labeled texts", len(texts.texts)) for texts in labelled]
    sizes += [("parallel lines", len(parallel.lines[0]))] if parallel else []
    note_small_samples(sizes, run.note)
    corpus, text = read_text(config, run)

    # The text: tokens, fertility, how evenly the vocabulary is used.
    found = [measure(one, text, golds, run, alpha=config.alpha) for one in tokenizers]
    rows = [
        row_of(tokenizer, by_stream, found[0])
        for tokenizer, by_stream in zip(tokenizers, found, strict=True)
    ]

    # Words with known parts: F1 of boundaries, and how it differs from that of the first.
    changes = []
    for gold in golds:
        drawn = {"num_resamples": config.resamples, "seed": config.seed}
        for row, rates in zip(rows[1:], rate_words(rows, found, gold, **drawn), strict=True):
            changes.append(
                {
                    "tokenizer": row["name"],
                    "compared_with": rows[0]["name"],
                    "gold": gold.name,
                    "rates": {name: one._asdict() for name, one in rates.items()},
                }
            )

    # Texts with labels, and the same text in several languages, where they are given.
    for done, texts in enumerate(labelled):
        run.reporter.progress(done, len(labelled), f"sets of labelled texts, {texts.name}")
        scores = compare_labelled(
            tokenizers, texts, num_resamples=config.resamples, seed=config.seed
        )
        for row, score in zip(rows, scores, strict=True):
            row.setdefault("labelled", {})[texts.name] = score
    if parallel is not None:
        for done, tokenizer in enumerate(tokenizers):
            run.reporter.progress(done, len(tokenizers), f"tokenisers, languages, {tokenizer.name}")
            rows[done]["languages"] = _languages(tokenizer, parallel, config)

    return Result(
        study=run.study,
        metrics=_metrics(rows),
        protocol={
            "text": corpus.source().to_json(),
            "text_words": text.num_words,
            "text_bytes": text.num_bytes,
            "labelled": {texts.name: texts.source.to_json() for texts in labelled},
            "golds": {gold.name: gold.source.to_json() for gold in golds},
            "compared_with": tokenizers[0].name,
            "renyi_alpha": config.alpha,
            "resamples": config.resamples,
            "meaning": "diagnostics: none of these predicts how well a model does",
        },
        tables={"tokenizers": rows, "differences": changes},
    )


def load_all(paths: Sequence[Path], note: Callable[[str], None]) -> list[Tokenizer]:
    """Return the tokenizers; those of one name are called by their paths.

    Raises:
        UserError: One cannot be read, or is named twice.
    """
    found = [load_tokenizer(path, note=note) for path in paths]
    times = Counter(one.name for one in found)
    for one, path in zip(found, paths, strict=True):
        if times[one.name] > 1:
            one.name = str(path)
    for one in found:
        if [other.name for other in found].count(one.name) > 1:
            raise UserError(f"{one.name} is named twice", "name each tokeniser once")
    return found


def read_text(config: EvalConfig, run: Run) -> tuple[Corpus, TextCounts]:
    """Return the text to measure on and its counts.

    Raises:
        UserError: It cannot be read or has no words.
    """
    corpus = corpus_of(config, run)
    text = TextCounts(lambda: corpus.blocks(run.reporter.progress))
    for block in corpus.blocks(run.reporter.progress):
        text.add(block)
    if not text.num_words:
        raise UserError(f"{', '.join(corpus.names)}: no words in it", "is the corpus empty?")
    return corpus, text


def _languages(tokenizer: Tokenizer, text: ParallelText, config: EvalConfig) -> Row:
    return {
        stream: dataclasses.asdict(
            count_languages(
                tokenizer, text, stream=stream, num_resamples=config.resamples, seed=config.seed
            )
        )
        for stream in STREAMS
    }


def _metrics(rows: Sequence[Row]) -> dict[str, Metric]:
    """Return the headline of each tokenizer: F1 on each gold set, and tokens a word."""
    found = {}
    for row in rows:
        for gold, rates in row["golds"].items():
            f1 = rates["f1"]
            found[f"{row['name']}.{gold}.f1"] = Metric(f1["value"], "F1", f1["n"], f1["ci95"])
        for stream, values in row["streams"].items():
            name = f"{row['name']}.{stream}.fertility"
            found[name] = Metric(values["fertility"], "tokens a word", 1)
    return found
