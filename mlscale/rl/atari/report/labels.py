"""Short display labels for agents and games in terminal output, figures and tables.

Names come from user files and can have any content and length. Results and CSV files keep the full
names.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from mlscale.core.errors import format_truncated_list
from mlscale.core.report.figures import FIGURE_WIDTH_IN
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.origins import EVALUATED_ORIGIN_PREFIX
from mlscale.rl.atari.metrics.rows import AgentScoreRow

MAX_LABEL_LENGTH = 22
"""Keeps a comparison table with two agent names within an 80-column terminal."""
MAX_LISTED_NAMES = 6
MAX_COLUMN_NAME_LENGTH = 78
_NAME_KEYS = ("agent", "x", "y")
INTERVAL_METHOD_LABELS = {
    "t": "t-intervals over seeds; Mann-Whitney test for P(X > Y)",
    "percentile": "percentile bootstrap over seeds",
}


def truncate_name(name: str, limit: int = MAX_LABEL_LENGTH) -> str:
    """Return a name on one line, eliding its middle if it exceeds `limit` characters.

    The end is kept because experiment names often share a prefix.
    """
    line = " ".join(escape_control_chars(name).split()) or "(no name)"
    if len(line) <= limit:
        return line
    tail = (limit - 1) // 2
    return f"{line[: limit - 1 - tail]}…{line[-tail:]}"


def make_unique_labels(names: Iterable[str]) -> dict[str, str]:
    """Map each name to a short label, numbering labels that would collide."""
    label_by_name: dict[str, str] = {}
    taken: set[str] = set()
    for name in names:
        label = truncate_name(name)
        numbered = (
            f"{truncate_name(name, MAX_LABEL_LENGTH - 4)} ({k})" for k in itertools.count(2)
        )
        while label in taken:
            label = next(numbered)
        taken.add(label)
        label_by_name[name] = label
    return label_by_name


def shorten_agent_labels(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the result tables with agent names replaced by short labels.

    A shortened name is preserved as the agent's `full_name`.
    """
    short = make_unique_labels(agent["agent"] for agent in tables["agents"])

    def relabel(value: Any) -> Any:
        if isinstance(value, dict):
            return {
                key: short.get(inner, inner) if key in _NAME_KEYS else relabel(inner)
                for key, inner in value.items()
            }
        if isinstance(value, list | tuple) and value and isinstance(value[0], dict):
            return [relabel(inner) for inner in value]
        return value

    relabeled: dict[str, Any] = relabel(dict(tables))
    for agent, original in zip(relabeled["agents"], tables["agents"], strict=True):
        if agent["agent"] != original["agent"]:
            agent["full_name"] = original["agent"]
    if "improvement_against" in relabeled:
        relabeled["improvement_against"] = [
            short[name] for name in relabeled["improvement_against"]
        ]
    return relabeled


def get_extra_legend_height(agents: Sequence[AgentScoreRow]) -> float:
    """Return the extra figure height, in inches, for a legend with more than two rows."""
    longest = max(len(agent["agent"]) for agent in agents)
    columns = max(1, int(FIGURE_WIDTH_IN / (0.56 + 0.077 * longest)))
    return 0.2 * max(0, math.ceil((len(agents) + 2) / columns) - 2)


def format_label_list(
    names: Sequence[str], separator: str = ", ", max_length: int = MAX_LABEL_LENGTH
) -> str:
    """Join names as short labels for a message, abbreviating long lists with "and N more"."""
    shown = [truncate_name(name, max_length) for name in names]
    return format_truncated_list(shown, MAX_LISTED_NAMES, separator)


def describe_scored_data(agents: Sequence[AgentScoreRow]) -> dict[str, str]:
    """Describe the score columns and the games behind each agent's aggregates, as {label: text}."""
    columns = _group_agents("scores read from", agents, _describe_score_columns)
    return columns | _group_agents("games scored", agents, _describe_agent_games)


def describe_protocols(agents: Sequence[AgentScoreRow]) -> dict[str, str]:
    """Name the protocol of each agent that mlscale has evaluated, as {label: text}."""
    return _group_agents("protocol", agents, _describe_origin)


def _describe_origin(agent: AgentScoreRow) -> str:
    origin = str(agent["origin"])
    is_evaluated = origin.startswith(EVALUATED_ORIGIN_PREFIX)
    return escape_control_chars(origin.replace(EVALUATED_ORIGIN_PREFIX, "")) if is_evaluated else ""


def _group_agents(
    label: str, agents: Sequence[AgentScoreRow], describe: Callable[[AgentScoreRow], str]
) -> dict[str, str]:
    """Give agents with one description one entry, whose label names them unless it covers all."""
    agents_by_description: dict[str, list[str]] = {}
    for agent in agents:
        agents_by_description.setdefault(describe(agent), []).append(agent["agent"])
    return {
        label + ("" if len(names) == len(agents) else f", {format_label_list(names)}"): description
        for description, names in agents_by_description.items()
        if description
    }


def _describe_score_columns(agent: AgentScoreRow) -> str:
    names = [repr(name) for name in agent.get("score_columns", ())]
    return format_label_list(names, max_length=MAX_COLUMN_NAME_LENGTH)


def _describe_agent_games(agent: AgentScoreRow) -> str:
    names = [row["game"] for row in agent["games"]]
    missing = [game.rom_id for game in get_benchmark_games() if game.rom_id not in names]
    if not missing:
        game_list = f"all {len(names)}"
    else:
        game_list = (
            ", ".join(names) if len(names) <= len(missing) else f"all except {', '.join(missing)}"
        )
    if agent["without_record"]:
        game_list += f" (no record: {', '.join(agent['without_record'])})"
    num_records = len(agent["record_games"])
    num_humans = len(agent["hns_games"])
    return f"{num_records} for HWRNS, SABER and records, {num_humans} for HNS; {game_list}"
