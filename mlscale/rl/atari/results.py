"""Build the result (tables, metrics, notes and report) of `atari score`, `compare` and `eval`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from mlscale.core.runs.reporter import DetailNote, WarningNote
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.statistics import bootstrap as stats
from mlscale.rl.atari.config import ScoringOptions
from mlscale.rl.atari.episode_notes import build_episode_notes, get_variant
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics import atari5
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.improvement import MAX_AGENTS_FOR_ALL_PAIRS
from mlscale.rl.atari.metrics.origins import EVALUATED_ORIGIN_PREFIX, FIXED_WEIGHTS_ORIGIN_SUFFIX
from mlscale.rl.atari.metrics.published_baselines import PublishedBaselines
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scoring import (
    collect_aggregate_metrics,
    describe_scoring_options,
    score_agents,
)
from mlscale.rl.atari.records import ReferenceScores
from mlscale.rl.atari.report.labels import format_label_list

PROTOCOL_MISMATCH_NOTE = (
    "published scores use different evaluation protocols (start conditions, frame caps) and "
    "training budgets; see `mlscale atari agents`"
)
MIN_SEEDS_FOR_COVERAGE = 10
"""Below this many seeds per game, a note warns that percentile intervals are too narrow."""
VIDEO_PINBALL_NOTE = (
    "Video Pinball's random score is set to 0 to match published means; other tables use "
    "16,256.9, which gives a lower HNS below the human score and a higher one above it"
)


def build_scoring_result(
    run: Run,
    agents: Sequence[AgentRuns],
    config: ScoringOptions,
    reference: ReferenceScores,
    *,
    title: str,
    protocol: Mapping[str, Any] | None = None,
    baselines: PublishedBaselines | None = None,
    status: RunStatus = "complete",
) -> Result:
    """Score the agents, write the HTML report and return the result.

    Args:
        run: Receives the notes and the report files.
        agents: Raw scores of each agent. Names must be unique.
        config: Scoring options.
        reference: Random, human and world record scores.
        title: Report title.
        protocol: Evaluation protocol, if the episodes were run by this command.
        baselines: Published agents to compare the single agent with in the report.
        status: "failed" if some jobs did not complete.

    Raises:
        UserError: An agent has no scores.
    """
    run.reporter.progress(0, None, "scoring")
    tables = score_agents(agents, config, reference)
    protocol = dict(protocol or {})
    if environments := [
        f"{runs.agent}: {runs.environment}" if len(agents) > 1 else runs.environment
        for runs in agents
        if runs.environment
    ]:
        protocol["environments"] = environments
    for note in build_score_notes(tables, reference, config.interval_method):
        run.note(note)
    result = Result(
        study=run.study,
        metrics=collect_aggregate_metrics(tables),
        protocol={**protocol, **describe_scoring_options(config, reference)},
        tables=tables,
        notes=tuple(
            f"{agent['agent']}: {caveat}"
            for agent in tables["agents"]
            for caveat in agent["caveats"]
        ),
        status=status,
    )
    if config.report and run.path is not None:
        from mlscale.rl.atari.report.html_report import write_scoring_report

        write_scoring_report(run, result, title=title, baselines=baselines)
    return result


def build_score_notes(
    tables: Mapping[str, Any], reference: ReferenceScores, method: stats.IntervalMethod = "t"
) -> list[str]:
    """Build the warnings and caveats that accompany the tables of `scoring.score_agents`."""
    agents = tables["agents"]
    return [
        *_note_missing_games(agents),
        *_note_episodes(agents),
        *_note_lower_bounds(agents),
        *_note_missing_records(agents, reference),
        *_note_confidence_intervals(agents, method),
        *_note_different_games(agents),
        *_note_reference_caveats(agents, reference),
        *_note_table_scope(tables),
        *_note_agent_caveats(agents),
    ]


def _note_missing_games(agents: Sequence[AgentScoreRow]) -> Iterator[str]:
    for agent in agents:
        if games := agent.get("missing_games"):
            yield WarningNote(
                f"{agent['agent']} has no scores for {', '.join(games)}, so its aggregates do not "
                "cover --games, and a gate on them fails"
            )


def _note_episodes(agents: Sequence[AgentScoreRow]) -> Iterator[str]:
    for agent in agents:
        prefix = f"{agent['agent']}: " if len(agents) > 1 else ""
        for note in build_episode_notes(agent["games"]):
            yield (
                WarningNote(prefix + note.text) if isinstance(note, WarningNote) else prefix + note
            )


def _note_lower_bounds(agents: Sequence[AgentScoreRow]) -> Iterator[str]:
    for agent in agents:
        bounds = agent.get("lower_bound_games", ())
        # Rows that count their episodes have a note with these counts.
        if games := [r["name"] for r in agent["games"] if r["game"] in bounds and "ends" not in r]:
            yield (
                f"the scores of {agent['agent']} on {format_label_list(games)} are lower bounds, "
                "because --stop-at-record ended some episodes"
            )


def _note_missing_records(
    agents: Sequence[AgentScoreRow], reference: ReferenceScores
) -> Iterator[str]:
    rows = [row for agent in agents for row in agent["games"] if not get_variant(row)]
    skipped = sorted({row["game"] for row in rows if row["hwrns"] is None})
    if skipped:
        names = ", ".join(find_game(game).display_name for game in skipped)
        yield f"no record in {reference.name} for {names}: excluded from world record metrics"


def _note_confidence_intervals(
    agents: Sequence[AgentScoreRow], method: stats.IntervalMethod
) -> Iterator[str]:
    without_intervals = [agent["agent"] for agent in agents if not agent["num_resamples"]]
    if without_intervals:
        yield DetailNote(
            f"no confidence intervals for {format_label_list(without_intervals)}: at least "
            f"{stats.MIN_RUNS_FOR_INTERVAL} seeds per game are required"
        )
    few_seeds = [
        agent["agent"]
        for agent in agents
        if any(
            stats.MIN_RUNS_FOR_INTERVAL <= row["seeds"] < MIN_SEEDS_FOR_COVERAGE
            for row in agent["games"]
        )
    ]
    if few_seeds and method == "percentile":
        yield (
            f"fewer than {MIN_SEEDS_FOR_COVERAGE} seeds for {format_label_list(few_seeds)}: "
            "percentile intervals are too narrow; --interval-method t corrects this"
        )
    fixed_weights = [
        agent["agent"]
        for agent in agents
        if agent["num_resamples"] and str(agent["origin"]).endswith(FIXED_WEIGHTS_ORIGIN_SUFFIX)
    ]
    if fixed_weights:
        yield (
            f"confidence intervals of {format_label_list(fixed_weights)} cover evaluation seeds of "
            "one "
            "training run per game; variation between training runs may be larger"
        )
    reduced = [
        f"{agent['agent']} ({agent['num_resamples']})"
        for agent in agents
        if 0 < agent["num_resamples"] < agent["resamples_wanted"]
    ]
    if reduced:
        yield (
            "bootstrap resamples reduced because of the large number of runs: "
            f"{format_label_list(reduced)}"
        )


def _note_different_games(agents: Sequence[AgentScoreRow]) -> Iterator[str]:
    if len({tuple(sorted(agent["record_games"])) for agent in agents} - {()}) > 1:
        yield (
            "the agents cover different games, so their aggregates are not directly comparable; "
            "use --games common to score only the shared games"
        )


def _note_reference_caveats(
    agents: Sequence[AgentScoreRow], reference: ReferenceScores
) -> Iterator[str]:
    if any(_has_video_pinball_zero(agent, reference) for agent in agents):
        yield VIDEO_PINBALL_NOTE
    if any(atari5.PREDICTED_MEDIAN_KEY in agent["aggregates"] for agent in agents):
        yield atari5.ATARI5_PREDICTION_NOTE


def _note_table_scope(tables: Mapping[str, Any]) -> Iterator[str]:
    if against := tables.get("improvement_against"):
        yield (
            f"P(X > Y) compares each of the {len(tables['agents'])} agents only with "
            f"{format_label_list(against, ' and ')} (the first and the best); all pairs are "
            "compared for up "
            f"to {MAX_AGENTS_FOR_ALL_PAIRS} agents"
        )
    if tables.get("learning_curves", {}).get("unit") == "frames":
        yield (
            "the input has several training steps: tables use each seed's score at its last step; "
            "see the report or --json for learning curves"
        )


def _note_agent_caveats(agents: Sequence[AgentScoreRow]) -> Iterator[str]:
    caveats = [agent["agent"] for agent in agents if agent["caveats"]]
    if caveats:
        yield f"caveats apply to {format_label_list(caveats)}; see the report or --json"


def _has_video_pinball_zero(agent: AgentScoreRow, reference: ReferenceScores) -> bool:
    played = str(agent["origin"]).startswith(EVALUATED_ORIGIN_PREFIX)
    return (
        played and "video_pinball" in agent["hns_games"] and not reference.random["video_pinball"]
    )
