"""Terminal tables of `mlscale rl` and of films, drawn from the result document alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.cli.tables import PLAIN, plain_table, short_table
from mlscale.core.report.numbers import headline

if TYPE_CHECKING:
    from rich.console import Console

Document = dict[str, Any]


def draw_train(document: Document, console: Console) -> None:
    """Draw the numbers of a training run."""
    _draw_metrics(document, console)
    protocol = document["protocol"]
    console.print(f"a success: {protocol['success']}; returns {protocol['returns']}")


def draw_atari_train(document: Document, console: Console) -> None:
    """Draw the numbers of a training run on a game."""
    _draw_metrics(document, console)
    protocol = document["protocol"]
    console.print(
        f"{protocol['game']} under {protocol['conditions']}, {protocol['frames']:,} frames; "
        f"returns: {protocol['returns']}"
    )


def draw_atari_study(document: Document, console: Console) -> None:
    """Draw the returns on each game, then the differences between agents."""
    from mlscale.rl.dqn.atari.study.report import differences_table, games_table

    tables, protocol = document["tables"], document["protocol"]
    if not tables.get("games"):
        return
    console.print(short_table(games_table(tables["games"]), console))
    if tables["differences"]:
        console.print()
        console.print(short_table(differences_table(tables["differences"]), console))
    console.print(
        f"{protocol['frames']:,} frames under {protocol['conditions']}; "
        f"returns: {protocol['returns']}"
    )


def draw_eval(document: Document, console: Console) -> None:
    """Draw an evaluation."""
    _draw_metrics(document, console)
    protocol = document["protocol"]
    console.print(
        f"{protocol['agent']} on {protocol['env']} after {protocol['trained_steps']:,} steps; "
        f"a success: {protocol['success']}"
    )


def draw_explore(document: Document, console: Console) -> None:
    """Draw what each policy came to, seed by seed."""
    protocol = document["protocol"]
    table = plain_table("policy", "goals by seed", "first", "cells visited")
    for row in document["tables"]["policies"]:
        table.add_row(
            row["policy"], *(_listed(row[key]) for key in ("goals", "first_goal", "cells"))
        )
    console.print(table)
    console.print(
        f"{protocol['env']}, goals of {protocol['episodes']} episodes: {protocol['success']}; "
        "first: number of the episode, from 0"
    )


def draw_study(document: Document, console: Console) -> None:
    """Draw the measures of the agents, then the differences between agents."""
    from mlscale.rl.dqn.study.report import agents_table, differences_table

    tables, protocol = document["tables"], document["protocol"]
    if not tables.get("agents"):
        return
    console.print(short_table(agents_table(tables["agents"]), console))
    if tables["differences"]:
        console.print()
        console.print(short_table(differences_table(tables["differences"]), console))
    console.print(
        f"{protocol['env']}, {protocol['steps']:,} steps; a success: {protocol['success']}; "
        "a seed without one counts with the whole budget"
    )
    console.print(f"intervals: {protocol['interval']}")


def _listed(values: list[float | None]) -> str:
    return ", ".join("never" if value is None else f"{value:,}" for value in values)


def _draw_metrics(document: Document, console: Console) -> None:
    table = plain_table("", "value", "95 % interval", "unit", right=("value", "95 % interval"))
    for name, metric in document["metrics"].items():
        interval = " to ".join(map(_number, metric["ci95"] or ()))
        table.add_row(name.replace("_", " "), _number(metric["value"]), interval, metric["unit"])
    console.print(table)


def _number(value: float | None) -> str:
    return headline(value).translate(PLAIN)


def draw_watch(document: Document, console: Console) -> None:
    """Draw the episodes and what the film is like."""
    episodes = document["tables"].get("episodes")
    if not episodes:
        return
    table = plain_table(*episodes[0], right=[column for column in episodes[0] if column != "end"])
    for row in episodes:
        table.add_row(*(_cell(value) for value in row.values()))
    console.print(table)
    film = document["tables"]["film"]
    console.print(
        f"{document['artifacts'][0]}: {film['length_s']:.1f} s, "
        f"{film['pictures']:,} pictures at {film['pictures_per_s']:g} a second"
    )


def _cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:,}" if isinstance(value, int) else f"{value}"
