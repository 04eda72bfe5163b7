"""HTML report of a quality-diversity run: the archive heatmap and the progress curves."""

from __future__ import annotations

from functools import partial

from mlscale.core.report.blocks import CodeSnippet, MetricCard, Section
from mlscale.core.report.curves import build_curves_block, extract_curves
from mlscale.core.report.figures import render_figure
from mlscale.core.report.numbers import (
    format_count,
    format_headline,
    format_interval,
    format_magnitude,
    format_percent,
)
from mlscale.core.report.page import write_page
from mlscale.core.report.panels import Panel
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.qd.answer import answer_run
from mlscale.rl.qd.figures import plot_heatmap
from mlscale.rl.qd.page.pack import build_heatmap_widget
from mlscale.rl.qd.results import build_search_result, generate_notes
from mlscale.rl.qd.search_arguments import flags_to_keywords
from mlscale.rl.qd.search_state import HISTORY_KEYS, SearchState

CURVE_PANELS = (
    Panel("QD-score", {"qd_score": "QD-score"}),
    Panel("Coverage (fraction of cells filled)", {"coverage": "coverage"}),
)
PYRIBS_SNIPPET = """import pandas
from ribs.archives import ArchiveDataFrame

solutions = ArchiveDataFrame(pandas.read_csv("archive.csv"))
genomes, fitness = solutions.get_field("solution"), solutions.get_field("objective")
archive.add(genomes, fitness, solutions.get_field("measures"))  # any pyribs archive"""


def write_report(run: Run, result: Result, state: SearchState) -> None:
    """Write `report.html` into the run's directory, and its figures into `figures/`."""
    paint = partial(plot_heatmap, archive=state.archive, problem=state.problem)
    render_figure(run, "archive_heatmap", paint, height_in=4.4, width_in=5.6)
    _write_search_page(run, result, state)


def render_search_report(state: SearchState) -> str:
    """Render the report of a search that has no run directory."""
    run = Run("qd.run", state.config)
    run.format_answer = answer_run
    run.notes = [flags_to_keywords(note) for note in generate_notes(state)]
    run.records = state.history.to_records()
    if run.records and run.records[-1]["step"] < state.step:
        run.records.append(state.get_metrics())
    return _write_search_page(run, build_search_result(state, run.study), state)


def _write_search_page(run: Run, result: Result, state: SearchState) -> str:
    archive = state.archive
    task = state.problem
    records = [{name: record[name] for name in HISTORY_KEYS} for record in run.records]
    panels: tuple[Panel, ...] = CURVE_PANELS
    if "qd_score" in result.protocol:
        panels = (
            Panel("QD-score in the search's evaluations", {"qd_score": "QD-score"}),
            *panels[1:],
        )
    curves = extract_curves(records, "step", panels=panels)
    figure = build_curves_block(run, curves, "evaluations", panels=panels)
    snippet = CodeSnippet(caption="Load archive.csv into pyribs", text=PYRIBS_SNIPPET)
    sections = [
        Section("Archive heatmap", [build_heatmap_widget(archive, task), figure]),
        Section("Export", [snippet]),
    ]
    metrics = result.metrics
    num_cells = archive.cells.num_cells
    cards = [
        MetricCard(
            name="elites", value=f"{len(archive.filled_F):,}", n=format_count(num_cells, "cell")
        ),
        MetricCard(name="coverage", value=format_percent(metrics["coverage"].value)),
    ]
    if score := metrics.get("qd_score"):
        definition = f"sum of {score.unit} over all cells"
        cards.append(MetricCard(name="QD-score", value=format_headline(score.value), n=definition))
    best = MetricCard(name="max fitness", value=format_magnitude(metrics["max_fitness"].value))
    if held_out := metrics.get("held_out_fitness"):
        best = MetricCard(
            name="held-out fitness",
            value=format_magnitude(held_out.value),
            interval=format_interval(held_out.ci95, format_magnitude),
            n=held_out.unit,
        )
    cards.append(best)
    title = f"Quality-diversity search: {task.name}"
    return write_page(run, result, title, sections, cards=cards, protocol_title="Setup")
