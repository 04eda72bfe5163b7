"""The tables of the Atari studies: for the report, and as CSV, Markdown and LaTeX.

Ratios stay ratios in CSV; what people read is in percent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from mlscale.core.report.blocks import Column, SortableTable
from mlscale.core.report.exports import Table
from mlscale.core.report.numbers import fixed, interval
from mlscale.core.safe_text import visible
from mlscale.rl.atari.report.labels import cut

if TYPE_CHECKING:
    from collections.abc import Collection

    from mlscale.core.report.blocks import Cell
    from mlscale.rl.atari.measures.scales import Scale

Agent: TypeAlias = Mapping[str, Any]
Row: TypeAlias = Mapping[str, Any]

STATISTICS = {"mean": "mean", "median": "median", "iqm": "IQM", "gap": "optimality gap"}
SPECIAL = {
    "hwrns_clipped_mean": "mean HWRNS capped at 100 %",
    "records_broken": "world records broken",
    "atari57_median_predicted": "median HNS of 57 games, predicted",
}
COMPARED = {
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
"""By scale, the aggregates that agents are compared by, and what they are called side by side."""
PER_FRAMES = 1_000_000
_TITLES = {"score": "score", "hns": "HNS %", "hwrns": "HWRNS %", "saber": "SABER %"}


def aggregate_title(name: str) -> str:
    """Return an aggregate's name in words: `hwrns_iqm` gives "IQM HWRNS"."""
    if name in SPECIAL:
        return SPECIAL[name]
    family, _, statistic = name.partition("_")
    return f"{STATISTICS[statistic]} {family.upper()}"


def is_count(name: str) -> bool:
    """Say whether an aggregate counts games; the others are ratios, read as percent."""
    return name == "records_broken"


def games_counted(agent: Agent, name: str) -> int:
    """Return how many games an aggregate is taken over."""
    by_human = name.startswith(("hns", "chns", "atari57"))
    return len(agent["hns_games"] if by_human else agent["record_games"])


def games_table(agents: Sequence[Agent], scale: Scale) -> SortableTable:
    """Return one row per game and agent; a terminal shows scores on `scale` alone."""

    def short(title: str, *scales: str) -> str:
        return title if scale.name in scales else ""

    columns = (
        Column("Game", short="game"),
        Column("Agent"),
        Column("Score", "number", 1, short="score"),
        Column(
            "HNS, %",
            "percent",
            help="(score - random) / (human - random)",
            short=short("HNS, %", "hns"),
        ),
        Column("HNS: 95 %", short=short("95 %", "hns")),
        Column(
            "HWRNS, %",
            "percent",
            help="(score - random) / (record - random)",
            short=short("HWRNS, %", "hwrns"),
        ),
        Column("HWRNS: 95 %", short=short("95 %", "hwrns")),
        Column(
            "SABER, %", "percent", help="HWRNS clipped at 200 %", short=short("SABER, %", "saber")
        ),
        Column("Record", "number", 1, short=short("record", "hwrns", "saber")),
        Column("Record broken", "yes_no"),
        Column("Human", "number", 1, short=short("human", "hns")),
        Column("Random", "number", 1),
        Column("Seeds", "number", 0),
        Column("Episodes", "number", 0),
        Column("Frames", "number", 0),
        Column("Episodes ended by"),
    )
    return _table(
        "Scores in game points, means over seeds; 100 % is the average human (HNS) or the "
        "human world record (HWRNS, SABER)",
        columns,
        [
            (
                row["name"],
                agent["agent"] if len(agents) > 1 else None,
                row["score"],
                row["hns"],
                _interval(row.get("hns_ci95"), 1, 100),
                row["hwrns"],
                _interval(row.get("hwrns_ci95"), 1, 100),
                row["saber"],
                row["record"],
                row["record_broken"],
                row["human"],
                row["random"],
                row["seeds"],
                row.get("episodes"),
                row.get("frames"),
                _ends(row),
            )
            for agent in agents
            for row in agent["games"]
        ],
    )


def _table(
    caption: str, columns: Sequence[Column], rows: Sequence[tuple[Cell, ...]]
) -> SortableTable:
    """Return a table without the columns that have nothing in any row."""
    kept = [k for k in range(len(columns)) if not rows or any(row[k] is not None for row in rows)]
    return SortableTable(
        caption=caption,
        columns=tuple(columns[k] for k in kept),
        rows=tuple(tuple(row[k] for k in kept) for row in rows),
    )


def _interval(ends: Sequence[float] | None, digits: int, factor: int = 1) -> str | None:
    return interval(ends, lambda end: fixed(factor * end, digits)) or None


def _ends(row: Row) -> str | None:
    ends = row.get("ends")
    return ", ".join(f"{end} {count}" for end, count in ends.items()) if ends else None


def agents_table(agents: Sequence[Agent], scale: Scale) -> SortableTable:
    """Return one row per agent: records broken, training, learning efficiency on a scale."""
    has_full_names = any("full_name" in agent for agent in agents)

    def cells(agent: Agent) -> tuple[Cell, ...]:
        broken = agent["aggregates"].get("records_broken", {"value": None, "ci95": None})
        frames, efficiency = agent["frames"], agent["learning_efficiency"] or {}
        return (
            agent["agent"],
            broken["value"],
            _interval(broken["ci95"], 0),
            len(agent["record_games"]),
            frames / PER_FRAMES if frames else None,
            agent["game_days"],
            *(_scaled(efficiency.get(f"{scale.name}_{name}")) for name in ("mean", "median")),
            visible(agent["origin"]),
            cut(agent.get("full_name", agent["agent"]), 80) if has_full_names else None,
        )

    per_frames = f"{scale.title}, % per 1M frames"
    return _table(
        "Agents. Learning efficiency is the aggregate divided by training frames",
        (
            Column("Agent", short="agent"),
            Column(aggregate_title("records_broken"), "number", 0, short="records broken"),
            Column("records broken: 95 %", short="95 %"),
            Column("games with a record", "number", 0, short="of"),
            Column("training frames, M", "number", 1, short="frames, M"),
            Column("game time, days", "number", 1, "frames at 60 a second", "game days"),
            Column(f"mean {per_frames}", "percent", 5, short=f"{scale.title} per 1M, %"),
            Column(f"median {per_frames}", "percent", 5),
            Column("scores from"),
            Column("name in full", "long"),
        ),
        [cells(agent) for agent in agents],
    )


def _scaled(per_frame: float | None) -> float | None:
    return None if per_frame is None else per_frame * PER_FRAMES


def compared_table(agents: Sequence[Agent], scale: Scale) -> SortableTable:
    """Return one row per agent with the aggregates by which agents are compared on a scale."""
    titles = COMPARED[scale.name]

    def short(title: str) -> str:
        return title.removesuffix(f" {scale.title}").removeprefix("optimality ")

    return _table(
        f"{scale.title} over games in percent; 100 % is the {scale.full}",
        (
            Column("Agent", short=f"{scale.title}, %"),
            *(Column(title, "percent", short=short(title)) for title in titles.values()),
        ),
        [
            (agent["agent"], *(agent["aggregates"].get(name, {}).get("value") for name in titles))
            for agent in agents
        ],
    )


def aggregates_table(
    agents: Sequence[Agent], names: Collection[str] | None = None
) -> SortableTable:
    """Return one row per aggregate and agent, with its interval; counts apart from ratios.

    Args:
        agents: One or more.
        names: The aggregates wanted; all when None.
    """
    known = dict.fromkeys(name for agent in agents for name in agent["aggregates"])
    return _table(
        "Every aggregate over games, with its 95 % interval where there are enough seeds",
        (
            Column("Aggregate", short="aggregate"),
            Column("Agent", short="agent"),
            Column("value, %", "percent", short="value, %"),
            Column("from, %", "percent", short="95 % from"),
            Column("to, %", "percent", short="95 % to"),
            Column("games", "number", 0),
        ),
        [
            (
                aggregate_title(name),
                agent["agent"] if len(agents) > 1 else None,
                aggregate["value"],
                *(aggregate["ci95"] or (None, None)),
                games_counted(agent, name),
            )
            for name in known
            if not is_count(name) and (names is None or name in names)
            for agent in agents
            if (aggregate := agent["aggregates"].get(name))
        ],
    )


def improvement_table(pairs: Sequence[Row]) -> SortableTable:
    """Return one row per pair of agents: how likely the first does better than the second.

    Args:
        pairs: As in the table `improvement`.
    """
    title = "P(X > Y)"
    return _table(
        "Probability of improvement, with its 95 % interval where there are enough seeds",
        (
            Column("X", short="X"),
            Column("Y", short="Y"),
            Column("games", "number", 0, short="games"),
            Column(title, "number", 3, short=title),
            Column("95 %", short="95 %"),
        ),
        [
            (
                pair["x"],
                pair["y"],
                pair["num_games"],
                pair["probability"],
                _interval(pair["ci95"], 3),
            )
            for pair in pairs
        ],
    )


def aggregates_data(agents: Sequence[Agent]) -> Table:
    """Return every aggregate of every agent, ratios as ratios, for `aggregates.csv`."""
    return Table.from_records(
        [
            {
                "agent": agent["agent"],
                "aggregate": name,
                "value": aggregate["value"],
                "ci95_low": (aggregate["ci95"] or (None, None))[0],
                "ci95_high": (aggregate["ci95"] or (None, None))[1],
                "games": games_counted(agent, name),
            }
            for agent in agents
            for name, aggregate in agent["aggregates"].items()
        ]
    )


def games_data(agents: Sequence[Agent]) -> Table:
    """Return one row per agent and game, ratios as ratios: `mlscale atari score` reads it too."""
    measures = ("score", "random", "human", "record", "hns", "chns", "hwrns", "saber")
    return Table.from_records(
        [
            {"agent": agent["agent"], "game": row["game"], "num_runs": row["seeds"]}
            | {measure: row[measure] for measure in measures}
            | {"record_broken": _yes_or_no(row["record_broken"])}
            for agent in agents
            for row in agent["games"]
        ]
    )


def games_print(agents: Sequence[Agent], scale: Scale) -> Table:
    """Return one row per game, ratios in percent, for print; aggregates in the footer.

    One agent has room for HNS and HWRNS; of several the scale alone is shown.
    """
    chosen = {"hns", "hwrns", scale.name} if len(agents) == 1 else {scale.name}
    measures = [name for name in _TITLES if name == "score" or name in chosen]

    def header(agent: Agent, measure: str) -> str:
        name = _TITLES[measure]
        return f"{agent['agent']} {name}" if len(agents) > 1 else name

    # A row a game
    records: dict[str, dict[str, Cell]] = {}
    for agent in agents:
        for row in agent["games"]:
            record = records.setdefault(
                row["game"],
                {"game": row["name"], **{key: row[key] for key in ("random", "human", "record")}},
            )
            for measure in measures:
                record[header(agent, measure)] = _in_percent(row[measure], measure)

    # The aggregates below
    footer = [
        {"game": title}
        | {
            header(agent, measure): 100 * agent["aggregates"][f"{measure}_{name}"]["value"]
            for agent in agents
            for measure in measures
            if f"{measure}_{name}" in agent["aggregates"]
        }
        for name, title in STATISTICS.items()
    ]
    if "hwrns" in measures:
        broken: dict[str, Cell] = {"game": "records broken (games)"} | {
            header(agent, "hwrns"): int(agent["aggregates"]["records_broken"]["value"])
            for agent in agents
            if "records_broken" in agent["aggregates"]
        }
        footer.append(broken)
    return Table.from_records(list(records.values()), footer)


def _in_percent(value: float | None, measure: str) -> float | None:
    return value if value is None or measure == "score" else 100 * value


def _yes_or_no(broken: bool | None) -> str | None:
    return None if broken is None else "yes" if broken else "no"
