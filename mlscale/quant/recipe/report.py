"""The report of a grid: figures, tables, and what they say."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.figures import INK, MUTED, add_legend, bare, draw, look, paint_over_seeds, short
from mlscale.core.report.blocks import (
    Card,
    Cell,
    Column,
    Facts,
    FigureBlock,
    Section,
    SortableTable,
)
from mlscale.core.report.numbers import counted, interval, interval_of, mean_of
from mlscale.quant.recipe.conditions import level
from mlscale.quant.recipe.quantities import (
    BY_SITE,
    LOSSES,
    OUTLIERS,
    PAPERS,
    QUANTITIES,
    SHAPE,
    SITES,
    TRAINING,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from mlscale.core.results import Result
    from mlscale.core.runs import Run


Row = dict[str, Any]
WITH_INTERVALS = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl")
TABLES = {
    "Damage": ("loss_format", "format_change", "w8a8_top1", "w4_top1"),
    "The paper's four measures": tuple(PAPERS),
    "Activations and weights": tuple(SHAPE),
    "Outliers and training": (*OUTLIERS, *TRAINING),
}
EFFECTS = ("loss", "w8a8_change", "w8a8_kl", "w4_change", "w4_kl", "crest", "kurtosis", "sqnr_db")


def write_report(run: Run, result: Result) -> None:
    """Draw the figures and write `report.html` into the run's directory."""
    from mlscale.core.report.build import report_on, write_page  # only pages need templates

    tables = result.tables
    rows: Sequence[Row] = tables["conditions"]
    trained = [row for row in rows if row["seeds"]]
    sections = [Section("Found", (Facts(tables["verdict"]),))] if tables["verdict"] else []
    if trained:
        sections += [
            _figures(run, trained),
            Section("Conditions", (conditions_table(rows), *_more(trained))),
        ]
    if tables["effects"]:
        sections.append(Section("What each factor does", (_effects(tables["effects"]),)))
    if tables["correlations"]:
        sections.append(Section("What ranks with damage", (_ranks(tables["correlations"]),)))
    if trained:
        sections.append(Section("By site", (_sites(trained),)))
    sections.append(Section("Conventions", (Facts.of(result.protocol),)))
    report = report_on(
        run,
        result,
        title="Which training recipes int8 breaks",
        cards=_cards(trained),
        sections=tuple(sections),
    )
    write_page(run, report)


def _cards(rows: Sequence[Row]) -> tuple[Card, ...]:
    base = next((row for row in rows if row["is_control"]), None)
    if base is None:
        return ()
    return tuple(
        Card(
            name=f"control: {QUANTITIES[name].title.partition(',')[0]}",
            value=QUANTITIES[name].show(base[name]["mean"]),
            interval=interval(base[name]["ci95"], QUANTITIES[name].show),
            n=counted(len(base["seeds"]), "seed"),
            unit=_unit(name),
        )
        for name in WITH_INTERVALS
        if base[name] is not None
    )


def _figures(run: Run, rows: Sequence[Row]) -> Section:
    blocks = [
        FigureBlock(
            svg=draw(
                run,
                "damage",
                functools.partial(paint_damage, rows=rows),
                height_in=AROUND_IN + ROW_IN * len(rows),
            ),
            caption="Divergence from the exact model after quantisation. Large: means with 95 % "
            "intervals; small: seeds. Conditions are named by what differs from the control, "
            "which is black and dotted.",
            alt="Divergence after W8A8 and after W4 of every condition",
        ),
        FigureBlock(
            svg=draw(
                run, "predictors", functools.partial(paint_predictors, rows=rows), height_in=6.4
            ),
            caption="Divergence after W8A8 against four measures. A symbol is a condition; "
            "large: means, small: seeds.",
            alt="Divergence after W8A8 against SQNR, crest, kurtosis and weight crest",
        ),
    ]
    with_curves = [row for row in rows if row["curve"] is not None]
    if with_curves:
        blocks.append(
            FigureBlock(
                svg=draw(
                    run, "losses", functools.partial(paint_losses, rows=with_curves), height_in=4.6
                ),
                caption="Training loss, mean over seeds, measured with dropout on.",
                alt="Training loss over steps",
            )
        )
    return Section("Figures", tuple(blocks))


def conditions_table(rows: Sequence[Row]) -> SortableTable:
    """Return all conditions with what the study is about."""
    columns = [
        Column("condition"),
        Column("weight decay", short="decay"),
        Column("clipping", short="clip"),
        Column("dropout", short="drop"),
        Column("number format", short="format"),
        Column("seeds", "number", 0),
        Column("diverged", "number", 0, short="lost"),
    ]
    for name in WITH_INTERVALS:
        columns += [_column(name, QUANTITIES[name].title.removesuffix(", 1e-3")), Column("95 %")]
        if name != "loss":
            columns += [
                Column("less control", "number", QUANTITIES[name].digits, help="paired by seed"),
                Column("its 95 %"),
            ]
    return SortableTable(
        caption="Means over seeds. Loss: of the weights in float32, on validation text.",
        columns=tuple(columns),
        rows=tuple(_condition(row) for row in rows),
    )


def _condition(row: Row) -> tuple[Cell, ...]:
    decay, clip, dropout = (f"{row[name]:g}" for name in ("weight_decay", "clip", "dropout"))
    cells: list[Cell] = [
        _label(row),
        decay,
        clip if row["clip"] else None,
        dropout,
        row["number_format"],
        len(row["seeds"]),
        len(row["diverged"]),
    ]
    for name in WITH_INTERVALS:
        cells += _with_interval(row[name], name)
        if name != "loss":
            cells += _with_interval(row["difference"].get(name), name)
    return tuple(cells)


def _more(rows: Sequence[Row]) -> list[SortableTable]:
    return [
        SortableTable(
            caption=f"{title}: means over seeds.",
            columns=(Column("condition"), *(_column(name) for name in names)),
            rows=tuple(
                (_label(row), *(mean_of(row[name], QUANTITIES[name].factor) for name in names))
                for row in rows
            ),
        )
        for title, names in TABLES.items()
    ]


def _effects(rows: Sequence[Row]) -> SortableTable:
    columns = [Column("value"), Column("against"), Column("pairs", "number", 0)]
    for name in EFFECTS:
        columns += [_column(name), Column("95 %")]
    return SortableTable(
        caption="Differences that a value of a factor makes, over all pairs of conditions that "
        "differ in nothing else.",
        columns=tuple(columns),
        rows=tuple(_effect(row) for row in rows),
    )


def _effect(row: Row) -> tuple[Cell, ...]:
    cells: list[Cell] = [
        level(row["factor"], row["level"]),
        level(row["factor"], row["reference"]),
        row["pairs"],
    ]
    for name in EFFECTS:
        cells += _with_interval(row[name], name)
    return tuple(cells)


def _ranks(rows: Sequence[Row]) -> SortableTable:
    return SortableTable(
        caption="Spearman's rank correlation over conditions with the divergence, mean over seeds.",
        columns=(
            Column("measure"),
            Column("with"),
            Column("correlation", "number", 2),
            Column("95 %"),
            Column("conditions", "number", 0),
            Column("seeds", "number", 0),
        ),
        rows=tuple(
            (
                QUANTITIES[row["measure"]].title.partition(",")[0],
                QUANTITIES[row["damage"]].title.partition(",")[0],
                row["mean"],
                interval_of(row),
                row["conditions"],
                len(row["seeds"]),
            )
            for row in rows
        ),
    )


def _sites(rows: Sequence[Row]) -> SortableTable:
    return SortableTable(
        caption="Inputs of the matrices of blocks by site, means over layers and seeds.",
        columns=(
            Column("condition"),
            Column("site"),
            *(_column(name) for name in BY_SITE),
        ),
        rows=tuple(
            (
                _label(row),
                site,
                *(mean_of(row[f"{name}/{site}"], QUANTITIES[name].factor) for name in BY_SITE),
            )
            for row in rows
            for site in SITES.values()
        ),
    )


def _column(name: str, short: str = "") -> Column:
    quantity = QUANTITIES[name]
    return Column(quantity.title, "number", quantity.digits, quantity.unit, short)


def _label(row: Row) -> str:
    return f"{row['label']} (control)" if row["is_control"] else str(row["label"])


def _with_interval(found: Row | None, name: str) -> tuple[float | None, str]:
    quantity = QUANTITIES[name]
    return mean_of(found, quantity.factor), interval_of(found, quantity.digits, quantity.factor)


def _unit(name: str) -> str:
    return QUANTITIES[name].title.partition(", ")[2] if name not in LOSSES else "nats a token"


DAMAGES = ("w8a8_kl", "w4_kl")
PREDICTORS = ("sqnr_db", "crest", "kurtosis", "weight_crest")
LABEL_LETTERS = 40
ROW_IN, AROUND_IN = 0.27, 0.9
MOST_TICKS = 4


def paint_damage(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint the divergence after each quantization, a line a condition; small points: seeds."""
    panels = figure.subplots(1, len(DAMAGES), sharey=True)
    places = range(len(rows), 0, -1)
    for axes, measure in zip(panels, DAMAGES, strict=True):
        quantity = QUANTITIES[measure]
        for place, row in zip(places, rows, strict=True):
            found = row[measure]
            if found is not None:
                style = look(0)._replace(color=INK, marker="D") if row["is_control"] else look(0)
                paint_over_seeds(axes, place, found, style, quantity.factor)
        base = next((row for row in rows if row["is_control"]), None)
        if base is not None and base[measure]:
            axes.axvline(
                quantity.factor * base[measure]["mean"], color=MUTED, linewidth=0.9, linestyle=":"
            )
        axes.set_xlabel(quantity.title)
        axes.set_xlim(left=0)
        axes.locator_params(axis="x", nbins=MOST_TICKS)
        bare(axes, grid="x")
    panels[0].set_yticks(list(places), [short(row["beside"], LABEL_LETTERS) for row in rows])


def paint_predictors(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint the divergence after W8A8 against four measures; small points: seeds, large: means."""
    handles: dict[str, Any] = {}
    for axes, measure in zip(figure.subplots(2, 2).flat, PREDICTORS, strict=True):
        for k, row in enumerate(rows):
            _scatter(axes, row, measure, k, handles)
        axes.set_xlabel(QUANTITIES[measure].title)
        axes.set_ylabel(QUANTITIES["w8a8_kl"].title)
    if handles:
        add_legend(figure, list(handles.values()))


def _scatter(axes: Axes, row: Row, measure: str, k: int, handles: dict[str, Any]) -> None:
    x, y = row[measure], row["w8a8_kl"]
    if x is None or y is None:
        return
    style = look(k)
    kinds = QUANTITIES[measure].factor, QUANTITIES["w8a8_kl"].factor
    axes.plot(
        [kinds[0] * value for value in x["values"]],
        [kinds[1] * value for value in y["values"]],
        style.marker,
        color=style.color,
        alpha=0.3,
        markersize=3,
    )
    (handles[row["beside"]],) = axes.plot(
        kinds[0] * x["mean"],
        kinds[1] * y["mean"],
        style.marker,
        color=style.color,
        label=short(row["beside"], LABEL_LETTERS),
    )


def paint_losses(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint the training loss over steps, the mean of the seeds."""
    axes = figure.subplots()
    handles = []
    for k, row in enumerate(rows):
        style = look(k)
        (handle,) = axes.plot(
            row["curve"]["step"],
            row["curve"]["train_loss"],
            color=style.color,
            linestyle=style.dashes,
            linewidth=1.2,
            label=short(row["beside"], LABEL_LETTERS),
        )
        handles.append(handle)
    axes.set_xlabel("step")
    axes.set_ylabel("training loss, nats a token")
    add_legend(figure, handles)
