"""The answers of `mlscale atari train`, `study` and `watch`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.report.answers import (
    Difference,
    describe_differences,
    describe_exclusions,
    get_metric_values,
    join_sentences,
)
from mlscale.core.report.numbers import format_count, format_headline
from mlscale.core.report.summary import Document
from mlscale.rl.atari.games import find_game
from mlscale.rl.dqn.answer import describe_final_return

if TYPE_CHECKING:
    from mlscale.rl.dqn.atari.study.results import GameReturnRow


def answer_train(document: Document) -> str:
    """Give the final training return next to the score of random play."""
    game = find_game(document["protocol"]["game"])
    values = get_metric_values(document)
    text = describe_final_return(values, game.display_name)
    if "final_return" not in values:
        return join_sentences(text)
    return join_sentences(text, f"The published score of random play is {game.random:,g}")


def answer_watch(document: Document) -> str:
    """Give the score of the recorded episode, and say if it ended early."""
    (episode,) = document["tables"]["episodes"]
    protocol = document["protocol"]
    game = find_game(protocol["game"]).display_name
    end = episode["end"]
    return join_sentences(
        f"In the video, {protocol['agent']} scores {format_headline(episode['score'])} in "
        f"{format_count(episode['frames'], 'frame')} of {game}",
        "" if end == "game over" else f"The episode ended before game over ({end})",
    )


def answer_study(document: Document) -> str:
    """Compare each agent with the reference agent, or else with random play."""
    tables = document["tables"]
    protocol = document["protocol"]
    rows: list[GameReturnRow] = tables["games"]
    if not rows:
        return "No episode ended or every run diverged, so there are no returns to compare."
    num_seeds = {(row["agent"], row["game"]): len(row["seeds"]) for row in rows}
    exclusions = describe_exclusions(
        _format_name(agent, game)
        for game in dict.fromkeys(row["game"] for row in rows)
        for agent in protocol["agents"]
        if num_seeds.get((agent, game), 0) < protocol["seeds"]
    )
    baseline = protocol.get("versus") or protocol["agents"][0]
    differences = [
        Difference.from_summary(_format_name(row["first"], row["game"]), row)
        for row in tables["differences"]
        if row["second"] == baseline
    ]
    if not differences:
        baseline = "the published score of random play"
        differences = [_subtract_random_score(row) for row in rows]
    metric = f"training return after {protocol['frames']:,} frames"
    return join_sentences(describe_differences(metric, baseline, differences) + exclusions)


def _format_name(agent: str, game: str) -> str:
    return f"{agent} on {find_game(game).display_name}"


def _subtract_random_score(row: GameReturnRow) -> Difference:
    random_score = find_game(row["game"]).random
    summary = row["final_return"]
    ci95 = [bound - random_score for bound in summary["ci95"] or ()]
    name = _format_name(row["agent"], row["game"])
    return Difference(name, summary["mean"] - random_score, ci95 or None, len(row["seeds"]))
