"""`mlscale tokenize compare`: what word boundary markers do to vocabularies of real text."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.results import Metric, Result
from mlscale.tokenize.compare.cuts import word_tables
from mlscale.tokenize.compare.report import write_report
from mlscale.tokenize.compare.results import Measuring, findings
from mlscale.tokenize.compare.trained import PairTrainer
from mlscale.tokenize.encoding.flota import all_with_flota
from mlscale.tokenize.evaluation.bootstrap import note_small_samples
from mlscale.tokenize.evaluation.judge import ALPHA
from mlscale.tokenize.evaluation.run import load_all
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.gold.registry import load_golds
from mlscale.tokenize.train.words import common_alphabet, read_words

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs import Run
    from mlscale.tokenize.compare.config import CompareConfig
    from mlscale.tokenize.compare.trained import Pair
    from mlscale.tokenize.evaluation.results import Row
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def run(config: CompareConfig, run: Run) -> Result:
    """Train the vocabularies that are missing, measure them side by side, and write the report.

    Raises:
        UserError: The corpus, a tokenizer or a gold set cannot be read, or a vocabulary has no
            room for the alphabet.
        WorkFailed: A trainer gave up, or the disk is full.
    """
    # Load everything first, so that what cannot be read is refused before the work begins.
    others = load_all(config.tokenizers, run.note)
    golds = load_golds(config.gold, run.note)
    note_small_samples([(f"words in {gold.name}", len(gold.words)) for gold in golds], run.note)

    # Read the corpus once: for the trainers its words, for the measures their places in lines.
    text = TextCounts()
    corpus, words = read_words(config, run, also=text.add)
    text.again = lambda: corpus.blocks(run.reporter.progress)
    source = corpus.source().to_json()

    # Train each model at each size with word boundary markers and without them, and measure both.
    pairs = PairTrainer(config, run, source).pairs(words, common_alphabet(config, run, words))
    measuring = Measuring(text, golds, config, run, source["sha256"])
    rows: list[Row] = []
    changes: list[Row] = []
    for pair in pairs:
        own, change = measuring.pair(pair)
        rows += own
        changes.append(change)

    # Put the largest beside the other tokenizers, word by word.
    shown = shown_tokenizers(pairs, others, config.sizes[0])
    flota = all_with_flota(shown, config.flota, run.note)
    result = Result(
        study=run.study,
        metrics=_metrics(changes),
        protocol={
            "text": source,
            "text_words": text.num_words,
            "text_bytes": text.num_bytes,
            "golds": {gold.name: gold.source.to_json() for gold in golds},
            "renyi_alpha": ALPHA,
            "resamples": config.resamples,
            "meaning": "diagnostics: none of these predicts how well a model does",
        },
        tables={
            "findings": findings(rows, changes, config.sizes[0]),
            "tokenizers": rows + [measuring.other(one, rows[0]) for one in (*others, *flota)],
            "changes": changes,
            **word_tables([*shown, *flota], words, config.words),
        },
    )
    write_report(run, result, shown)
    return result


def shown_tokenizers(
    pairs: Sequence[Pair], others: Sequence[Tokenizer], size: int
) -> list[Tokenizer]:
    """Return the tokenizers whose cuts are shown: the largest of each kind, then others'."""
    largest = [pair for pair in pairs if pair.size == size]
    own = [one.tokenizer for pair in largest for one in (pair.default, pair.prime)]
    names = {one.name for one in own}
    for one in others:
        if one.name in names:
            one.name = str(one.path)
    return [*own, *others]


def _metrics(changes: Sequence[Row]) -> dict[str, Metric]:
    """Return what dropping the markers does to F1, by model, size and gold set."""
    return {
        f"{change['model']}.{change['size']}.{gold}.f1_change": Metric(
            rates["f1"]["value"],
            "F1 without markers less F1 with them",
            rates["f1"]["n"],
            rates["f1"]["ci95"],
        )
        for change in changes
        for gold, rates in change["golds"].items()
    }
