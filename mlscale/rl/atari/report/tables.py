"""Build the Atari score tables for the report and the terminal, with scores in percent."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Cell, Column, SortableTable
from mlscale.core.report.numbers import format_fixed, format_interval
from mlscale.core.report.tables import Field, Row, build_table
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.rl.atari.episode_notes import (
    count_truncated_episodes,
    get_variant,
    is_truncated,
    list_field_values,
)
from mlscale.rl.atari.episode_record import SCORE_CAP
from mlscale.rl.atari.metrics.rows import AgentScoreRow, GameScoreRow, ImprovementRow
from mlscale.rl.atari.report.labels import truncate_name

if TYPE_CHECKING:
    from mlscale.rl.atari.metrics.scales import ScoreScale


STATISTIC_TITLES = {"mean": "mean", "median": "median", "iqm": "IQM", "gap": "optimality gap"}
SPECIAL_AGGREGATE_TITLES = {
    "hwrns_clipped_mean": "mean HWRNS capped at 100%",
    "records_broken": "world records broken",
    "atari57_median_predicted": "predicted Atari-57 median HNS",
}
COMPARISON_AGGREGATES = {
    "hwrns": {
        "hwrns_iqm": "IQM HWRNS",
        "hwrns_median": "median HWRNS",
        "hwrns_mean": "mean HWRNS",
        "saber_mean": "mean SABER",
        "hwrns_clipped_mean": "capped mean",
        "hwrns_gap": "optimality gap",
    },
    "saber": {
        "saber_iqm": "IQM SABER",
        "saber_median": "median SABER",
        "saber_mean": "mean SABER",
        "saber_gap": "optimality gap",
    },
    "hns": {
        "hns_iqm": "IQM HNS",
        "hns_median": "median HNS",
        "hns_mean": "mean HNS",
        "chns_mean": "mean CHNS",
        "chns_median": "median CHNS",
        "hns_gap": "optimality gap",
    },
}
"""The aggregates used to compare agents on each scale, with their column titles."""
MILLION_FRAMES = 1_000_000
MIN_FRAMES_FOR_EFFICIENCY = 100_000
"""Below this budget, dividing a score by the training frames only magnifies its noise."""
TRUNCATION_MARK = "*"
TRUNCATION_LEGEND = f"{TRUNCATION_MARK} includes episodes that ended before game over"


def format_aggregate_title(name: str) -> str:
    """Return the display title of an aggregate key, e.g. "IQM HWRNS" for `hwrns_iqm`."""
    if name in SPECIAL_AGGREGATE_TITLES:
        return SPECIAL_AGGREGATE_TITLES[name]
    family, _, statistic = name.partition("_")
    return f"{STATISTIC_TITLES[statistic]} {family.upper()}"


def is_count_aggregate(name: str) -> bool:
    """Return whether an aggregate is a number of games rather than a normalized score."""
    return name == "records_broken"


def count_aggregate_games(agent: AgentScoreRow, name: str) -> int:
    """Return the number of games included in one of an agent's aggregates."""
    by_human = name.startswith(("hns", "chns", "atari57"))
    return len(agent["hns_games"] if by_human else agent["record_games"])


def has_one_game(agents: Sequence[AgentScoreRow]) -> bool:
    """Return whether all scores are of one game, so that aggregates would only repeat them."""
    return len({row["game"] for agent in agents for row in agent["games"]}) == 1


def shows_efficiency(agent: AgentScoreRow) -> bool:
    """Return whether an agent has trained long enough for its learning efficiency to be shown."""
    return (agent["frames"] or 0) >= MIN_FRAMES_FOR_EFFICIENCY


def format_marked_name(agent: AgentScoreRow) -> str:
    """Return an agent's name, with `TRUNCATION_MARK` if any of its episodes were truncated."""
    return agent["agent"] + (
        TRUNCATION_MARK if any(map(has_truncation_mark, agent["games"])) else ""
    )


def has_truncation_mark(row: GameScoreRow) -> bool:
    """Return whether a score is marked as truncated. A stored lower bound is shown as one."""
    return is_truncated(row) and ("ends" in row or list_field_values(row, "end") != [SCORE_CAP])


def _add_legend(caption: str, agents: Sequence[AgentScoreRow]) -> str:
    is_marked = any(has_truncation_mark(row) for agent in agents for row in agent["games"])
    return f"{caption}. {TRUNCATION_LEGEND}" if is_marked else caption


def mark_lower_bound(value: float | None, *, is_bound: bool, digits: int = 2) -> Cell:
    """Return a ratio for a "percent" column, as a text such as "≥ 11.24" if it is a lower bound."""
    return f"≥ {format_fixed(100 * value, digits)}" if is_bound and value is not None else value


def _is_lower_bound(agent: AgentScoreRow, name: str) -> bool:
    """Return whether an aggregate is a mean that includes a game with stopped episodes."""
    return name.endswith("_mean") and bool(agent.get("lower_bound_games"))


def build_games_table(agents: Sequence[AgentScoreRow], scale: ScoreScale) -> SortableTable:
    """Build a table with one row per game and agent. The terminal shows only `scale`'s columns."""

    def short(title: str, *scales: str) -> str:
        return title if scale.name in scales else ""

    def make_score_field(name: str, definition: str) -> Field:
        title = f"{name.upper()} (%)"
        return Column(title, "percent", help=definition, short=short(title, name)), name

    def make_ci_field(name: str) -> Field:
        column = Column(f"{name.upper()} 95% CI", short=short("95% CI", name))
        return column, lambda row: _format_game_interval(row.get(f"{name}_ci95"))

    truncated = Column("Truncated", help="Episodes that ended before game over", short="truncated")
    fields: list[Field] = [
        (Column("Game", short="game"), "name"),
        (Column("Agent", short="agent"), "agent"),
        (
            Column("Variant", help="Mode and difficulty, unless the default", short="variant"),
            "variant",
        ),
        (Column("Score", "number", 1, short="score"), "score"),
        (truncated, format_truncated),
        make_score_field("hns", "(score - random) / (human - random)"),
        make_ci_field("hns"),
        make_score_field("hwrns", "(score - random) / (record - random)"),
        make_ci_field("hwrns"),
        make_score_field("saber", "HWRNS capped at 200%"),
        (Column("Record", "number", 1, short=short("record", "hwrns", "saber")), "record"),
        (Column("Record broken", "yes_no"), "record_broken"),
        (Column("Human", "number", 1, short=short("human", "hns")), "human"),
        (Column("Random", "number", 1), "random"),
        (Column("Seeds", "number", 0), "seeds"),
        (Column("Episodes", "number", 0), "episodes"),
        (Column("Frames", "number", 0), "frames"),
        (Column("Episode end reasons"), _format_end_reasons),
    ]
    rows = [
        {
            **row,
            "agent": agent["agent"] if len(agents) > 1 else None,
            "variant": get_variant(row) or None,
        }
        for agent in agents
        for row in agent["games"]
    ]
    caption = (
        "Raw scores averaged over seeds. 100% is the average human (HNS) or the human world "
        "record (HWRNS, SABER)"
    )
    return build_table(caption, rows, fields, omit_empty_columns=True)


def _format_interval(ends: Sequence[float] | None, digits: int, factor: int = 1) -> str | None:
    return format_interval(ends, lambda end: format_fixed(factor * end, digits), factor) or None


def _format_game_interval(ends: Sequence[float] | None) -> str | None:
    """Format an interval in percent, with up to four decimals if its ends would look equal.

    The record in Space Invaders is 621,535, so scores of 100 and 200 both round to 0.0%.
    """
    if not ends or None in ends:
        return _format_interval(ends, 1, 100)
    low, high = (100 * end for end in ends)
    digits = next((num for num in range(1, 5) if round(low, num) != round(high, num)), 1)
    return _format_interval(ends, digits, 100)


def format_truncated(row: GameScoreRow) -> str | None:
    """Format how many episodes of a game were truncated, or return None if none were."""
    count = count_truncated_episodes(row)
    if count:
        return f"{count} of {row['episodes']}"
    return "yes" if has_truncation_mark(row) else None


def _format_end_reasons(row: GameScoreRow) -> str | None:
    ends = row.get("ends")
    return ", ".join(f"{end} {count}" for end, count in ends.items()) if ends else None


def build_agents_table(
    agents: Sequence[AgentScoreRow], scale: ScoreScale, *, show_bounds: bool = False
) -> SortableTable:
    """Build a table of each agent's records broken, training budget and learning efficiency.

    With `show_bounds`, here and below, lower bounds become texts, which cannot be sorted.
    """

    def get_efficiency(agent: AgentScoreRow, statistic: str) -> Cell:
        if not shows_efficiency(agent):
            return None
        name = f"{scale.name}_{statistic}"
        value = _per_million_frames((agent["learning_efficiency"] or {}).get(name))
        is_bound = show_bounds and _is_lower_bound(agent, name)
        return mark_lower_bound(value, is_bound=is_bound, digits=5)

    records = Column("World records broken", "number", 0, short="records broken")
    games = Column("Games with a record", "number", 0, short="games")
    frames = Column("Training frames (M)", "number", 1, short="frames (M)")
    days = Column("Game time (days)", "number", 1, "at 60 frames per second", "game days")
    per_frames = f"{scale.title} per 1M frames (%)"
    mean = Column(f"Mean {per_frames}", "percent", 5, short=f"{scale.title} % per 1M")
    median = Column(f"Median {per_frames}", "percent", 5)
    fields: list[Field] = [
        (Column("Agent", short="agent"), "agent"),
        (records, ("aggregates", "records_broken", "value")),
        (Column("Records broken 95% CI", short="95% CI"), _format_records_interval),
        (games, lambda agent: len(agent["record_games"])),
        (frames, lambda agent: agent["frames"] / MILLION_FRAMES if agent["frames"] else None),
        (days, "game_days"),
        (mean, lambda agent: get_efficiency(agent, "mean")),
        (median, lambda agent: get_efficiency(agent, "median")),
        (Column("Source"), lambda agent: escape_control_chars(agent["origin"])),
    ]
    if any("full_name" in agent for agent in agents):
        fields.append((Column("Full name", "long"), _format_full_name))
    caption = "Agents. Learning efficiency is the aggregate score divided by the training frames"
    return build_table(caption, agents, fields, omit_empty_columns=True)


def _format_records_interval(agent: AgentScoreRow) -> str | None:
    broken = agent["aggregates"].get("records_broken")
    return _format_interval(broken["ci95"], 0) if broken else None


def _format_full_name(agent: AgentScoreRow) -> str:
    return truncate_name(agent.get("full_name", agent["agent"]), 80)


def _per_million_frames(per_frame: float | None) -> float | None:
    return None if per_frame is None else per_frame * MILLION_FRAMES


def build_comparison_table(
    agents: Sequence[AgentScoreRow], scale: ScoreScale, *, show_bounds: bool = False
) -> SortableTable:
    """Build a table with one row per agent and one column per aggregate of a scale."""

    def short(title: str) -> str:
        return title.removesuffix(f" {scale.title}").removeprefix("optimality ")

    def get_value(agent: AgentScoreRow, name: str) -> Cell:
        value = agent["aggregates"][name]["value"] if name in agent["aggregates"] else None
        return mark_lower_bound(value, is_bound=show_bounds and _is_lower_bound(agent, name))

    fields: list[Field] = [(Column("Agent", short=f"{scale.title} (%)"), format_marked_name)]
    for name, title in COMPARISON_AGGREGATES[scale.name].items():
        fields.append((Column(title, "percent", short=short(title)), partial(get_value, name=name)))
    caption = f"{scale.title} aggregated over games, in percent. 100% is the {scale.full}"
    return build_table(_add_legend(caption, agents), agents, fields, omit_empty_columns=True)


def build_aggregates_table(
    agents: Sequence[AgentScoreRow],
    names: Collection[str] | None = None,
    *,
    show_bounds: bool = False,
) -> SortableTable:
    """Build a table with one row per normalized aggregate and agent, including its 95% CI.

    `names` selects aggregates (default: all). Game counts such as records broken are excluded.
    """
    known = dict.fromkeys(name for agent in agents for name in agent["aggregates"])
    rows = [
        {**agent["aggregates"][name], "name": name, "agent": agent}
        for name in known
        if not is_count_aggregate(name) and (names is None or name in names)
        for agent in agents
        if name in agent["aggregates"]
    ]

    def get_agent_name(row: Row) -> Cell:
        return format_marked_name(row["agent"]) if len(agents) > 1 else None

    def get_value(row: Row) -> Cell:
        is_bound = show_bounds and _is_lower_bound(row["agent"], row["name"])
        return mark_lower_bound(row["value"], is_bound=is_bound)

    fields: list[Field] = [
        (Column("Aggregate", short="aggregate"), lambda row: format_aggregate_title(row["name"])),
        (Column("Agent", short="agent"), get_agent_name),
        (Column("Value (%)", "percent", short="value (%)"), get_value),
        (Column("95% CI lower (%)", "percent", short="95% CI low"), ("ci95", 0)),
        (Column("95% CI upper (%)", "percent", short="95% CI high"), ("ci95", 1)),
        (
            Column("Games", "number", 0),
            lambda row: count_aggregate_games(row["agent"], row["name"]),
        ),
    ]
    caption = "All aggregates over games, with 95% confidence intervals if there are enough seeds"
    caption = _add_legend(caption, agents) if len(agents) > 1 else caption
    return build_table(caption, rows, fields, omit_empty_columns=True)


def build_improvement_table(pairs: Sequence[ImprovementRow]) -> SortableTable:
    """Build a table of P(X > Y) from the `improvement` result table, with each pair once."""
    by_agents: dict[frozenset[str], ImprovementRow] = {}
    for pair in pairs:
        by_agents.setdefault(frozenset((pair["x"], pair["y"])), pair)
    fields: list[Field] = [
        (Column("X", short="X"), "x"),
        (Column("Y", short="Y"), "y"),
        (Column("Games", "number", 0, short="games"), "num_games"),
        (Column("P(X > Y)", "number", 3, short="P(X > Y)"), "probability"),
        (Column("95% CI", short="95% CI"), lambda pair: _format_interval(pair["ci95"], 3)),
    ]
    caption = "Probability of improvement, with 95% confidence intervals if there are enough seeds"
    return build_table(caption, list(by_agents.values()), fields, omit_empty_columns=True)
