"""Tables of measured tokenizers, as pages and the terminal show them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, SortableTable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

Row = dict[str, Any]
STREAMS = {"kept": "with", "removed": "without"}
RATES = {
    "precision": Column("precision, %", "percent", 1, short="P"),
    "recall": Column("recall, %", "percent", 1, short="R"),
    "prefix_f1": Column("prefix F1, %", "percent", 1, short="prefix"),
    "suffix_f1": Column("suffix F1, %", "percent", 1, short="suffix"),
    "exact": Column("exact, %", "percent", 1, short="exact"),
    "morph_score": Column("MorphScore, %", "percent", 1, short="MorphS"),
}
"""Beside F1, which has an interval."""
OF_TEXT = {
    "num_tokens": Column("tokens", "number", 0),
    "fertility": Column("a word", "number", 2, short="word"),
    "bytes_per_token": Column("bytes a token", "number", 2, short="bytes"),
    "relative_length": Column("relative", "number", 3, short="ratio"),
    "kept_whole": Column(
        "words whole, %", "percent", 1, help="runs of letters that are one token", short="whole"
    ),
    "unknown": Column("unknown, %", "percent", 3),
    "num_used": Column("pieces used", "number", 0),
    "shannon": Column("Shannon", "number", 3, help="Shannon efficiency", short="Shan."),
    "renyi": Column("Renyi", "number", 3, help="Renyi efficiency", short="Renyi"),
}


def rates_table(
    rows: Sequence[Row], rates: Sequence[Mapping[str, Any]], caption: str = ""
) -> SortableTable:
    """Return F1 with its interval, and the other rates there are.

    Args:
        rows: Of tokenizers.
        rates: Of each row by name, F1 among them, or how they differ from another row's.
        caption: What they are of.
    """
    shown = {name: column for name, column in RATES.items() if name in rates[0]}
    return SortableTable(
        caption=caption,
        columns=(
            Column("tokeniser", short="tokeniser"),
            Column("pieces", "number", 0),
            Column("F1, %", "percent", 1, short="F1"),
            Column("F1 ±, %", "percent", 1, help="half of the 95 % interval of F1", short="±"),
            *shown.values(),
        ),
        rows=tuple(
            (
                row["name"],
                row["vocabulary_size"],
                found["f1"]["value"],
                _half(found["f1"]["ci95"]),
                *(found[name]["value"] for name in shown),
            )
            for row, found in zip(rows, rates, strict=True)
        ),
    )


def _half(ci95: Sequence[float] | None) -> float | None:
    return (ci95[1] - ci95[0]) / 2 if ci95 else None


def text_table(
    rows: Sequence[Row], streams: Iterable[str] = STREAMS, caption: str = ""
) -> SortableTable:
    """Return what a text takes.

    Args:
        rows: Of tokenizers.
        streams: "kept", with the tokens that stand for whitespace, or "removed", without.
        caption: What is shown.
    """
    return SortableTable(
        caption=caption,
        columns=(
            Column("tokeniser", short="tokeniser"),
            Column("pieces", "number", 0, short="pieces"),
            Column("spaces"),
            *OF_TEXT.values(),
            Column(
                "there twice, %", "percent", 1, help="pieces with and without a mark", short="twice"
            ),
        ),
        rows=tuple(
            (
                row["name"],
                row["vocabulary_size"],
                STREAMS[stream],
                *(row["streams"][stream][name] for name in OF_TEXT),
                row["redundancy"],
            )
            for row in rows
            for stream in streams
        ),
    )
