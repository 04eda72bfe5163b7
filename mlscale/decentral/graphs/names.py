"""Parse topology names. Standard library only: `--help` imports this."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.errors import UserError, make_unknown_name_error
from mlscale.core.user_code.trust import is_class_reference

WeightingRuleName = Literal["default", "uniform", "metropolis"]
MixingFormName = Literal["plain", "lazy", "damped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyFamily:
    """A family of built-in topologies.

    Attributes:
        pattern: The name, with a letter for its parameter, e.g. "lattice-K".
        description: A one-line description of each rank's neighbors.
        weights: The default weighting rule, or "own" if the family defines fixed weights.
        min_parameter: The minimum of the parameter, or None if the family has no parameter.
        example: A valid parameter value.
    """

    pattern: str
    description: str
    weights: Literal["uniform", "metropolis", "own"] = "uniform"
    min_parameter: int | None = None
    example: int = 0

    @property
    def stem(self) -> str:
        """The family name without its parameter."""
        return self.pattern if self.min_parameter is None else self.pattern.rsplit("-", 1)[0]

    def format_name(self, number: int | None = None) -> str:
        """Return a topology name with the given parameter, or with the example value by default."""
        if self.min_parameter is None:
            return self.pattern
        return f"{self.stem}-{self.example if number is None else number}"


TOPOLOGY_FAMILIES = (
    TopologyFamily(
        pattern="complete", description="all other ranks; one round gives the exact mean"
    ),
    TopologyFamily(pattern="ring", description="the two adjacent ranks on a ring"),
    TopologyFamily(pattern="torus", description="four neighbors on a 2D grid with wraparound"),
    TopologyFamily(
        pattern="grid",
        description="up to four neighbors on a 2D grid without wraparound",
        weights="metropolis",
    ),
    TopologyFamily(pattern="exp", description="directed exponential graph: offsets 1, 2, 4, ..."),
    TopologyFamily(
        pattern="exp_sym",
        description="symmetric exponential graph: offsets 1, 2, 4, ... in both directions",
    ),
    TopologyFamily(
        pattern="hypercube",
        description="ranks that differ in one bit; needs a power-of-two world size",
    ),
    TopologyFamily(
        pattern="lattice-K",
        description="the K nearest ranks on a ring (K even); complete if K >= ranks - 1",
        min_parameter=2,
        example=4,
    ),
    TopologyFamily(
        pattern="star", description="rank 0 is connected to all other ranks", weights="metropolis"
    ),
    TopologyFamily(
        pattern="onepeer",
        description="one-peer exponential graph: offset 1, then 2, then 4, ... (directed)",
    ),
    TopologyFamily(
        pattern="base-K",
        description="up to K - 1 peers per round; one period gives the exact mean",
        weights="own",
        min_parameter=2,
        example=3,
    ),
    TopologyFamily(
        pattern="equi-M",
        description="EquiStatic: peers at M random offsets (directed)",
        weights="own",
        min_parameter=1,
        example=4,
    ),
    TopologyFamily(pattern="matching", description="one random partner, resampled every round"),
)
FILE_TOPOLOGY_DESCRIPTION = (
    'edge list file with one edge per line: "0 1", "0 1 0.25" or "0 > 1" (directed)'
)


@dataclass(frozen=True, slots=True)
class ParsedGraphName:
    """A parsed name of a built-in topology.

    Attributes:
        family: The topology family.
        number: The parameter after the dash, or 0 if there is none.
    """

    family: TopologyFamily
    number: int = 0


def format_available_graphs(extra_names: tuple[str, ...] = ()) -> str:
    """List the built-in topologies and any extra names, for an error hint."""
    patterns = (family.pattern for family in TOPOLOGY_FAMILIES)
    return "available graphs: " + ", ".join(
        [*patterns, *extra_names, "file:PATH", "FILE.py:FUNCTION"]
    )


def is_graph_function(name: str) -> bool:
    """Return whether a topology name has the form `FILE.py:FUNCTION` or `module:function`."""
    return not name.startswith("file:") and is_class_reference(name)


def parse_graph_name(name: str, extra_names: tuple[str, ...] = ()) -> ParsedGraphName | Path:
    """Parse a topology name, returning the path for "file:PATH".

    `extra_names` are also listed in the hint for an unknown name.

    Raises:
        UserError: The name is unknown or a function's, or its parameter is missing, too small or
            odd.
    """
    if is_graph_function(name):
        raise UserError(
            f"expected a built-in topology or file:PATH, got the function {name}",
            "pass a function to Gossip or --graph; inside another function, import and call it",
        )
    if name.startswith("file:"):
        if name == "file:":
            raise UserError("missing path after 'file:'", "write file:PATH, e.g. file:my_edges.txt")
        return Path(name.removeprefix("file:"))
    stem, dash, tail = name.rpartition("-")
    for family in TOPOLOGY_FAMILIES:
        if family.min_parameter is None and name == family.pattern:
            return ParsedGraphName(family)
        if family.min_parameter is not None and family.stem in (name, stem):
            return ParsedGraphName(family, _parse_parameter(name, family, tail if dash else ""))
    number = int(tail) if re.fullmatch("[0-9]{1,9}", tail) else None
    choices = [*(family.format_name(number) for family in TOPOLOGY_FAMILIES), *extra_names]
    raise make_unknown_name_error(
        "graph", name, choices, listing=format_available_graphs(extra_names)
    )


def _parse_parameter(name: str, family: TopologyFamily, text: str) -> int:
    """Parse and validate the integer parameter of a topology name."""
    hint = f"e.g. {family.format_name()}: {family.description}"
    if not re.fullmatch("[0-9]{1,9}", text):
        raise UserError(f"graph {name!r} needs an integer after {family.stem}-", hint)
    number = int(text)
    minimum = family.min_parameter or 0
    if number < minimum:
        raise UserError(f"graph {name!r} needs an integer >= {minimum} after {family.stem}-", hint)
    if family.stem == "lattice" and number % 2:
        nearest = f"{family.format_name(number - 1)} or {family.format_name(number + 1)}"
        raise UserError(f"graph {name!r} needs an even number of neighbors", f"use {nearest}")
    return number
