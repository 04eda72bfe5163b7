"""Terminal summaries of `mlscale atari`."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from mlscale.core.report.blocks import Column
from mlscale.core.report.numbers import compact
from mlscale.core.summary import (
    Document,
    StyledText,
    SummaryBlock,
    plain_table,
    short_table,
    to_plain_text,
)
from mlscale.rl.atari.report.figure_games import ranked_games
from mlscale.rl.atari.report.labels import counted_games, with_labels
from mlscale.rl.atari.report.tables import (
    COMPARED,
    agents_table,
    aggregates_table,
    compared_table,
    games_table,
    improvement_table,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mlscale.rl.atari.measures.scales import Scale


BAR_WIDTH = 12
MAX_SIDE_BY_SIDE = 5


def summarize_games(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the games with their reference scores."""
    scores = ("random", "human", "record")
    table = plain_table("game", "ALE id", *scores, right=scores)
    for row in document["tables"]["games"]:
        shown = (
            "-" if row[name] is None else f"{row[name]:,}".removesuffix(".0") for name in scores
        )
        table.add_row(row["name"], row["ale_id"], *shown)
    yield table
    yield f"records: {document['protocol']['records']}"
    yield str(document["protocol"]["references"])


def summarize_agents(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the agents that can be played and the published ones."""
    table = plain_table("to play", "")
    for row in document["tables"]["runnable"]:
        table.add_row(row["agent"], row["description"])
    table.add_row("module:factory", "code of your own")
    table.add_row("FILE.pt2", "a torch.export program (--trust)")
    table.add_row("FILE.zip", "a Stable-Baselines3 policy")
    table.add_row("FILE.cleanrl_model", "a model of CleanRL")
    yield table
    yield ""
    table = plain_table("published", "games", "frames", "protocol", right=("games", "frames"))
    for row in document["tables"]["published"]:
        table.add_row(
            row["agent"],
            str(row["games"]),
            to_plain_text(compact(row["frames"])),
            row["protocol"],
        )
    yield table
    yield "--json shows papers, sources and caveats"


def summarize_score(document: Document) -> Iterator[SummaryBlock]:
    """Summarize the scores of one agent or of several."""
    from mlscale.rl.atari.measures.atari5 import PREDICTED
    from mlscale.rl.atari.measures.scales import scales_of

    tables = with_labels(document["tables"])
    agents, scales = tables["agents"], scales_of(document["config"]["metric"])
    names = {name for scale in scales for name in COMPARED[scale.name]}
    if len(agents) == 1:
        yield from _summarize_games(agents[0], scales[0])
    elif len(agents) > MAX_SIDE_BY_SIDE or not any(agent["num_resamples"] for agent in agents):
        names = set()
        for scale in scales:
            yield short_table(compared_table(agents, scale))
            yield ""

    # A row an aggregate has room for its interval
    aggregates = aggregates_table(agents, {*names, PREDICTED})
    if aggregates.rows:
        yield short_table(aggregates)
        yield ""
    yield short_table(agents_table(agents, scales[0]))
    if len(agents) > MAX_SIDE_BY_SIDE:
        yield "games side by side, P(X > Y) and any intervals: in the report and --json"
    elif len(agents) > 1:
        yield from _summarize_pairs(agents, scales[0], tables["improvement"])
    yield from _summarize_conventions(document["protocol"], agents, scales)


def summarize_compare(document: Document) -> Iterator[SummaryBlock]:
    """Summarize agents side by side."""
    yield from summarize_score(document)


def summarize_eval(document: Document) -> Iterator[SummaryBlock]:
    """Summarize an evaluation; when nothing could be played there is nothing to draw."""
    if "agents" in document["tables"]:
        yield from summarize_score(document)


def _summarize_games(agent: dict[str, Any], scale: Scale) -> Iterator[SummaryBlock]:
    """Summarize an agent's games, the best first, with a bar each."""
    rows = sorted(
        agent["games"], key=lambda row: (row[scale.name] is None, -(row[scale.name] or 0))
    )
    table = games_table([{**agent, "games": rows}], scale)
    width = BAR_WIDTH // 2 if agent["num_resamples"] else BAR_WIDTH
    table = dataclasses.replace(
        table,
        columns=(*table.columns, Column("bar", short=f"0{'':{width - 2}}1")),
        rows=tuple(
            (*cells, _bar(row[scale.name], width))
            for cells, row in zip(table.rows, rows, strict=True)
        ),
    )
    drawn = short_table(table)
    drawn.columns[-1].style = "cyan"
    yield drawn
    yield ""


def _bar(value: float | None, width: int) -> str:
    """Return a bar from 0 to 100 %, a star where that is reached."""
    eighths = round(min(max(value or 0.0, 0.0), 1.0) * width * 8)
    full, part = divmod(eighths, 8)
    return "█" * full + (" ▏▎▍▌▋▊▉"[part] if part else "") + (" *" if value and value >= 1 else "")


def _summarize_pairs(
    agents: list[dict[str, Any]], scale: Scale, improvement: list[dict[str, Any]]
) -> Iterator[SummaryBlock]:
    """Summarize the games of a few agents side by side, the best in bold, and who beats whom."""
    names = [agent["agent"] for agent in agents]
    table, percent = plain_table(f"{scale.title}, %", *names, right=names), Column("", "percent")
    for game, values in sorted(ranked_games(agents, scale)):
        best = max(value for value in values if value is not None)
        styles = ("bold" if value == best else "" for value in values)
        shown = (to_plain_text(percent.show(value)) for value in values)
        table.add_row(game, *map(StyledText, shown, styles))
    for part in (table, short_table(improvement_table(improvement))):
        yield ""
        yield part


def _summarize_conventions(
    protocol: dict[str, Any], agents: list[dict[str, Any]], scales: Sequence[Scale]
) -> Iterator[SummaryBlock]:
    """Say which list, clip and ties rule the numbers hold under, and which games count."""
    if "sticky_prob" in protocol:
        actions = "all 18 actions" if protocol["full_actions"] else "the game's own actions"
        yield (
            f"protocol {protocol['name']}: sticky {protocol['sticky_prob']}, {actions}, "
            f"cap {protocol['max_frames']:,} frames"
            + (f", stuck after {protocol['stuck_frames']:,}" if protocol["stuck_frames"] else "")
        )
    clip = "at 200 %" if protocol["saber_clip"] == "upper" else "to 0..200 %"
    ties = "count as broken" if protocol["ties"] == "count" else "do not count"
    yield f"records {protocol['records']}; SABER clipped {clip}; ties {ties}"
    for scale in scales:
        yield f"{scale.title}: 100 % is the {scale.full}"
    for name, games in counted_games(agents).items():
        yield f"{name}: {games}"
