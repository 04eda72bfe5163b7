"""Terminal summaries of DQN training, evaluation and video recording."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.summary import (
    Document,
    SummaryBlock,
    metrics_table,
    plain_table,
    short_table,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


def summarize_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the numbers of a training run."""
    yield metrics_table(document["metrics"], show_intervals=True)
    protocol = document["protocol"]
    yield f"a success: {protocol['success']}; returns {protocol['returns']}"


def summarize_atari_train(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the numbers of a training run on a game."""
    yield metrics_table(document["metrics"], show_intervals=True)
    protocol = document["protocol"]
    yield (
        f"{protocol['game']} under {protocol['conditions']}, {protocol['frames']:,} frames; "
        f"returns: {protocol['returns']}"
    )


def summarize_atari_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the returns on each game, then the differences between agents."""
    from mlscale.rl.dqn.atari.study.report import differences_table, games_table

    tables, protocol = document["tables"], document["protocol"]
    if not tables.get("games"):
        return
    yield short_table(games_table(tables["games"]))
    if tables["differences"]:
        yield ""
        yield short_table(differences_table(tables["differences"]))
    yield (
        f"{protocol['frames']:,} frames under {protocol['conditions']}; "
        f"returns: {protocol['returns']}"
    )


def summarize_eval(document: Document) -> Iterator[SummaryBlock]:
    """Summarize an evaluation."""
    yield metrics_table(document["metrics"], show_intervals=True)
    protocol = document["protocol"]
    yield (
        f"{protocol['agent']} on {protocol['env']} after {protocol['trained_steps']:,} steps; "
        f"a success: {protocol['success']}"
    )


def summarize_explore(document: Document) -> Iterator[SummaryBlock]:
    """Summarize what each policy came to, seed by seed."""
    protocol = document["protocol"]
    table = plain_table("policy", "goals by seed", "first", "cells visited")
    for row in document["tables"]["policies"]:
        table.add_row(
            row["policy"], *(_listed(row[key]) for key in ("goals", "first_goal", "cells"))
        )
    yield table
    yield (
        f"{protocol['env']}, goals of {protocol['episodes']} episodes: {protocol['success']}; "
        "first: number of the episode, from 0"
    )


def summarize_study(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the measures of the agents, then the differences between agents."""
    from mlscale.rl.dqn.study.report import agents_table, differences_table

    tables, protocol = document["tables"], document["protocol"]
    if not tables.get("agents"):
        return
    yield short_table(agents_table(tables["agents"]))
    if tables["differences"]:
        yield ""
        yield short_table(differences_table(tables["differences"]))
    yield (
        f"{protocol['env']}, {protocol['steps']:,} steps; a success: {protocol['success']}; "
        "a seed without one counts with the whole budget"
    )
    yield f"intervals: {protocol['interval']}"


def _listed(values: list[float | None]) -> str:
    return ", ".join("never" if value is None else f"{value:,}" for value in values)


def summarize_watch(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the episodes and what the film is like."""
    episodes = document["tables"].get("episodes")
    if not episodes:
        return
    table = plain_table(*episodes[0], right=[column for column in episodes[0] if column != "end"])
    for row in episodes:
        table.add_row(*(_cell(value) for value in row.values()))
    yield table
    film = document["tables"]["film"]
    yield (
        f"{document['artifacts'][0]}: {film['length_s']:.1f} s, "
        f"{film['pictures']:,} pictures at {film['pictures_per_s']:g} a second"
    )


def _cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else f"{value}"
