"""The figures of a comparison: F1 of each tokenizer or against size, and how long tokens are."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.figures import add_legend, bare, look, short
from mlscale.core.report.numbers import tick

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Row = dict[str, Any]
LONGEST_SHOWN = 14
"""Letters; longer tokens are one point."""
OTHERS = "others"


def panels_of(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Return rows by model; tokenizers that were not trained here have a panel of their own."""
    panels: dict[str, list[Row]] = {}
    for row in rows:
        panels.setdefault(OTHERS if row["size"] is None else row["kind"], []).append(row)
    return panels


def paint_f1(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint F1 of each tokenizer on a line of its own, with its interval over words.

    Args:
        figure: Empty.
        rows: name, spaces, f1 and its interval.
    """
    axes = figure.subplots()
    kinds = list(dict.fromkeys(row["spaces"] for row in rows))
    for place, row in enumerate(rows):
        style = look(kinds.index(row["spaces"]))
        if row["f1_ci95"]:
            axes.hlines(place, *row["f1_ci95"], color=style.color, linewidth=1.4)
        axes.plot(row["f1"], place, style.marker, color=style.color)
    axes.set_yticks(range(len(rows)), [short(row["name"]) for row in rows])
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.xaxis.set_major_formatter(lambda value, _: tick(round(value, 6)))
    axes.set_xlabel("F1 of boundaries")
    bare(axes, grid="x")


def paint_f1_by_size(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint F1 against vocabulary size, a panel for each model, with intervals over words.

    Args:
        figure: Empty.
        rows: Of trained tokenizers: name, kind, spaces, size, f1 and its interval.
    """
    panels = panels_of(rows)
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    sizes = sorted({row["size"] for row in rows})
    handles: dict[str, Any] = {}
    for axes, (model, own) in zip(all_axes, panels.items(), strict=True):
        for k, spaces in enumerate(dict.fromkeys(row["spaces"] for row in rows)):
            line = sorted(
                (row for row in own if row["spaces"] == spaces), key=lambda row: row["size"]
            )
            if line:
                handles[spaces] = _line(axes, line, k, spaces)
        axes.set_title(model)
        axes.set_xscale("log", base=2)
        axes.set_xticks(sizes, [f"{size:,}" for size in sizes])
        axes.minorticks_off()
        axes.margins(x=0.12)
        axes.yaxis.set_major_formatter(lambda value, _: tick(round(value, 6)))
    all_axes[0].set_ylabel("F1 of boundaries")
    figure.supxlabel("pieces in the vocabulary", fontsize=9.5)
    add_legend(figure, list(handles.values()))


def _line(axes: Axes, rows: Sequence[Row], k: int, label: str) -> Any:
    style, sizes = look(k), [row["size"] for row in rows]
    for row in rows:
        if row["f1_ci95"]:
            axes.vlines(row["size"], *row["f1_ci95"], color=style.color, linewidth=1.2)
    (handle,) = axes.plot(
        sizes,
        [row["f1"] for row in rows],
        color=style.color,
        marker=style.marker,
        linestyle=style.dashes,
        label=label,
    )
    return handle


def paint_lengths(figure: Figure, rows: Sequence[Row]) -> None:
    """Paint what share of running tokens has each length, a panel for each model.

    Args:
        figure: Empty.
        rows: Of tokenizers: name, kind, spaces, size, and tokens by length in letters.
    """
    panels = panels_of(rows)
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    trained = list(dict.fromkeys(row["spaces"] for row in rows if row["size"] is not None))
    handles: dict[str, Any] = {}
    for axes, (model, own) in zip(all_axes, panels.items(), strict=True):
        for row in own:
            label = row["name"] if model == OTHERS else row["spaces"]
            k = len(trained) + own.index(row) if model == OTHERS else trained.index(label)
            handles[label] = _spread(axes, row["tokens"], k, short(label))
        axes.set_title(model)
        axes.set_xticks([1, 5, 10, LONGEST_SHOWN], ["1", "5", "10", f"{LONGEST_SHOWN}+"])
        axes.yaxis.set_major_formatter(lambda value, _: tick(round(value, 6)))
        axes.set_ylim(bottom=0)
    all_axes[0].set_ylabel("share of running tokens")
    figure.supxlabel("letters of a token", fontsize=9.5)
    add_legend(figure, list(handles.values()))


def _spread(axes: Axes, tokens: Sequence[int], k: int, label: str) -> Any:
    style, total = look(k), sum(tokens)
    shares = [count / total for count in tokens[1:LONGEST_SHOWN]]
    shares.append(1 - sum(shares))
    places = range(1, LONGEST_SHOWN + 1)
    mean = sum(length * count for length, count in enumerate(tokens)) / total
    axes.axvline(mean, color=style.color, linewidth=0.9, linestyle=":")
    (handle,) = axes.plot(
        places,
        shares,
        color=style.color,
        marker=style.marker,
        markersize=3.5,
        linestyle=style.dashes,
        label=label,
    )
    return handle
