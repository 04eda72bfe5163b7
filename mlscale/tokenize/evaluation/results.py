"""Measured tokenizers as rows of a result: text in both streams, and words with known parts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import significant
from mlscale.tokenize.evaluation.bootstrap import interval
from mlscale.tokenize.evaluation.judge import Measured, judge
from mlscale.tokenize.evaluation.judged_words import differences_of, resampled
from mlscale.tokenize.evaluation.token_counts import count_tokens

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mlscale.core.runs import Run
    from mlscale.tokenize.evaluation.judged_words import Difference
    from mlscale.tokenize.evaluation.token_counts import TextCounts
    from mlscale.tokenize.gold.base import GoldSet
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

STREAMS: tuple[Stream, ...] = ("kept", "removed")
Row = dict[str, Any]
OF_TEXT = (
    "num_tokens", "fertility", "bytes_per_token", "kept_whole", "unknown", "num_used", "shannon",
    "renyi",
)  # fmt: skip
"""Measures of a text that a row has for each stream."""
MUCH_UNKNOWN = 0.01
"""Share of tokens, those of whitespace apart."""


def measure(
    tokenizer: Tokenizer, text: TextCounts, golds: Sequence[GoldSet], run: Run, *, alpha: float
) -> dict[Stream, Measured]:
    """Return what was measured in each stream; gold sets, which have no spaces, in the first."""

    def tell(done: int, total: int) -> None:
        run.reporter.progress(done, total, f"distinct words, {tokenizer.name}")

    tokens = count_tokens(tokenizer, text, tell)
    if tokens.by_line:
        run.note(f"{tokenizer.name} has tokens that span several words: every line was encoded")
    found = {
        stream: judge(
            tokenizer,
            text,
            golds if stream == STREAMS[0] else (),
            stream=stream,
            alpha=alpha,
            tokens=tokens,
        )
        for stream in STREAMS
    }
    unknown = found["removed"].unknown
    if unknown > MUCH_UNKNOWN:
        run.note(
            f"{tokenizer.name}: {significant(100 * unknown, 2)} % of the text's tokens stand for "
            "what it does not know, which takes fewer tokens than knowing it"
        )
    return found


def row_of(
    tokenizer: Tokenizer,
    found: dict[Stream, Measured],
    reference: dict[Stream, Measured],
) -> Row:
    """Return a tokenizer's row, without its rates on gold sets.

    Args:
        tokenizer: What was measured.
        found: In each stream.
        reference: The same of the tokenizer that lengths are compared with.
    """
    first = found[STREAMS[0]]
    return {
        "name": tokenizer.name,
        "path": str(tokenizer.path),
        "kind": tokenizer.kind,
        "spaces": tokenizer.spaces,
        "vocabulary_size": first.vocabulary_size,
        "redundancy": first.redundancy,
        "streams": {
            stream: {name: getattr(one, name) for name in OF_TEXT}
            | {"relative_length": one.relative_length(reference[STREAMS[0]])}
            for stream, one in found.items()
        },
        "golds": {},
    }


def rate_words(
    rows: Sequence[Row],
    found: Sequence[dict[Stream, Measured]],
    gold: GoldSet,
    *,
    num_resamples: int,
    seed: int,
) -> list[dict[str, Difference]]:
    """Put the rates of tokenizers on a gold set into their rows, with intervals.

    Returns:
        How the rates of each but the first differ from those of the first.
    """
    judged = [one[STREAMS[0]].golds[gold.name] for one in found]
    drawn = resampled(judged, num_resamples=num_resamples, seed=seed)
    for row, one, rates_B in zip(rows, judged, drawn, strict=True):
        numbers = one.num_words()
        row["golds"][gold.name] = {
            name: {"value": value, "ci95": interval(rates_B[name]), "n": numbers[name]}
            for name, value in one.values().items()
        }
    others = zip(judged[1:], drawn[1:], strict=True)
    return [differences_of(judged[0], one, drawn[0], rates_B) for one, rates_B in others]
