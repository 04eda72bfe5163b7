"""Build the Atari score tables that are exported as CSV, Markdown and LaTeX files.

CSV files store normalized scores as ratios. The other formats show percent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from mlscale.core.report.blocks import Cell
from mlscale.core.report.exports import ExportTable
from mlscale.rl.atari.episode_notes import count_truncated_episodes, get_variant, list_field_values
from mlscale.rl.atari.metrics.rows import AgentScoreRow, GameScoreRow, ScoreKey
from mlscale.rl.atari.report.tables import STATISTIC_TITLES, count_aggregate_games, format_truncated

if TYPE_CHECKING:
    from mlscale.rl.atari.metrics.scales import ScoreScale

_TITLES: dict[ScoreKey, str] = {
    "score": "score",
    "hns": "HNS %",
    "hwrns": "HWRNS %",
    "saber": "SABER %",
}


def build_aggregates_csv_table(agents: Sequence[AgentScoreRow]) -> ExportTable:
    """Build the `aggregates.csv` table of every agent's aggregates, as ratios."""
    return ExportTable.from_records(
        [
            {
                "agent": agent["agent"],
                "aggregate": name,
                "value": aggregate["value"],
                "ci95_low": (aggregate["ci95"] or (None, None))[0],
                "ci95_high": (aggregate["ci95"] or (None, None))[1],
                "games": count_aggregate_games(agent, name),
            }
            for agent in agents
            for name, aggregate in agent["aggregates"].items()
        ]
    )


def build_games_csv_table(agents: Sequence[AgentScoreRow]) -> ExportTable:
    """Build the `games.csv` table (one row per agent and game), which `atari score` can read."""
    metric_keys: tuple[ScoreKey, ...] = (
        "score",
        "random",
        "human",
        "record",
        "hns",
        "chns",
        "hwrns",
        "saber",
    )
    return ExportTable.from_records(
        [
            {
                "agent": agent["agent"],
                "game": row["game"],
                "num_runs": row["seeds"],
                **{metric: row[metric] for metric in metric_keys},
                "record_broken": _format_yes_no(row["record_broken"]),
                "num_truncated": _count_truncated(row),
                "protocol": "; ".join(list_field_values(row, "protocol")) or None,
                **{name: row["episode_records"].get(name) for name in ("mode", "difficulty")},
            }
            for agent in agents
            for row in agent["games"]
        ]
    )


def _count_truncated(row: GameScoreRow) -> Cell:
    """Return the number of truncated episodes, or "yes" if it is only known that there are some."""
    return count_truncated_episodes(row) if "ends" in row else format_truncated(row)


def build_publication_table(agents: Sequence[AgentScoreRow], scale: ScoreScale) -> ExportTable:
    """Build the Markdown and LaTeX table: one row per game in percent, aggregates in the footer.

    A single agent is shown with both HNS and HWRNS. Several agents are shown on `scale` only.
    """
    chosen = {"hns", "hwrns", scale.name} if len(agents) == 1 else {scale.name}
    metric_keys = [name for name in _TITLES if name == "score" or name in chosen]

    def header(agent: AgentScoreRow, metric: ScoreKey) -> str:
        name = _TITLES[metric]
        return f"{agent['agent']} {name}" if len(agents) > 1 else name

    # One row per game
    records: dict[str, dict[str, Cell]] = {}
    for agent in agents:
        prefix = f"{agent['agent']} " if len(agents) > 1 else ""
        has_truncated = any(map(format_truncated, agent["games"]))
        has_variants = any(map(get_variant, agent["games"]))
        for row in agent["games"]:
            record = records.setdefault(
                row["game"],
                {"game": row["name"], **{key: row[key] for key in ("random", "human", "record")}},
            )
            for metric in metric_keys:
                record[header(agent, metric)] = _to_percent(row[metric], metric)
            if has_truncated:
                record[f"{prefix}truncated"] = format_truncated(row)
            if has_variants:
                record[f"{prefix}variant"] = get_variant(row) or None

    # Aggregates go in the footer
    footer: list[dict[str, Cell]] = [
        {"game": title}
        | {
            header(agent, metric): 100 * agent["aggregates"][f"{metric}_{name}"]["value"]
            for agent in agents
            for metric in metric_keys
            if f"{metric}_{name}" in agent["aggregates"]
        }
        for name, title in STATISTIC_TITLES.items()
    ]
    if "hwrns" in metric_keys:
        broken: dict[str, Cell] = {"game": "records broken (games)"} | {
            header(agent, "hwrns"): int(agent["aggregates"]["records_broken"]["value"])
            for agent in agents
            if "records_broken" in agent["aggregates"]
        }
        footer.append(broken)
    return ExportTable.from_records(list(records.values()), footer)


def _to_percent(value: float | None, metric: str) -> float | None:
    return value if value is None or metric == "score" else 100 * value


def _format_yes_no(broken: bool | None) -> str | None:
    return None if broken is None else "yes" if broken else "no"
