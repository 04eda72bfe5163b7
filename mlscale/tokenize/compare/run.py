"""`mlscale tokenize compare`: measure the effect of word-boundary markers on tokenizers."""

from __future__ import annotations

from collections.abc import Sequence

from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.compare.held_out import read_split_corpus
from mlscale.tokenize.compare.report import write_report
from mlscale.tokenize.compare.results import (
    MarkerChangeRow,
    TokenizerPairEvaluator,
    summarize_findings,
)
from mlscale.tokenize.compare.segmentations import build_segmentation_tables
from mlscale.tokenize.compare.training import TokenizerPair, TokenizerPairTrainer
from mlscale.tokenize.encoding.flota import make_flota_tokenizers
from mlscale.tokenize.evaluation.bootstrap import check_bootstrap_memory, warn_about_small_samples
from mlscale.tokenize.evaluation.boundaries import WORD_COUNT_FIELDS
from mlscale.tokenize.evaluation.caveats import describe_caveats
from mlscale.tokenize.evaluation.metrics import DEFAULT_RENYI_ALPHA
from mlscale.tokenize.evaluation.results import TokenizerRow
from mlscale.tokenize.evaluation.run import load_tokenizers
from mlscale.tokenize.gold.registry import load_gold_sets
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.train.run import warn_about_wordpiece_limit


def run(config: CompareConfig, run: Run) -> Result:
    """Train any missing vocabularies, evaluate them all and write the report.

    Raises:
        UserError: The corpus, a tokenizer or a gold set cannot be read, or a vocabulary size is too
            small for the alphabet.
        WorkFailed: A trainer failed, or the disk is full.
    """
    # Load all inputs first, so that unreadable ones fail before any work is done.
    others = load_tokenizers(config.tokenizers, run.note)
    golds = load_gold_sets(config.gold, run.note)
    warn_about_small_samples(
        [(f"words in {gold.name}", len(gold.words)) for gold in golds], run.note
    )

    # Read the corpus once, collecting the counts for both training and evaluation.
    check_bootstrap_memory(
        config, [(len(gold.words), 2 * len(WORD_COUNT_FIELDS)) for gold in golds]
    )
    corpus, words, training_source, text, text_source = read_split_corpus(config, run)
    warn_about_wordpiece_limit(config.models, words, run)
    source = text_source.to_json()

    # Train and evaluate each model at each size, with and without word-boundary markers.
    pairs = TokenizerPairTrainer(config, run, training_source.to_json()).train_pairs(words)
    evaluator = TokenizerPairEvaluator(text, golds, config, run, source["sha256"])
    rows: list[TokenizerRow] = []
    changes: list[MarkerChangeRow] = []
    for pair in pairs:
        pair_rows, change = evaluator.evaluate_pair(pair)
        rows += pair_rows
        changes.append(change)

    # Compare the segmentations of the largest vocabularies and the additional tokenizers.
    displayed = select_displayed_tokenizers(pairs, others, config.sizes[0])
    flota = make_flota_tokenizers(displayed, config.flota, run.note)
    result = Result(
        study=run.study,
        metrics=_build_headline_metrics(changes),
        protocol={
            "text": source,
            "usage": corpus.describe_usage(),
            "text_words": text.num_words,
            "text_bytes": text.num_bytes,
            "golds": {gold.name: gold.source.to_json() for gold in golds},
            "renyi_alpha": DEFAULT_RENYI_ALPHA,
            "resamples": config.resamples,
            "meaning": "these metrics are diagnostics; none of them predicts model quality",
        },
        tables={
            "findings": summarize_findings(rows, changes, config.sizes[0]),
            "tokenizers": rows
            + [evaluator.evaluate_other(tokenizer, rows[0]) for tokenizer in (*others, *flota)],
            "changes": changes,
            **build_segmentation_tables([*displayed, *flota], words, config.words),
        },
    )
    for note in describe_caveats(others, result.tables["tokenizers"], corpus, text):
        run.note(note)
    write_report(run, result, displayed)
    return result


def select_displayed_tokenizers(
    pairs: Sequence[TokenizerPair], others: Sequence[Tokenizer], size: int
) -> list[Tokenizer]:
    """Return the tokenizers to display: each model's largest pair, then the additional ones."""
    largest = [pair for pair in pairs if pair.size == size]
    trained = [member.tokenizer for pair in largest for member in (pair.default, pair.prime)]
    names = {tokenizer.name for tokenizer in trained}
    for tokenizer in others:
        if tokenizer.name in names:
            tokenizer.name = tokenizer.path.as_posix() if tokenizer.path else tokenizer.name
    return [*trained, *others]


def _build_headline_metrics(changes: Sequence[MarkerChangeRow]) -> dict[str, Metric]:
    """Return the change in F1 from removing markers, by model, size and gold set."""
    return {
        f"{change['model']}.{change['size']}.{gold}.f1_change": Metric(
            rates["f1"]["value"],
            "F1 without markers minus F1 with them",
            rates["f1"]["n"],
            rates["f1"]["ci95"],
        )
        for change in changes
        for gold, rates in change["golds"].items()
    }
