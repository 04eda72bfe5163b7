"""The result of scoring some agents, made one way: tables, headline, notes and the report.

Notes say what must be said beside scores: what was left out, what a number rests on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from mlscale.core import stats
from mlscale.core.results import Result
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.measures import atari5
from mlscale.rl.atari.measures.improvement import MAX_AGENTS_IN_PAIRS
from mlscale.rl.atari.measures.scoring import (
    ONE_TRAINING,
    AgentRuns,
    conventions,
    headline_metrics,
    score_agents,
)
from mlscale.rl.atari.report.labels import listed

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.atari.config import Conventions
    from mlscale.rl.atari.records import Reference

UNEQUAL_PROTOCOLS = (
    "published tables come from unequal protocols (starts, caps, training frames): "
    "`mlscale atari agents` says which"
)
MIN_SEEDS_FOR_COVERAGE = 10
"""With fewer seeds of a game, a note warns that bootstrap intervals are too narrow."""
VIDEO_PINBALL = (
    "Video Pinball's random score is 0 in these references, as published means need it; other "
    "tables have 16,256.9, so the HNS of freshly played scores of that game is too high"
)


def outcome(
    run: Run,
    agents: Sequence[AgentRuns],
    config: Conventions,
    reference: Reference,
    *,
    title: str,
    protocol: Mapping[str, Any] | None = None,
    played: Mapping[str, Mapping[str, Any]] | None = None,
    status: Status = "complete",
) -> Result:
    """Score agents and return the result, its report written.

    Args:
        run: Gets notes on what was left out, and the report.
        agents: The agents, names all different.
        config: Conventions of the scores.
        reference: Random, human and record scores.
        title: Title of the report.
        protocol: How the episodes were played, where they were played here.
        played: By ROM id, what to add to the game's row.
        status: "failed" when some of the work is missing.

    Raises:
        UserError: An agent has no scores, or none that can be measured against anything.
    """
    run.reporter.progress(0, None, "scoring")
    tables = score_agents(agents, config, reference)
    for agent in tables["agents"]:
        for row in agent["games"]:
            row |= (played or {}).get(row["game"], {})
    for note in notes_on(tables, reference):
        run.note(note)
    result = Result(
        study=run.study,
        metrics=headline_metrics(tables),
        protocol={**(protocol or {}), **conventions(config, reference)},
        tables=tables,
        notes=tuple(
            f"{agent['agent']}: {caveat}"
            for agent in tables["agents"]
            for caveat in agent["caveats"]
        ),
        status=status,
    )
    if config.report and run.path is not None:
        from mlscale.rl.atari.report.page import write_report

        write_report(run, result, title=title)
    return result


Agent: TypeAlias = "Mapping[str, Any]"


def notes_on(tables: Mapping[str, Any], reference: Reference) -> list[str]:
    """Return the notes on the tables of `scoring.score_agents`."""
    agents = tables["agents"]
    return [
        *_on_normalised_scores(agents),
        *_on_games(agents, reference),
        *_on_intervals(agents),
        *_on_unequal_games(agents),
        *_on_references(agents, reference),
        *_on_what_is_shown(tables),
        *_on_caveats(agents),
    ]


def _on_normalised_scores(agents: Sequence[Agent]) -> Iterator[str]:
    found = [
        (agent["agent"], row)
        for agent in agents
        if not str(agent["origin"]).startswith(("played", "published"))
        and (row := example_of_normalised(agent["games"]))
    ]
    if found:
        _, row = found[0]
        yield (
            f"scores of {listed([name for name, _ in found])} are far below random play, as in "
            f"{row['name']} ({row['score']:.4g}, random play {row['random']:,.0f}): if they are "
            "normalised already, give the game points instead"
        )


def example_of_normalised(rows: Sequence[Mapping[str, Any]]) -> Mapping[str, Any] | None:
    """Return a game whose score can hardly be game points, if many of an agent's are like it.

    Games tell where random play scores hundreds of points, and Skiing, where it scores -17,098:
    of the published agents one has one such game below half of random play. Ratios are below a
    twentieth of it in most games, percent below half of it in many. A score of 0 tells nothing:
    bad policies get it.

    Args:
        rows: An agent's games, with `score` and `random` in game points.
    """
    telling = [row for row in rows if row["score"] and _can_tell(row["random"])]
    ratios = [row for row in telling if abs(row["score"]) < abs(row["random"]) / 20]
    percent = [row for row in telling if abs(row["score"]) < abs(row["random"]) / 2]
    if len(ratios) > len(telling) / 4 or (len(telling) >= 8 and len(percent) > len(telling) / 5):
        return min(percent, key=lambda row: abs(row["score"] / row["random"]))
    return None


def _can_tell(random: float | None) -> bool:
    return random is not None and (random >= 100 or random <= -1000)


def _on_games(agents: Sequence[Agent], reference: Reference) -> Iterator[str]:
    skipped = sorted({game for agent in agents for game in agent["without_record"]})
    if skipped:
        names = ", ".join(find_game(game).display_name for game in skipped)
        yield f"no record in {reference.name} for {names}: left out of record metrics"


def _on_intervals(agents: Sequence[Agent]) -> Iterator[str]:
    single = [agent["agent"] for agent in agents if not agent["num_resamples"]]
    if single:
        yield (
            f"no intervals for {listed(single)}: they need at least "
            f"{stats.MIN_RUNS_FOR_INTERVAL} seeds of every game"
        )
    few_seeds = [
        agent["agent"]
        for agent in agents
        if any(
            stats.MIN_RUNS_FOR_INTERVAL <= row["seeds"] < MIN_SEEDS_FOR_COVERAGE
            for row in agent["games"]
        )
    ]
    if few_seeds:
        yield (
            f"fewer than {MIN_SEEDS_FOR_COVERAGE} seeds for {listed(few_seeds)}: 95% bootstrap "
            "intervals are too narrow (simulated coverage: 73-91% with 3 seeds, 80-93% with 5)"
        )
    fixed = [
        agent["agent"]
        for agent in agents
        if agent["num_resamples"] and str(agent["origin"]).endswith(ONE_TRAINING)
    ]
    if fixed:
        yield (
            f"intervals of {listed(fixed)} are over evaluations of one training run a game: "
            "others may differ by more"
        )
    reduced = [
        f"{agent['agent']} ({agent['num_resamples']})"
        for agent in agents
        if 0 < agent["num_resamples"] < agent["resamples_wanted"]
    ]
    if reduced:
        yield f"fewer bootstrap resamples than asked for, over so many runs: {listed(reduced)}"


def _on_unequal_games(agents: Sequence[Agent]) -> Iterator[str]:
    if len({len(agent["record_games"]) for agent in agents}) > 1:
        yield (
            "the agents have scores of different games, so their means are of unequal sets; "
            "--games common keeps those that all have"
        )


def _on_references(agents: Sequence[Agent], reference: Reference) -> Iterator[str]:
    if any(_has_video_pinball_zero(agent, reference) for agent in agents):
        yield VIDEO_PINBALL
    if any(atari5.PREDICTED in agent["aggregates"] for agent in agents):
        yield atari5.CAVEAT


def _on_what_is_shown(tables: Mapping[str, Any]) -> Iterator[str]:
    if against := tables.get("improvement_against"):
        yield (
            f"P(X > Y) compares each of {len(tables['agents'])} agents with "
            f"{listed(against, ' and ')} alone, the first and the best; up to "
            f"{MAX_AGENTS_IN_PAIRS} agents it compares all pairs"
        )
    if "learning_curves" in tables:
        yield (
            "several training steps were scored: the tables hold the last of each seed, the "
            "learning curves are in the report and --json"
        )


def _on_caveats(agents: Sequence[Agent]) -> Iterator[str]:
    caveats = [agent["agent"] for agent in agents if agent["caveats"]]
    if caveats:
        yield f"caveats on {listed(caveats)}: in the report and --json"


def _has_video_pinball_zero(agent: Agent, reference: Reference) -> bool:
    played = str(agent["origin"]).startswith("played")
    return (
        played and "video_pinball" in agent["hns_games"] and not reference.random["video_pinball"]
    )
