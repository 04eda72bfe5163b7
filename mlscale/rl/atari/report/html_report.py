"""Write the Atari scoring report: `report.html`, figures and exported tables."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from mlscale.core.report.blocks import FigureBlock, KeyValueList, MetricCard, ReportBlock, Section
from mlscale.core.report.exports import to_csv, to_latex, to_markdown
from mlscale.core.report.figures import build_figure_block
from mlscale.core.report.numbers import format_count, format_fixed, format_interval, format_percent
from mlscale.core.report.page import write_page
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari.metrics.published_baselines import PublishedBaselines
from mlscale.rl.atari.metrics.rows import AgentScoreRow
from mlscale.rl.atari.metrics.scales import SABER_SCALE, SCORE_SCALES, ScoreScale, get_metric_scales
from mlscale.rl.atari.report import figure_games, figures_overall
from mlscale.rl.atari.report.curves import build_learning_curve_figures
from mlscale.rl.atari.report.export_tables import (
    build_aggregates_csv_table,
    build_games_csv_table,
    build_publication_table,
)
from mlscale.rl.atari.report.labels import (
    INTERVAL_METHOD_LABELS,
    describe_protocols,
    describe_scored_data,
    get_extra_legend_height,
    shorten_agent_labels,
)
from mlscale.rl.atari.report.published_comparison import build_published_section
from mlscale.rl.atari.report.tables import (
    MIN_FRAMES_FOR_EFFICIENCY,
    build_agents_table,
    build_aggregates_table,
    build_comparison_table,
    build_games_table,
    build_improvement_table,
    count_aggregate_games,
    format_aggregate_title,
    format_marked_name,
    has_one_game,
    is_count_aggregate,
)

SUMMARY_CARD_AGGREGATES = {
    "hwr": ("hwrns_mean", "hwrns_median", "hwrns_iqm", "records_broken", "hwrns_gap"),
    "hns": ("hns_mean", "hns_median", "hns_iqm", "hns_gap"),
    "saber": ("saber_mean", "saber_median", "saber_iqm", "records_broken"),
    "all": ("hwrns_mean", "hwrns_median", "saber_mean", "records_broken", "hns_mean", "hns_median"),
}
"""Aggregates shown as summary cards for each `--metric`. With several agents, only the first."""
CARD_UNIT_LABELS = {
    "hns": "100% is the average human",
    "chns": "100% is the average human",
    "hwrns": "100% is the world record",
    "saber": "100% is the world record, capped at 200%",
}
METRIC_DEFINITIONS = (
    "HWRNS is the human world record normalized score: 0% is a random policy and 100% is the "
    "record. SABER caps it at 200%. HNS is the human-normalized score, for which 100% is the "
    "average human, and CHNS caps it at 100%. IQM is the interquartile mean, the mean of the "
    "middle 50% of all runs. Higher is better, except for the optimality gap: the mean shortfall "
    "from 100%."
)
PROTOCOL_VALUE_LABELS = {
    **INTERVAL_METHOD_LABELS,
    "upper": "capped at 200%",
    "both": "clipped to [0%, 200%]",
    "count": "tying a record counts as breaking it",
    "strict": "only a higher score breaks a record",
}
MAX_SUMMARY_CARDS = 8
PROTOCOL_KEY_LABELS = {
    "name": "protocol",
    "sticky_prob": "sticky action probability",
    "full_actions": "full action set",
    "max_frames": "maximum frames per episode",
    "stuck_frames": "maximum frames without a reward",
    "stop_at_record": "episodes stop at this multiple of the record",
    "noop_max": "maximum no-op starts",
    "reported_episodes": "episodes specified by the protocol",
    "fire": "automatic FIRE",
    "env": "environment function",
    "environments": "environment",
    "choice": "action selection",
    "described": "published protocol",
    "records": "world record list",
    "references": "reference scores",
    "saber_clip": "SABER",
    "ties": "ties",
    "interval_method": "confidence intervals",
}


def write_scoring_report(
    run: Run, result: Result, *, title: str, baselines: PublishedBaselines | None = None
) -> None:
    """Write the figures, `report.html` and exported tables for a result of `score_agents`.

    With `baselines`, the report starts by comparing its single agent with those published agents.
    Does nothing if the run has no directory.
    """
    if run.path is None or not result.tables.get("agents"):
        return
    metric = str(getattr(run.config, "metric", "hwr"))
    scales = get_metric_scales(metric)
    tables = shorten_agent_labels(result.tables)
    agents = tables["agents"]

    # Building the sections also saves their figures.
    aggregate_figures = list(_build_aggregate_figures(run, agents, scales))
    aggregates = [build_agents_table(agents, scales[0])]
    if not has_one_game(agents):
        if len(agents) > 1:
            by_choice = sorted(SCORE_SCALES.values(), key=lambda scale: scale not in scales)
            aggregates += [build_comparison_table(agents, scale) for scale in by_choice]
        aggregates.append(build_aggregates_table(agents))
    game_figures = [_build_game_figure(run, agents, scale) for scale in scales]
    sections = [
        Section("Agents and aggregates", [*aggregate_figures, *aggregates]),
        Section("Per-game scores", [*game_figures, build_games_table(agents, scales[0])], "games"),
    ]
    if not aggregate_figures:
        sections.reverse()  # lead with a figure
    if baselines is not None:
        protocol = result.protocol.get("described", result.protocol["name"])
        sections.insert(0, build_published_section(run, agents[0], protocol, baselines, scales[0]))
    sections.append(_build_cross_game_section(run, tables, scales))
    if curves := tables.get("learning_curves"):
        curve_figures = list(build_learning_curve_figures(run, curves, agents))
        sections.append(Section("Learning curves", curve_figures))
    sections.append(
        Section("Protocol and scoring", [_build_protocol_facts(result, agents, scales)])
    )
    cards = _build_cards(agents, SUMMARY_CARD_AGGREGATES[metric])
    write_page(
        run,
        result,
        title,
        sections,
        cards=cards,
        definitions=METRIC_DEFINITIONS,
        protocol_title=None,
    )

    # CSV exports keep the agents' full names.
    named = result.tables["agents"]
    run.write("games.csv", to_csv(build_games_csv_table(named)))
    run.write("aggregates.csv", to_csv(build_aggregates_csv_table(named)))
    printed = build_publication_table(agents, scales[0])
    run.write("games.md", to_markdown(printed))
    run.write("games.tex", to_latex(printed))


def _build_cards(agents: Sequence[AgentScoreRow], wanted: Sequence[str]) -> tuple[MetricCard, ...]:
    """Build summary cards: all `wanted` aggregates for one agent, or the first one per agent."""
    if has_one_game(agents):
        wanted = [name for name in wanted if name.endswith("_mean") or is_count_aggregate(name)]
    if len(agents) == 1:
        named = [(format_aggregate_title(name), agents[0], name) for name in wanted]
    else:
        name = wanted[0]
        named = [
            (f"{format_marked_name(agent)}: {format_aggregate_title(name)}", agent, name)
            for agent in agents
        ]
    cards = [
        _build_card(title, agent, name)
        for title, agent, name in named
        if name in agent["aggregates"]
    ]
    num_more = len(cards) - MAX_SUMMARY_CARDS
    if num_more <= 0:
        return tuple(cards)
    more = MetricCard(name="more agents", value=str(num_more), unit="in the table below")
    return (*cards[:MAX_SUMMARY_CARDS], more)


def _build_card(title: str, agent: AgentScoreRow, name: str) -> MetricCard:
    def show(value: float | None) -> str:
        return format_fixed(value, 0) if is_count_aggregate(name) else format_percent(value)

    aggregate = agent["aggregates"][name]
    num_games = count_aggregate_games(agent, name)
    is_gap = name.endswith("_gap")
    unit = "" if is_count_aggregate(name) else CARD_UNIT_LABELS[name.split("_")[0]]
    return MetricCard(
        name=title,
        value=show(aggregate["value"]),
        interval=format_interval(aggregate["ci95"], show),
        n=format_count(num_games, "game"),
        unit="mean shortfall from 100%" if is_gap else unit,
        lower_is_better=is_gap,
    )


def _build_aggregate_figures(
    run: Run, agents: Sequence[AgentScoreRow], scales: Sequence[ScoreScale]
) -> Iterator[FigureBlock]:
    has_intervals = any(
        aggregate["ci95"] for agent in agents for aggregate in agent["aggregates"].values()
    )
    for scale in scales if len(agents) > 1 or has_intervals else ():
        if not any(f"{scale.name}_mean" in agent["aggregates"] for agent in agents):
            continue
        caption = (
            f"{scale.title} aggregated over games, with a separate axis per panel. 100% is the "
            f"{scale.full}. CHNS and the capped mean limit each game to 100%. The optimality gap "
            f"is the mean shortfall from the {scale.full}, so lower is better."
        )
        if has_intervals:
            caption += " Lines are 95% confidence intervals for agents with enough seeds."
        else:
            caption += " Confidence intervals require at least three seeds per game."
        yield build_figure_block(
            run,
            f"aggregate_scores_{scale.name}",
            partial(figures_overall.plot_aggregate_intervals, agents=agents, scale=scale),
            caption=caption,
            alt=f"Aggregates of {scale.title} over games, by agent",
            height_in=figures_overall.get_aggregates_figure_height(len(agents)),
        )


def _build_game_figure(
    run: Run, agents: Sequence[AgentScoreRow], scale: ScoreScale
) -> FigureBlock | None:
    num_games = len(figure_games.rank_games(agents, scale))
    if not num_games:
        return None
    caption = (
        f"{scale.title} per game, sorted by the best agent's score. 0% is a random policy and "
        f"100% is the {scale.full}. The axis is logarithmic"
    )
    if figure_games.compute_games_axis_range(agents, scale).has_strip:
        caption += "; values below its range appear as triangles in the gray strip"
    caption += "."
    skipped = sorted(
        {row["name"] for agent in agents for row in agent["games"] if row[scale.name] is None}
    )
    if skipped:
        caption += f" Omitted because the {scale.full} is unknown: {', '.join(skipped)}."
    return build_figure_block(
        run,
        f"{scale.name}_by_game",
        lambda figure: figure_games.plot_game_scores(figure, agents, scale),
        caption=caption,
        alt=f"{scale.title} by game on a logarithmic scale",
        height_in=figure_games.get_games_figure_height(num_games) + get_extra_legend_height(agents),
    )


def _build_cross_game_section(
    run: Run, tables: Mapping[str, Any], scales: Sequence[ScoreScale]
) -> Section:
    # `more_profiles` is present only with `--metric all`.
    profiles = [tables["profiles"], *tables.get("more_profiles", ())]
    improvement = _build_improvement_figure(run, tables, scales[0])
    blocks: list[ReportBlock | None] = [
        *(_build_profile_figure(run, profile, tables["agents"]) for profile in profiles),
        *(_build_efficiency_figure(run, tables["agents"], scale) for scale in scales),
        improvement,
        build_improvement_table(tables["improvement"]) if improvement else None,
    ]
    return Section("Performance across games", blocks, "across_games")


def _build_profile_figure(
    run: Run, profiles: Mapping[str, Any], agents: Sequence[AgentScoreRow]
) -> FigureBlock | None:
    if not profiles["curves"]:
        return None
    scale = SCORE_SCALES[profiles["metric"]]
    caption = (
        f"Performance profiles: the fraction of runs (games x seeds) above each {scale.title} "
        f"threshold. 100% is the {scale.full}."
    )
    if any(curve["low"] for curve in profiles["curves"]):
        caption += " Shaded bands are pointwise 95% confidence intervals."
    return build_figure_block(
        run,
        f"performance_profiles_{scale.name}",
        lambda figure: figures_overall.plot_performance_profiles(figure, profiles, agents),
        caption=caption,
        alt=f"Performance profiles over {scale.title}",
        height_in=3.6 + get_extra_legend_height(agents),
    )


def _build_efficiency_figure(
    run: Run, agents: Sequence[AgentScoreRow], scale: ScoreScale
) -> FigureBlock | None:
    omitted = [
        agent["agent"] for agent in agents if not figures_overall.has_efficiency_data(agent, scale)
    ]
    if len(omitted) == len(agents):
        return None
    caption = (
        f"Learning efficiency: {scale.title} against training frames per game. 100% is the "
        f"{scale.full}."
    )
    if omitted:
        caption += (
            " Omitted because the training budget is unknown or under "
            f"{MIN_FRAMES_FOR_EFFICIENCY:,} frames: {', '.join(omitted)}."
        )
    return build_figure_block(
        run,
        f"learning_efficiency_{scale.name}",
        lambda figure: figures_overall.plot_learning_efficiency(figure, agents, scale),
        caption=caption,
        alt=f"{scale.title} against training frames",
    )


def _build_improvement_figure(
    run: Run, tables: Mapping[str, Any], scale: ScoreScale
) -> FigureBlock | None:
    agents = tables["agents"]
    pairs = tables["improvement"]
    if not any(pair["probability"] is not None for pair in pairs):
        return None
    against = tables.get("improvement_against")
    caption = (
        "Probability of improvement, P(X > Y): the probability that a run of X outscores a run "
        "of Y, averaged over their shared games. Ties count as one half. "
    )
    if scale is SABER_SCALE:
        caption += "SABER scores are compared, so runs above the cap are ties."
    else:
        caption += "HNS and HWRNS preserve the order of raw scores, so both give the same result."
    if len(agents) <= 6 and any(pair["ci95"] for pair in pairs):
        caption += " Ranges are 95% confidence intervals for pairs with enough seeds."
    if against:
        caption += (
            f" Because there are many agents, each is compared only with {' and '.join(against)}."
        )
    return build_figure_block(
        run,
        "probability_of_improvement",
        lambda figure: figures_overall.plot_improvement_heatmap(figure, pairs, agents, against),
        caption=caption,
        alt="Probability of improvement by pair of agents",
        height_in=figures_overall.get_improvement_figure_height(len(agents)),
    )


def _build_protocol_facts(
    result: Result, agents: Sequence[AgentScoreRow], scales: Sequence[ScoreScale]
) -> KeyValueList:
    """List the metric, evaluation protocol, scoring options and games behind the scores."""
    shown = "; ".join(f"{scale.title}, 100% is the {scale.full}" for scale in scales)
    entries = {"metric shown": shown} | {
        PROTOCOL_KEY_LABELS.get(name, name.replace("_", " ")): _format_protocol_value(value)
        for name, value in result.protocol.items()
    }
    if "name" not in result.protocol:
        entries |= describe_protocols(agents)
    return KeyValueList(entries | describe_scored_data(agents))


def _format_protocol_value(value: Any) -> str:
    if isinstance(value, str):
        return PROTOCOL_VALUE_LABELS.get(value, value)
    if isinstance(value, Mapping):  # weights, by game
        return ", ".join(f"{game} {metadata['sha256'][:12]}" for game, metadata in value.items())
    if isinstance(value, list):  # policy files
        return ", ".join(map(str, value))
    if value is None or isinstance(value, bool):
        return {None: "none", True: "yes", False: "no"}[value]
    return f"{value:,}" if isinstance(value, int) else json.dumps(value)
