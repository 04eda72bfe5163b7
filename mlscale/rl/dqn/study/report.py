"""HTML report of `mlscale rl study`: learning curves, per-agent metrics and paired differences."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import (
    Column,
    ColumnKind,
    KeyValueList,
    MetricCard,
    Section,
    SortableTable,
)
from mlscale.core.report.figures import add_legend, build_figure_block
from mlscale.core.report.numbers import format_count, format_headline, format_interval
from mlscale.core.report.page import write_page
from mlscale.core.report.tables import (
    TERMINAL_SEEDS_FIELD,
    Field,
    build_table,
    make_estimate_fields,
)
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.core.statistics.signs import get_interval_sign
from mlscale.core.sweeps.report import CI_BAND_CAPTION, plot_mean_curve, use_compact_ticks
from mlscale.rl.dqn.study.results import AgentDifferenceRow, AgentMetricsRow, StudyMetricName

if TYPE_CHECKING:
    from matplotlib.figure import Figure


METRIC_TITLES: dict[StudyMetricName, str] = {
    "first_success_step": "steps to first success",
    "successes": "successes",
    "auc": "area under the curve",
    "final_return": "final return",
}
METRIC_FIELD: Field = (Column("metric", short="metric"), lambda row: METRIC_TITLES[row["metric"]])
ESTIMATE_KIND: ColumnKind = "mixed"
"""Estimates are shown with significant digits, because rewards have any scale."""
VERDICT_PHRASES = {
    1: "better in",
    -1: "worse in",
    0: "no significant difference in",
    None: "no interval for",
}
BIASED_PHRASE = "diverged seeds allow no conclusion on"


def write_report(run: Run, result: Result) -> None:
    """Plot the learning curves and write `report.html` to the run directory."""
    rows = result.tables["agents"]
    env = result.protocol["env"]
    differences = result.tables["differences"]
    caption = "Mean return of the last 20 training episodes, averaged over seeds."
    if any(row["curve"]["low"] for row in rows):
        caption += CI_BAND_CAPTION
    curves = build_figure_block(
        run,
        "learning_curves",
        lambda figure: plot_learning_curves(figure, rows, result.tables["grid"]),
        caption=caption,
        alt=f"Learning curves on {env}",
        height_in=3.6,
    )
    sections = [
        Section("Verdict", [KeyValueList(describe_differences(differences))]),
        Section("Learning curves", [curves]),
        Section("Agents", [build_agents_table(rows), build_differences_table(differences)]),
    ]
    write_page(run, result, f"Exploration on {env}", sections, cards=map(_make_return_card, rows))


def plot_learning_curves(
    figure: Figure, rows: Sequence[AgentMetricsRow], steps: Sequence[float]
) -> None:
    """Plot each agent's mean learning curve, with a confidence band if there is one."""
    axes = figure.add_subplot()
    lines = []
    for series, row in enumerate(rows):
        curve = row["curve"]
        band = list(zip(curve["low"] or (), curve["high"] or (), strict=True))
        lines.append(plot_mean_curve(axes, series, row["agent"], steps, curve["mean"], band=band))
    use_compact_ticks(axes.xaxis)
    axes.set(xlim=(0, steps[-1]), xlabel="environment steps", ylabel="episode return")
    add_legend(figure, lines)


def _make_return_card(row: AgentMetricsRow) -> MetricCard:
    return MetricCard(
        name=f"{row['agent']}: final return",
        value=format_headline(row["final_return"]["mean"]),
        interval=format_interval(row["final_return"]["ci95"], format_headline),
        n=format_count(len(row["seeds"]), "seed"),
    )


def describe_differences(rows: Sequence[AgentDifferenceRow]) -> dict[str, str]:
    """Describe in which metrics the second agent of each pair is better or worse than the first."""
    titles_by_pair: dict[tuple[str, str], dict[str, list[str]]] = {}
    for row in rows:
        sign = get_interval_sign(row["ci95"])
        if sign and row["metric"] != "first_success_step":  # the only one where lower is better
            sign = -sign
        titles = titles_by_pair.setdefault((row["first"], row["second"]), {})
        verdict = BIASED_PHRASE if row.get("is_biased") else VERDICT_PHRASES[sign]
        titles.setdefault(verdict, []).append(METRIC_TITLES[row["metric"]])
    return {
        f"{second} vs. {first}": "; ".join(
            f"{verdict} {', '.join(titles[verdict])}"
            for verdict in (*VERDICT_PHRASES.values(), BIASED_PHRASE)
            if verdict in titles
        )
        for (first, second), titles in titles_by_pair.items()
    }


def is_success_known(rows: Sequence[AgentMetricsRow]) -> bool:
    """Return whether the study could count successes."""
    return any(row["successes"] is not None for row in rows)


def build_agents_table(rows: Sequence[AgentMetricsRow]) -> SortableTable:
    """Build the table with one row per metric and agent."""
    remark = (
        "A seed that never succeeds counts as the full step budget."
        if is_success_known(rows)
        else "The number of successes is unknown."
    )
    metric_rows = [
        {**row, "metric": name, "summary": row[name]}
        for name in METRIC_TITLES
        for row in rows
        if row[name]
    ]
    fields: list[Field] = [
        METRIC_FIELD,
        (Column("agent", short="agent"), "agent"),
        TERMINAL_SEEDS_FIELD,
        *make_estimate_fields("mean", "summary", ESTIMATE_KIND),
        (
            Column("seeds without success", "number", 0),
            lambda row: row["never_succeeded"] if row["metric"] == "first_success_step" else None,
        ),
    ]
    return build_table(f"Means over seeds. {remark}", metric_rows, fields)


def build_differences_table(rows: Sequence[AgentDifferenceRow]) -> SortableTable:
    """Build the table of paired differences for every metric and pair of agents."""
    metric_rows = [
        {**row, "mean": row["difference"]}
        for name in METRIC_TITLES
        for row in rows
        if row["metric"] == name
    ]
    fields: list[Field] = [
        METRIC_FIELD,
        (Column("agent A", short="A"), "first"),
        (Column("agent B", short="B"), "second"),
        *make_estimate_fields("A - B", kind=ESTIMATE_KIND),
    ]
    return build_table("Agent A minus agent B, paired by seed.", metric_rows, fields)
