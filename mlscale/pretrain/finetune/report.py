"""The report of a fine-tuning: scores beside baselines, by class, and confusion matrices."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column, Facts, Section, SortableTable
from mlscale.core.report.heat_map import HeatCell, HeatMap
from mlscale.core.report.numbers import fixed, interval_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Result
    from mlscale.core.runs import Run

Row = dict[str, Any]
DIGITS = 3


def write_report(run: Run, result: Result) -> None:
    """Write `report.html` into the run's directory."""
    from mlscale.core.report.build import report_on, write_page  # a terminal needs tables alone

    tables = result.tables
    found: list[SortableTable | Facts] = [scores_table(tables, result.protocol["headline"])]
    if tables["differences"]:
        found = [Facts({"found": tables["verdict"]}), *found, floors_table(tables["differences"])]
    sections = [Section("Scores", tuple(found))]
    if tables["classes"]:
        sections.append(Section("By class", (classes_table(tables["classes"]),)))
    if tables["confusion"]:
        maps = tuple(
            _confusion(model, tables["confusion"]["labels"], counts)
            for model, counts in tables["confusion"]["counts"].items()
        )
        sections.append(Section("Confusion matrix", maps))
    title = f"Fine-tuned for {result.protocol['task']}"
    write_page(run, report_on(run, result, title=title, sections=tuple(sections)))


def scores_table(tables: Mapping[str, Any], headline: str) -> SortableTable:
    """Return all scores of all models, the headline with its interval."""
    rows = [row for row in tables["models"] if row["scores"]]
    names = [name for name in rows[0]["scores"] if name != headline] if rows else []
    return SortableTable(
        caption=f"Means over seeds, measured on {tables['measured_texts']:,} texts.",
        columns=(
            Column("model", short="model"),
            Column("seeds", "number", 0),
            _score(headline),
            Column("95 %", short="95 %"),
            *map(_score, names),
        ),
        rows=tuple(
            (
                row["model"],
                len(row["seeds"]),
                row["scores"][headline]["mean"],
                interval_of(row["scores"][headline], DIGITS),
                *(row["scores"][name]["mean"] for name in names),
            )
            for row in rows
        ),
    )


def _score(name: str) -> Column:
    title = name.replace("_", " ")
    return Column(title, "number", DIGITS, short=title)


def floors_table(rows: Sequence[Row]) -> SortableTable:
    """Return how much better the trained model is than each baseline."""
    has_p = all(row.get("p_texts") is not None for row in rows)  # not of earlier versions
    return SortableTable(
        caption="How much better the trained model is, over seeds"
        + (" and texts; p: permutation test." if has_p else "."),
        columns=(
            Column("baseline", short="better than"),
            Column("better by", "number", DIGITS, short="by"),
            Column("95 %", short="95 %"),
            Column("p", "magnitude", 2, help="over texts", short="p" if has_p else ""),
        ),
        rows=tuple(
            (row["floor"], row["mean"], interval_of(row, DIGITS), row.get("p_texts"))
            for row in rows
        ),
    )


def classes_table(rows: Sequence[Row]) -> SortableTable:
    """Return precision, recall and F1 of each class."""
    measures = {"precision": "precision", "recall": "recall", "f1": "F1"}
    return SortableTable(
        caption="Means over seeds; support is how often a class is there.",
        columns=(
            Column("class", short="class"),
            Column("model"),
            *(Column(title, "number", DIGITS, short=title) for title in measures.values()),
            Column("support", "number", 0, short="support"),
        ),
        rows=tuple(
            (row["label"] or "span", row["model"], *(row[one] for one in measures), row["support"])
            for row in rows
        ),
    )


def _confusion(model: str, labels: list[str], counts: list[list[float]]) -> HeatMap:
    """Return a matrix, a class a row, colored by the share of the class."""

    def cell(true: int, predicted: int) -> HeatCell:
        count, whole = counts[true][predicted], sum(counts[true])
        share = count / whole if whole else None
        text = fixed(count, 0 if count == round(count) else 1)
        percent = "" if share is None else f"\n{100 * share:.0f} % of {labels[true]}"
        return HeatCell(
            text, share, f"{labels[true]} taken for {labels[predicted]}: {text}{percent}"
        )

    places = range(len(labels))
    return HeatMap(
        caption=f"{model}: texts of each class (a row) by the class that was predicted, means over "
        "seeds.",
        corner="class",
        columns=tuple(labels),
        rows=tuple((labels[one], tuple(cell(one, other) for other in places)) for one in places),
        scale=((0.0, "0 %"), (0.5, "50 %"), (1.0, "100 %")),
        scale_title="share of the class",
    )
