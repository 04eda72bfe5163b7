"""Terminal summaries of DQN training, evaluation and video recording."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from mlscale.core.report.numbers import format_count
from mlscale.core.report.summary import (
    Document,
    SummaryBlock,
    metrics_table,
    plain_table,
    summarize_tables,
)

METRIC_LABELS = {"first_success_step": "steps to first success", "std_return": "return std"}


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the episode metrics of an `rl train` run."""
    yield metrics_table(document["metrics"], show_intervals=True, labels=METRIC_LABELS)
    protocol = document["protocol"]
    yield f"success criterion: {protocol['success']}"
    yield f"returns: {protocol['returns']}"


def summarize_atari_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the episode metrics of an `atari train` run."""
    yield metrics_table(document["metrics"], show_intervals=True, labels=METRIC_LABELS)
    protocol = document["protocol"]
    yield f"{protocol['game']}, {protocol['conditions']} protocol, {protocol['frames']:,} frames"
    yield f"returns: {protocol['returns']}"


def summarize_atari_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the returns on each game, then the differences between agents."""
    from mlscale.rl.dqn.atari.study.report import build_differences_table, build_games_table

    tables = document["tables"]
    protocol = document["protocol"]
    if not tables.get("games"):
        return
    differences = build_differences_table(tables["differences"])
    yield from summarize_tables(build_games_table(tables["games"]), differences)
    yield f"{protocol['conditions']} protocol, {protocol['frames']:,} frames per run"
    yield f"returns: {protocol['returns']}"


def summarize_eval(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the metrics of an `rl eval` run."""
    yield metrics_table(document["metrics"], show_intervals=True, labels=METRIC_LABELS)
    protocol = document["protocol"]
    yield f"{protocol['agent']} on {protocol['env']} after {protocol['trained_steps']:,} steps"
    yield f"success criterion: {protocol['success']}"


def summarize_explore(document: Document) -> Iterator[SummaryBlock]:
    """Summarize each exploration policy's goals and state coverage, per seed."""
    protocol = document["protocol"]
    coverage = f"{protocol.get('coverage', 'cells')} visited"
    table = plain_table("policy", "goals per seed", "first goal", coverage)
    for row in document["tables"]["policies"]:
        is_known = None not in row["goals"]
        table.add_row(
            row["policy"],
            _format_per_seed(row["goals"], "-") if is_known else "unknown",
            _format_per_seed(row["first_goal"], "never") if is_known else "unknown",
            _format_per_seed(row["cells"], "-"),
        )
    yield table
    yield f"{protocol['env']}, {format_count(protocol['episodes'], 'episode')} per seed"
    yield f"success criterion: {protocol['success']}; first goal: zero-based episode index"


def summarize_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize each agent's metrics, then the paired differences between agents."""
    from mlscale.rl.dqn.study.report import (
        build_agents_table,
        build_differences_table,
        describe_differences,
        is_success_known,
    )

    tables = document["tables"]
    protocol = document["protocol"]
    if not tables.get("agents"):
        return
    differences = build_differences_table(tables["differences"])
    yield from summarize_tables(build_agents_table(tables["agents"]), differences)
    if differences.rows:
        yield ""
        for pair, verdict in describe_differences(tables["differences"]).items():
            yield f"{pair}: {verdict}"
        yield ""
    yield f"{protocol['env']}, {protocol['steps']:,} steps; success: {protocol['success']}"
    if is_success_known(tables["agents"]):
        yield "a seed that never succeeds counts as the full step budget"
    yield f"intervals: {protocol['confidence_interval']}"


def _format_per_seed(values: list[float | None], missing: str) -> str:
    return ", ".join(missing if value is None else f"{value:,}" for value in values)


def summarize_watch(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the recorded episodes and the video's length and frame rate."""
    episodes = document["tables"].get("episodes")
    if not episodes:
        return
    numeric = [column for column in episodes[0] if column != "end"]
    rows = [[_format_cell(value) for value in row.values()] for row in episodes]
    yield plain_table(*episodes[0], right=numeric, rows=rows)
    video = document["tables"]["video"]
    yield (
        f"{document['artifacts'][0]}: {video['length_s']:.1f} s, "
        f"{video['num_frames']:,} frames at {video['fps']:g} fps"
    )


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else str(value)
