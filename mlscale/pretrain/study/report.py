"""The report of a grid: the answers, what they rest on, and how encoders learnt."""

from __future__ import annotations

import functools
import itertools
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import INK, MUTED, add_legend, bare, draw, look, paint_over_seeds
from mlscale.core.report.blocks import Column, Facts, FigureBlock, Section, SortableTable
from mlscale.core.report.numbers import interval_of, mean_of
from mlscale.pretrain.finetune.report import DIGITS
from mlscale.pretrain.training.config import NLL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

Row = dict[str, Any]
ROW_IN, AROUND_IN = 0.27, 0.9
MOST_TICKS = 6
MODELS = {"trained": "trained", "random-start": "random", "bag-of-words": "words"}
"""With short names."""
UNEQUAL = (
    "Compare tokenisers by it, not ways of giving boundaries, which are not asked the same: with "
    "marker the marks of words have to be predicted too; space-token, binary, word-index and "
    "subword-index show which masks begin words, and so does a ▁ that is a piece of its own; "
    "wwm has learnt from words masked whole."
)
OVER_BOTH = (
    "Differences are judged over seeds and texts: their intervals hold for other training runs and "
    "other texts."
)
OVER_SEEDS = (
    "Differences are judged over seeds alone where a training run is of an earlier version, which "
    "did not keep its prediction for each text: they may not hold for other texts."
)


def paint_forest(figure: Figure, rows: Sequence[Row], xlabel: str) -> None:
    """Paint differences to `none`: large their means with intervals, small the seeds.

    Args:
        figure: Empty.
        rows: With `to_none`; those of a tokenizer have its color.
        xlabel: What differs.
    """
    axes = figure.subplots()
    tokenizers = list(dict.fromkeys(row["tokenizer"] for row in rows))
    places = range(len(rows), 0, -1)
    for place, row in zip(places, rows, strict=True):
        paint_over_seeds(axes, place, row["to_none"], look(tokenizers.index(row["tokenizer"])))
    axes.axvline(0.0, color=MUTED, linewidth=0.9, linestyle=":")
    axes.set_xlabel(xlabel)
    axes.locator_params(axis="x", nbins=MOST_TICKS)
    axes.set_ylim(0.5, len(rows) + 0.5)  # the last row is no part of the axis
    bare(axes, grid="x")
    axes.set_yticks(list(places), [f"{row['tokenizer']}, {row['boundary']}" for row in rows])


def paint_curves(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint how well masked words are predicted while encoders read, a panel for each tokenizer.

    Args:
        figure: Empty.
        rows: As `pretraining_rows` returns them, of one size and with curves.
    """
    tokenizers = list(dict.fromkeys(row["tokenizer"] for row in rows))
    boundaries = list(dict.fromkeys(row["boundary"] for row in rows))
    panels = figure.subplots(1, len(tokenizers), sharey=True, squeeze=False)[0]
    handles: dict[str, Any] = {}
    for axes, tokenizer in zip(panels, tokenizers, strict=True):
        for row in rows:
            if row["tokenizer"] == tokenizer:
                name = row["boundary"]
                handles[name] = _curve(axes, row, boundaries.index(name))
        axes.set_title(tokenizer)
        axes.set_xlabel("millions of characters read")
        axes.locator_params(axis="x", nbins=4)
    panels[0].set_ylabel("nats a character of masked words")
    add_legend(figure, list(handles.values()))


def _curve(axes: Axes, row: Row, k: int) -> Any:
    color = INK if row["boundary"] == "none" else look(k).color
    (handle,) = axes.plot(
        [chars / 1e6 for chars in row["curve"]["chars"]],
        row["curve"][NLL],
        color=color,
        linestyle=look(k).dashes,
        linewidth=1.2,
        label=row["boundary"],
    )
    return handle


def write_report(run: Run, result: Result) -> None:
    """Draw the figures and write `report.html` into the run's directory."""
    from mlscale.core.report.build import report_on, write_page  # a terminal needs tables alone

    tables = result.tables
    found = {f"{one['task']}, {one['scale']}": one for one in tables["answers"]}
    facts = {name: one["answer"] for name, one in found.items()}
    sections = [Section("Found", (Facts(facts),))]
    for name, rows in itertools.groupby(
        tables["cells"], lambda row: f"{row['task']}, {row['scale']}"
    ):
        sections.append(_task(run, name, list(rows), found[name]))
    for scale, rows in itertools.groupby(tables["pretraining"], lambda row: row["scale"]):
        sections.append(_pretraining(run, scale, list(rows)))
    sections.append(Section("Conventions", (Facts.of(result.protocol),)))
    report = report_on(
        run, result, title="Do encoders need word boundaries?", sections=tuple(sections)
    )
    write_page(run, report)


def _task(run: Run, name: str, rows: Sequence[Row], answer: Row) -> Section:
    caption = OVER_BOTH if answer["over_texts"] else OVER_SEEDS
    return Section(name, (*_forest(run, name, rows, answer["answer"]), cells_table(rows, caption)))


def cells_table(rows: Sequence[Row], caption: str = "") -> SortableTable:
    """Return what encoders of each cell score, and how that differs from `none`."""
    return SortableTable(
        caption=f"{rows[0]['score'].replace('_', ' ')}, means over seeds. {caption}",
        columns=(
            Column("tokeniser", short="tokeniser"),
            Column("boundary", short="boundary"),
            Column("seeds", "number", 0),
            *(Column(model, "number", DIGITS, short=short) for model, short in MODELS.items()),
            Column("95 % of trained"),
            Column("to none", "number", DIGITS, short="to none"),
            Column("its 95 %", short="95 %"),
        ),
        rows=tuple(
            (
                row["tokenizer"],
                row["boundary"],
                len(row["seeds"]),
                *(mean_of(row[model]) for model in MODELS),
                interval_of(row["trained"], DIGITS),
                mean_of(row["to_none"]),
                interval_of(row["to_none"], DIGITS),
            )
            for row in rows
        ),
    )


def _pretraining(run: Run, scale: str, rows: Sequence[Row]) -> Section:
    table = SortableTable(
        caption=f"Nats a character of whole masked words: lower is better. {UNEQUAL}",
        columns=(
            Column("tokeniser"),
            Column("boundary"),
            Column("seeds", "number", 0),
            Column("diverged", "number", 0),
            Column("tokens", "magnitude", 3),
            Column("nats", "number", DIGITS),
            Column("95 %"),
            Column("to none", "number", DIGITS),
            Column("its 95 %"),
        ),
        rows=tuple(
            (
                row["tokenizer"],
                row["boundary"],
                len(row["seeds"]),
                len(row["diverged"]),
                row["tokens"],
                mean_of(row[NLL]),
                interval_of(row[NLL], DIGITS),
                mean_of(row["to_none"]),
                interval_of(row["to_none"], DIGITS),
            )
            for row in rows
        ),
    )
    trained = [row for row in rows if row["curve"]["chars"]]
    curves = []
    if trained:
        svg = draw(
            run, f"curves-{scale}", functools.partial(paint_curves, rows=trained), height_in=3.8
        )
        curves.append(
            FigureBlock(
                svg=svg,
                caption="What whole masked words of text held out cost, mean over seeds. Ways of "
                "giving boundaries are not asked the same, see the table.",
                alt="Learning curves of all ways of giving boundaries",
            )
        )
    return Section(f"Pre-training, {scale}", (*curves, table))


def _forest(run: Run, name: str, rows: Sequence[Row], answer: str) -> tuple[FigureBlock, ...]:
    """Return the plot of differences to `none`, where there are any."""
    known = [row for row in rows if row["to_none"]]
    if not known:
        return ()
    xlabel = f"{rows[0]['score'].replace('_', ' ')} more than with none"
    svg = draw(
        run,
        "to-none-" + "".join(c if c.isalnum() else "-" for c in name.lower()),
        functools.partial(paint_forest, rows=known, xlabel=xlabel),
        height_in=AROUND_IN + ROW_IN * len(known),
    )
    return (
        FigureBlock(
            svg=svg,
            caption="Differences to encoders without boundaries. Large: means with "
            f"95 % intervals; small: seeds. Found: {answer}.",
            alt=f"{name}: differences to none",
        ),
    )
