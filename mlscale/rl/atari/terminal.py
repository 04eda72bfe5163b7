"""Terminal summaries of `mlscale atari`."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column
from mlscale.core.report.numbers import format_compact
from mlscale.core.report.summary import (
    Document,
    StyledText,
    SummaryBlock,
    plain_table,
    short_table,
    to_plain_text,
)
from mlscale.rl.atari.episode_notes import get_variant
from mlscale.rl.atari.games import find_game
from mlscale.rl.atari.metrics.rows import AgentScoreRow, ImprovementRow
from mlscale.rl.atari.observations import DEFAULT_OBSERVATION
from mlscale.rl.atari.report.figure_games import rank_games
from mlscale.rl.atari.report.labels import (
    INTERVAL_METHOD_LABELS,
    describe_protocols,
    describe_scored_data,
    shorten_agent_labels,
)
from mlscale.rl.atari.report.tables import (
    COMPARISON_AGGREGATES,
    TRUNCATION_LEGEND,
    TRUNCATION_MARK,
    build_agents_table,
    build_aggregates_table,
    build_comparison_table,
    build_games_table,
    build_improvement_table,
    has_one_game,
    has_truncation_mark,
)
from mlscale.rl.atari.user_env.settings import CUSTOM_PROTOCOL

if TYPE_CHECKING:
    from mlscale.rl.atari.metrics.scales import ScoreScale


SCORE_BAR_WIDTH = 12
MAX_AGENT_COLUMNS = 5
MAX_CHECKPOINT_ROWS = 30


def summarize_games(document: Document) -> Iterator[SummaryBlock]:
    """List the games with their random, human and world record scores."""
    scores = ("random", "human", "record")
    table = plain_table("game", "ALE ID", *scores, right=scores)
    for row in document["tables"]["games"]:
        shown = (
            "-" if row[name] is None else f"{row[name]:,}".removesuffix(".0") for name in scores
        )
        table.add_row(row["name"], row["ale_id"], *shown)
    yield table
    yield f"world record list: {document['protocol']['records']}"
    yield str(document["protocol"]["references"])


def summarize_agents(document: Document) -> Iterator[SummaryBlock]:
    """List the runnable agents and the published score tables."""
    table = plain_table("runnable agent", "description")
    for row in document["tables"]["runnable"]:
        table.add_row(row["agent"], row["description"])
    table.add_row("module:factory", "a custom agent")
    table.add_row("FILE.pt2", "a torch.export program (--trust)")
    table.add_row("FILE.zip", "a Stable-Baselines3 policy")
    table.add_row("FILE.cleanrl_model", "a CleanRL policy")
    yield table
    yield ""
    table = plain_table("published agent", "games", "frames", "protocol", right=("games", "frames"))
    for row in document["tables"]["published"]:
        table.add_row(
            row["agent"],
            str(row["games"]),
            to_plain_text(format_compact(row["frames"])),
            row["protocol"],
        )
    yield table
    yield "use --json for papers, sources and caveats"


def summarize_score(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the per-game and aggregate scores of one or more agents."""
    from mlscale.rl.atari.metrics.atari5 import PREDICTED_MEDIAN_KEY
    from mlscale.rl.atari.metrics.scales import get_metric_scales

    tables = shorten_agent_labels(document["tables"])
    agents = tables["agents"]
    scales = get_metric_scales(document["config"]["metric"])
    names = {name for scale in scales for name in COMPARISON_AGGREGATES[scale.name]}
    is_one_game = has_one_game(agents)
    if len(agents) == 1:
        yield from summarize_game_scores(agents[0], scales[0])
    elif is_one_game:
        table = build_games_table(agents, scales[0])
        table = dataclasses.replace(table, columns=tuple(map(_hide_shared_column, table.columns)))
        yield from (short_table(table), "")
    elif len(agents) > MAX_AGENT_COLUMNS or not any(agent["num_resamples"] for agent in agents):
        names = set()
        for scale in scales:
            yield short_table(build_comparison_table(agents, scale, show_bounds=True))
            yield ""
    if is_one_game:  # Each further scale has one number, which the games table does not show.
        names = {f"{scale.name}_mean" for scale in scales[1:]}

    # One row per aggregate leaves room for its confidence interval.
    aggregates = build_aggregates_table(agents, {*names, PREDICTED_MEDIAN_KEY}, show_bounds=True)
    if aggregates.rows:
        yield short_table(aggregates)
        yield ""
    yield short_table(build_agents_table(agents, scales[0], show_bounds=True))
    if len(agents) > 1:
        yield from _summarize_pairs(agents, scales[0], tables["improvement"])
    yield from _summarize_protocol(document["protocol"], agents, scales)


def _hide_shared_column(column: Column) -> Column:
    """Make room for the agents' names in the table of one game, which the summary names below."""
    is_shared = column.short in ("game", "record", "human")
    return dataclasses.replace(column, short="") if is_shared else column


def summarize_eval(document: Document) -> Iterator[SummaryBlock]:
    """Summarize an evaluation's scores. Yields nothing if no game was completed."""
    if "agents" in document["tables"]:
        yield from summarize_checkpoints(document)
        yield from summarize_score(document)


def summarize_checkpoints(document: Document) -> Iterator[SummaryBlock]:
    """Tabulate the learning curves of `--select-checkpoint all`, if they are short."""
    curves = document["tables"].get("learning_curves", {}).get("games", ())
    rows = [
        (find_game(curve["game"]).display_name, f"{step:,}", f"{score:,.1f}")
        for curve in curves
        for step, score in zip(curve["steps"], curve["score"], strict=True)
    ]
    if len(rows) > MAX_CHECKPOINT_ROWS:
        yield from ("see the report or --json for the learning curves", "")
    elif rows:
        numeric = ("checkpoint step", "score")
        yield from (plain_table("game", *numeric, right=numeric, rows=rows), "")


def summarize_game_scores(agent: AgentScoreRow, scale: ScoreScale) -> Iterator[SummaryBlock]:
    """Tabulate an agent's games in descending order of normalized score, with a bar each."""
    rows = sorted(
        agent["games"], key=lambda row: (row[scale.name] is None, -(row[scale.name] or 0))
    )
    table = build_games_table([{**agent, "games": rows}], scale)
    num_extra_columns = bool(agent["num_resamples"]) + any(map(has_truncation_mark, rows))
    if num_extra_columns > 1 or any(map(get_variant, rows)):  # no room for the bars
        yield from (short_table(table), "")
        return
    width = SCORE_BAR_WIDTH // 2 if num_extra_columns else SCORE_BAR_WIDTH
    table = dataclasses.replace(
        table,
        columns=(*table.columns, Column("bar", short=f"0{'':{width - 2}}1")),
        rows=tuple(
            (*cells, _format_bar(row[scale.name], width))
            for cells, row in zip(table.rows, rows, strict=True)
        ),
    )
    text_table = short_table(table)
    text_table.columns[-1].style = "cyan"
    yield text_table
    yield ""


def _format_bar(value: float | None, width: int) -> str:
    """Format a normalized score as a text bar from 0 to 100%, with a star at 100% or more."""
    eighths = round(min(max(value or 0.0, 0.0), 1.0) * width * 8)
    full, part = divmod(eighths, 8)
    return "█" * full + (" ▏▎▍▌▋▊▉"[part] if part else "") + (" *" if value and value >= 1 else "")


def _summarize_pairs(
    agents: list[AgentScoreRow], scale: ScoreScale, improvement: list[ImprovementRow]
) -> Iterator[SummaryBlock]:
    """Tabulate the scores by game and P(X > Y), unless there are too many agents."""
    is_one_game = has_one_game(agents)  # Its table has come first.
    if len(agents) > MAX_AGENT_COLUMNS:
        yield "see the report or --json for per-game scores, P(X > Y) and confidence intervals"
    else:
        if not is_one_game:
            yield from _summarize_games_by_agent(agents, scale)
        yield from ("", short_table(build_improvement_table(improvement)))
    rows = [row for agent in agents for row in agent["games"]]
    if not is_one_game and any(map(has_truncation_mark, rows)):
        yield TRUNCATION_LEGEND


def _summarize_games_by_agent(
    agents: list[AgentScoreRow], scale: ScoreScale
) -> Iterator[SummaryBlock]:
    """Tabulate per-game scores with one column per agent (best in bold), then unnormalized ones."""
    names = [agent["agent"] for agent in agents]
    table = plain_table(f"{scale.title} (%)", *names, right=names)
    percent = Column("", "percent")
    marked = [
        {row["name"] for row in agent["games"] if has_truncation_mark(row)} for agent in agents
    ]
    for game, values in sorted(rank_games(agents, scale)):
        best = max(value for value in values if value is not None)
        styles = ("bold" if value == best else "" for value in values)
        shown = (
            (TRUNCATION_MARK if game in games and value is not None else "")
            + to_plain_text(percent.show(value))
            for value, games in zip(values, marked, strict=True)
        )
        table.add_row(game, *map(StyledText, shown, styles))
    if table.rows:
        yield from ("", table)
    raw: list[AgentScoreRow] = [
        {**agent, "games": list(filter(get_variant, agent["games"]))} for agent in agents
    ]
    if any(agent["games"] for agent in raw):
        yield from ("", short_table(build_games_table(raw, scale)))


def describe_environments(protocol: dict[str, Any]) -> Iterator[str]:
    """Yield how each of the user's environments relates to the evaluation protocols."""
    for description in protocol.get("environments", ()):
        yield f"environment: {description}"


def _summarize_protocol(
    protocol: dict[str, Any], agents: list[AgentScoreRow], scales: Sequence[ScoreScale]
) -> Iterator[SummaryBlock]:
    """Describe the evaluation protocol, the scoring options and the games that were scored."""
    if "name" not in protocol:
        yield from (f"{label}: {text}" for label, text in describe_protocols(agents).items())
    yield from describe_environments(protocol)
    if "sticky_prob" in protocol and protocol["name"] != CUSTOM_PROTOCOL:
        actions = "all 18 actions" if protocol["full_actions"] else "minimal action set"
        yield (f"protocol {protocol['name']}: sticky actions {protocol['sticky_prob']}, {actions}")
        limit = f"episode limit: {protocol['max_frames']:,} frames"
        if protocol["stuck_frames"]:
            limit += f", or {protocol['stuck_frames']:,} frames without a reward"
        yield limit
        if protocol.get("observation", str(DEFAULT_OBSERVATION)) != str(DEFAULT_OBSERVATION):
            yield f"observation: {protocol['observation']}"
    clip = "capped at 200%" if protocol["saber_clip"] == "upper" else "clipped to 0-200%"
    ties = "count as broken" if protocol["ties"] == "count" else "do not count"
    yield f"world records: {protocol['records']} (ties {ties}); SABER {clip}"
    if any(row["score_ci95"] for agent in agents for row in agent["games"]):
        yield f"95% CI: {INTERVAL_METHOD_LABELS[protocol['interval_method']]}"
    for scale in scales:
        yield f"{scale.title}: {scale.long_title}; 100% is the {scale.full}"
    if not has_one_game(agents):
        yield "IQM: interquartile mean; optimality gap: shortfall from 100%, lower is better"
    for name, games in describe_scored_data(agents).items():
        yield f"{name}: {games}"
