"""Schemes in a probe's page: what they are, what each does to the whole model and to matrices."""

from __future__ import annotations

import functools
import statistics
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import draw
from mlscale.core.report.blocks import (
    Card,
    Cell,
    Column,
    Facts,
    FigureBlock,
    Section,
    SortableTable,
)
from mlscale.core.report.numbers import fixed, interval, magnitude, percent
from mlscale.quant.probe.report.columns import Row, Spec, get, number, table_of
from mlscale.quant.probe.report.figures import (
    paint_model,
    paint_schemes,
    panels_of,
    schemes_height_in,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from mlscale.core.results import Metric
    from mlscale.core.runs import Run


SCHEMES = {
    "w8": "weights in 8 bit, a scale for each output channel",
    "a8": "activations in 8 bit, a scale for each token",
    "w8a8": "weights and activations in 8 bit, scales by output channel and by token",
    "llm-int8": "w8a8, but input features with a large value stay in 16 bit",
    "smoothquant": "w8a8 after large input features were scaled down and their weights up",
    "per-tensor": "w8a8 with one calibrated scale for the activations of all tokens",
    "hadamard": "w8a8 after a rotation that spreads features over one another",
    "fp8": "weights and activations as 8-bit floating point (e4m3), scales as w8a8 has them",
    "w4-column": "weights in 4 bit, a scale for each output channel",
    "w4-group": "weights in 4 bit, a scale for every few inputs of an output channel",
}
REMEDIES = {
    "none": "int8 as it is (w8a8) is good enough",
    "smoothquant": "divide inputs by SmoothQuant's scales, which a norm before takes up for free",
    "llm-int8": "LLM.int8(): outlier features in 16 bit while it runs, which takes time",
    "keep": "keep the matrix in 16 bit",
}
DAMAGES = {
    "words": "KL, nats a position",
    "classes": "KL, nats",
    "scores": "mean squared error of scores",
    "hidden states": "squared error of hidden states over their squares",
}


def schemes_of(rows: Sequence[Row], key: str = "sqnr_db") -> list[str]:
    """Return the schemes that matrices were tried under, in their order."""
    return list(dict.fromkeys(scheme for row in rows for scheme in row[key]))


def explained(schemes: Sequence[str]) -> Facts:
    """Return what schemes are."""
    return Facts({name: SCHEMES[name] for name in schemes if name in SCHEMES})


def db(value: float | None) -> str:
    """Return decibels, without the unit."""
    return fixed(value, 1)


def is_predicted(protocol: Mapping[str, Any]) -> bool:
    """Whether matrices are ranked by the damage predicted for each."""
    return bool(protocol.get("ranking") == protocol.get("ranking_predicted"))


def ratios(row: Row, key: str = "sqnr_db") -> str:
    """Return a matrix's ratios in one line."""
    return ", ".join(f"{name} {db(value)}" for name, value in row[key].items())


def details(row: Row, *, num_rows: int, protocol: Mapping[str, Any]) -> str:
    """Return what is known of a matrix, in lines."""
    lines = [str(row["name"])]
    if row["sqnr_db"]:
        lines.append(f"SQNR, dB: {ratios(row)}")
        lines.append(
            f"crest {magnitude(row['crest'])} (predicts {db(row['predicted_a8_db'])} dB under a8), "
            f"kurtosis {magnitude(row['kurtosis'])}, max |x| {magnitude(row['max_abs'])}"
        )
    else:
        lines.append("never used by this text")
    damage = f", predicted damage {magnitude(row['rank_score'])}" if is_predicted(protocol) else ""
    advice = "keep in 16 bit" if row["keep"] else f"remedy: {row['remedy']}"
    lines.append(f"rank {row['rank']} of {num_rows}{damage}; {advice}")
    if row["fed_by"]:
        lines.append(f"fed by {row['fed_by']}")
    return "\n".join(lines)


CARDS: dict[str, tuple[str, Callable[[float | None], str], str]] = {
    "kl": ("KL", magnitude, "nats a position"),
    "top1": ("same first choice", percent, "of positions"),
    "perplexity_change": ("change of perplexity", percent, ""),
    "score_error": ("error of scores", magnitude, "root mean square"),
    "hidden_sqnr": ("SQNR of hidden states", db, "dB"),
    "mean_sqnr": ("mean SQNR of matrices", db, "dB"),
    "worst_sqnr": ("worst SQNR of a matrix", db, "dB"),
    "coverage": ("matrix weights covered", percent, ""),
    "worst_weight_sqnr": ("worst SQNR of a weight, w8", db, "dB"),
}
COUNTED = {"mean_sqnr": "matrices", "worst_sqnr": "matrices", "worst_weight_sqnr": "matrices"}


def cards(metrics: Mapping[str, Metric], judged: str) -> tuple[Card, ...]:
    """Return the headline numbers."""
    return tuple(_card(name, metrics[name], judged) for name in CARDS if name in metrics)


def _card(name: str, metric: Metric, judged: str) -> Card:
    title, show, unit = CARDS[name]
    of_all = name in ("coverage", "worst_weight_sqnr")
    counted = COUNTED.get(name, "examples")
    return Card(
        name=title if of_all or not judged else f"{title}, {judged}",
        value=show(metric.value),
        interval=interval(metric.ci95, show),
        n="" if name == "coverage" else f"{metric.n} {counted}",
        unit=unit,
    )


def whole_model(run: Run, rows: Sequence[Row], schemes: Sequence[str]) -> list[Section]:
    """Return what schemes do to the whole model."""
    if not rows:
        return []
    blocks: list[FigureBlock | SortableTable] = []
    if panels_of(rows):
        svg = draw(
            run,
            "whole_model",
            functools.partial(paint_model, rows=rows),
            height_in=schemes_height_in(len(rows)),
        )
        caption = "The whole model under each scheme, against the exact one."
        if any(row["kl_ci95"] for row in rows):
            caption += " Lines: 95% t-intervals over sequences."
        blocks.append(FigureBlock(svg=svg, caption=caption, alt="Damage by scheme"))
    return [Section("The whole model", (*blocks, model_table(rows), explained(schemes)))]


def model_table(rows: Sequence[Row]) -> SortableTable:
    """Return what each scheme does to the whole model, by the measures that it has."""
    exact = next((row["exact_perplexity"] for row in rows if row["exact_perplexity"]), None)
    caption = "All matrices rounded, by scheme."
    if exact is not None:
        caption += f" Perplexity of the exact model: {magnitude(exact, 4)}."
    spread = rows[0].get("score_spread")
    if spread is not None:
        caption += f" Standard deviation of the exact scores: {magnitude(spread)}."
    known = [spec for spec in _COLUMNS if any(spec[1](row) not in (None, "") for row in rows)]
    return table_of(caption, rows, known)


def _change(row: Row) -> Cell:
    found: Row | None = row["perplexity_change"]
    return None if found is None else found["value"]


def _interval_of_change(row: Row) -> Cell:
    found: Row | None = row["perplexity_change"]
    return None if found is None else interval(found["ci95"], percent)


_COLUMNS: tuple[Spec, ...] = (
    (Column("scheme", short="whole model"), get("scheme")),
    number("KL, nats a position", "kl", short="KL, nats"),
    (Column("95 % interval of KL"), lambda row: interval(row["kl_ci95"], magnitude)),
    (
        Column("same first choice, %", "percent", 1, help="share of positions", short="top-1, %"),
        get("top1"),
    ),
    (Column("perplexity", "magnitude", 4), get("perplexity")),
    (
        Column(
            "change of perplexity, %", "percent", 2, "paired by token", short="perplexity change, %"
        ),
        _change,
    ),
    (Column("95 % interval of the change", short="95 %"), _interval_of_change),
    (
        Column("error of scores", "magnitude", 3, "root mean square", short="RMS error of scores"),
        lambda row: row.get("score_error"),
    ),
    (
        Column("error of boxes, %", "percent", 2, help="mean, of an image's sides"),
        lambda row: row.get("box_error"),
    ),
    (
        Column("SQNR of hidden states, dB", "number", 1, short="hidden SQNR, dB"),
        get("hidden_sqnr_db"),
    ),
    (Column("cosine of hidden states", "number", 4, short="cosine"), get("hidden_cosine")),
)


def dispersion(run: Run, rows: Sequence[Row], *, key: str, floor_db: float | None) -> list[Section]:
    """Return how ratios spread over matrices by scheme."""
    schemes = schemes_of(rows, key)
    if not schemes:
        return []
    svg = draw(
        run,
        "schemes",
        functools.partial(paint_schemes, rows=rows, schemes=schemes, key=key, floor_db=floor_db),
        height_in=schemes_height_in(len(schemes)),
    )
    caption = "The SQNR of every matrix by scheme: a point each; ticks: medians."
    if floor_db is not None:
        caption += f" Dashed: {floor_db:g} dB, below which a remedy is asked for."
    return [
        Section(
            "Schemes",
            (
                FigureBlock(svg=svg, caption=caption, alt="SQNR of matrices by scheme"),
                SortableTable(
                    caption="SQNR over matrices, in dB.",
                    columns=(
                        Column("scheme"),
                        Column("worst", "number", 1),
                        Column("median", "number", 1),
                        Column("mean", "number", 1),
                        Column("best", "number", 1),
                        Column("matrices", "number", 0),
                    ),
                    rows=tuple(_summary(rows, scheme, key) for scheme in schemes),
                ),
            ),
        )
    ]


def _summary(rows: Sequence[Row], scheme: str, key: str) -> tuple[Cell, ...]:
    values = [value for row in rows if (value := row[key].get(scheme)) is not None]
    if not values:
        return (scheme, None, None, None, None, 0)
    middle, mean = statistics.median(values), statistics.fmean(values)
    return (scheme, min(values), middle, mean, max(values), len(values))
