"""Graphs of one's own: files with one edge a line, or with a matrix.

# ranks 0 to 3
0 1          both ways
1 2 0.25     with a weight, the same both ways
2 > 3        one way: 2 sends to 3

What other programs write is read as what they mean: see `edge_text`. Lines that do not say so go
both ways, but where something shows that they cannot: a comment above them says "directed", both
directions are named, weights of ranks' own only add up so, or networkx has written an edge that it
writes of directed graphs alone. Row i of a matrix, as numpy, pandas and networkx write it, has the
weights that rank i gives to what it receives, or 1 for each neighbor where links are both ways.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mlscale.core.data.text_files import read_text
from mlscale.core.errors import UserError
from mlscale.core.inputs import track_input
from mlscale.decentral.graphs.edge_text import Written, take_apart
from mlscale.decentral.graphs.links import Links
from mlscale.decentral.graphs.mixing import TOLERANCE, Mixing, Periodic, check_connected
from mlscale.decentral.graphs.weights import metropolis, uniform

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from mlscale.decentral.graphs.edge_text import Cells, EdgeText
    from mlscale.decentral.graphs.names import WeightsName

ROUNDED = 0.01
"""By how much a rank's own weight may differ from what its edges leave, having few digits."""


@dataclass(frozen=True, slots=True)
class Edge:
    """One line.

    Args:
        one: A rank; the sender when the edge is one way.
        other: Another; the receiver.
        one_way: Whether only `one` sends.
        weight: What the receiver gives it (both, when it is both ways); None for a rule's.
    """

    one: int
    other: int
    one_way: bool = False
    weight: float | None = None

    @property
    def links(self) -> list[tuple[int, int]]:
        """The pairs (receiver, sender)."""
        forward = (self.other, self.one)
        return [forward] if self.one_way else [forward, (self.one, self.other)]


def read_graph(path: Path, num_ranks: int, weights: WeightsName = "default") -> Periodic:
    """Return the graph in a file.

    Weights given in the file leave the rest of every rank's weight to its own value. Without any,
    the default is Metropolis's where all links are both ways, which keeps the mean, and uniform
    where not, which does not.

    Raises:
        UserError: The file cannot be read, a line is wrong, or the graph falls into parts.
    """
    track_input(path)
    text, _ = read_text(path)
    edges = parse_edges(text, num_ranks, str(path))
    name = f"file:{path}"
    given = [edge.weight is not None for edge in edges]
    if any(given):
        if weights != "default":
            raise UserError(
                f"{path} gives its own weights, so the {weights} rule has nothing to do",
                "leave the rule out, or the weights in the file",
            )
        mixing = _given(edges, num_ranks)
    else:
        pairs = [pair for edge in edges for pair in edge.links]
        links = Links.of(num_ranks, [to for to, _ in pairs], [sender for _, sender in pairs])
        symmetric = weights == "metropolis" or (weights == "default" and links.is_symmetric)
        mixing = metropolis(links, name) if symmetric else uniform(links)
    graph = Periodic(name, (mixing,))
    check_connected(graph)
    return graph


def matrix_edges(found: EdgeText, num_ranks: int) -> list[Written] | None:
    """Return what a matrix says of the edges, the ranks' own weights among them.

    Returns:
        None where the file is no matrix.

    Raises:
        UserError: A cell is no number, or the matrix says who is linked and not who sends.
    """
    rows = None if found.columns else _square(found.lines, num_ranks)
    if rows is None:
        return None
    values = [[_number(found, line, cell) for cell in cells] for line, cells in rows]
    turned = list(map(list, zip(*values, strict=True)))
    is_weighted = any(value not in (0, 1) for row in values for value in row)
    if num_ranks <= 3 and len(rows[0][0].cells) == num_ranks:  # without labels: edges as well?
        may_be_ranks = all(value % 1 == 0 for row in values for value in row[:2])
        is_flags = num_ranks == 3 and values == turned and not is_weighted
        if may_be_ranks and not is_flags:
            return None
    written = []
    for receiver, (line, _) in enumerate(rows):
        for sender, value in enumerate(values[receiver]):
            if not is_weighted and value != values[sender][receiver]:
                raise UserError(
                    f"{line.where}: {receiver} and {sender} are linked one way, and a matrix of 0 "
                    "and 1 does not say which",
                    f'write the edges, one a line: "{receiver} > {sender}" where {receiver} sends',
                )
            if value and (is_weighted or sender != receiver):
                weight = value if is_weighted else None
                written.append(Written(line.where, line.line, sender, receiver, None, weight))
    return written


def _square(lines: Sequence[Cells], num_ranks: int) -> list[tuple[Cells, Sequence[str]]] | None:
    """Return the rows of a matrix without their labels; None where lines are none."""
    if num_ranks < 2 or any(
        line.one_way is not None or line.attributes is not None for line in lines
    ):
        return None
    labels = [str(rank) for rank in range(num_ranks)]
    if len(lines) == num_ranks + 1 and list(lines[0].cells[-num_ranks:]) == labels:
        lines = lines[1:]
    widths = {len(line.cells) for line in lines}
    if len(lines) != num_ranks or len(widths) != 1:
        return None
    if widths == {num_ranks + 1} and [line.cells[0] for line in lines] == labels:
        return [(line, line.cells[1:]) for line in lines]
    return [(line, line.cells) for line in lines] if widths == {num_ranks} else None


def _number(found: EdgeText, line: Cells, cell: str) -> float:
    try:
        value = found.number(cell)
    except ValueError:
        value = None
    if value is None:
        raise UserError(
            f"{line.where}: not a number: {cell[:40]!r}", "a matrix has a number for every rank"
        )
    return value


def parse_edges(text: str, num_ranks: int, file: str) -> list[Edge]:
    """Return the edges in a text, in its order.

    Args:
        text: One edge a line, or a matrix; `#` begins a comment.
        num_ranks: Ranks there are, from 0.
        file: Its name, for errors.

    Raises:
        UserError: A line is malformed, or names an unknown rank or an edge that was there before;
            a weight is not above 0, is missing where others are given, or does not leave a rank
            what it keeps of its own value.
    """
    found = take_apart(text, file)
    written = matrix_edges(found, num_ranks)
    if written is None:
        written = found.written(num_ranks)
    own = [one for one in written if one.one == one.other]
    written = [one for one in written if one.one != one.other]
    if _are_flags(written, num_ranks):
        own, written = [], [dataclasses.replace(one, weight=None) for one in written]
    _check_weights(written)
    if found.is_directed or _is_directed(written, own):
        written = _directed(written)
    edges = _edges(written, num_ranks)
    _check_own(own, edges, num_ranks)
    return edges


def _are_flags(written: Sequence[Written], num_ranks: int) -> bool:
    """Return whether weights only say that there is an edge: all are 1, and too many for that."""
    if not written or any(one.weight != 1 for one in written):
        return False
    return max(_totals(written, num_ranks, one_way=bool(written[0].one_way))) > 1


def _check_weights(written: Sequence[Written]) -> None:
    """Refuse weights that no edge has."""
    for one in written:
        if one.weight is not None and not 0 < one.weight < math.inf:
            wrong = "negative" if one.weight < 0 else "out of range"
            raise UserError(
                f"{one.where}: the weight {one.weight:g} is {wrong}",
                "weights lie above 0, up to 1; leave an edge of weight 0 out",
            )
        if (one.weight is None) != (written[0].weight is None):
            raise UserError(
                f"{one.where}: some edges have weights and some have none",
                "give all of them, or none",
            )


def _is_directed(written: Sequence[Written], own: Sequence[Written]) -> bool:
    """Return whether edges that do not say so can only go one way."""
    plain = [one for one in written if one.one_way is None]
    pairs = {(one.one, one.other) for one in plain}
    if pairs and all((other, one) in pairs for one, other in pairs):
        return True
    if plain and plain[0].is_networkx:
        # It names an undirected edge with the first of its ends, and never comes back to that.
        done: set[int] = set()
        last = plain[0].one
        for one in plain:
            if one.one != last:
                done.add(last)
                last = one.one
            if one.other in done:
                return True
    kept = {one.one: one.weight or 0.0 for one in own if one.weight is not None}
    if not kept or any(one.weight is None for one in written):
        return False
    num_ranks = 1 + max(max(one.one, one.other) for one in (*written, *own))

    def add_up(*, one_way: bool) -> bool:
        totals = _totals(written, num_ranks, one_way=one_way)
        return all(abs(totals[rank] + weight - 1) <= ROUNDED for rank, weight in kept.items())

    return add_up(one_way=True) and not add_up(one_way=False)


def _totals(written: Iterable[Written], num_ranks: int, *, one_way: bool) -> list[float]:
    """Return what weights add up to for every rank that receives.

    Args:
        written: The edges.
        num_ranks: Ranks there are.
        one_way: Of edges that do not say it.
    """
    totals = [0.0] * num_ranks
    for one in written:
        totals[one.other] += one.weight or 0.0
        if not (one_way if one.one_way is None else one.one_way):
            totals[one.one] += one.weight or 0.0
    return totals


def _directed(written: Sequence[Written]) -> list[Written]:
    """Return edges that all say which way they go, one for two that go to and fro alike."""
    weights = {(one.one, one.other): one.weight for one in written if one.one_way is None}
    seen: set[tuple[int, int]] = set()
    found = []
    for one in written:
        if one.one_way is not None:
            found.append(one)
            continue
        pair, back = (one.one, one.other), (one.other, one.one)
        is_alike = back in weights and weights[back] == one.weight
        if is_alike and back in seen and pair not in seen:
            seen.add(pair)
            continue
        seen.add(pair)
        found.append(dataclasses.replace(one, one_way=not is_alike))
    return found


def _edges(written: Sequence[Written], num_ranks: int) -> list[Edge]:
    """Return the edges, none of them twice, whose weights leave every rank something."""
    edges: list[Edge] = []
    line_of: dict[tuple[int, int], int] = {}
    totals = [0.0] * num_ranks
    for one in written:
        edge = Edge(one.one, one.other, bool(one.one_way), one.weight)
        for receiver, sender in edge.links:
            if (receiver, sender) in line_of:
                earlier = line_of[receiver, sender]
                raise UserError(
                    f"{one.where}: {sender} sends to {receiver} already on line {earlier}",
                    'name every edge once; without > it goes both ways, unless "# directed" stands '
                    "above all",
                )
            line_of[receiver, sender] = one.line
            totals[receiver] += edge.weight or 0.0
            if totals[receiver] > 1 + TOLERANCE:
                raise UserError(
                    f"{one.where}: the weights that rank {receiver} gives others add up to "
                    f"{totals[receiver]:.6g}, so its row cannot sum to 1",
                    "what they leave of 1 is a rank's own weight; make them smaller",
                )
        edges.append(edge)
    return edges


def _check_own(own: Sequence[Written], edges: Sequence[Edge], num_ranks: int) -> None:
    """Refuse weights of ranks' own values that are not what their edges leave."""
    totals = [0.0] * num_ranks
    for edge in edges:
        for receiver, _ in edge.links:
            totals[receiver] += edge.weight or 0.0
    for one in own:
        if one.weight is not None and abs(totals[one.one] + one.weight - 1) > ROUNDED:
            raise UserError(
                f"{one.where}: the weights of rank {one.one} add up to "
                f"{totals[one.one] + one.weight:.6g} with its own, not to 1",
                "leave its own out: every rank keeps what its edges leave of its weight",
            )


def _given(edges: list[Edge], num_ranks: int) -> Mixing:
    """Return the round with the weights of the file."""
    rows: list[list[tuple[int, float]]] = [[] for _ in range(num_ranks)]
    for edge in edges:
        for receiver, sender in edge.links:
            rows[receiver].append((sender, edge.weight or 0.0))
    for rank, row in enumerate(rows):
        own = 1 - math.fsum(weight for _, weight in row)
        row.append((rank, own if abs(own) > TOLERANCE else 0.0))
    return Mixing.from_rows(rows)
