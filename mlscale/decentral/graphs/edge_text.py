"""Tokenize edge lists with spaces, arrows or networkx attributes, and parse the cells of any."""

from __future__ import annotations

import ast
import contextlib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction

from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.numbers import DecimalSeparator, detect_decimal_separator, parse_number
from mlscale.core.errors import UserError
from mlscale.core.system.safe_text import escape_control_chars

EDGE_FORMAT_HINT = (
    'write "0 1", "0 1 0.25" with a weight, or "0 > 1" for a directed edge from 0 to 1'
)
COMMENT_PATTERN = re.compile(r"^\s*(%|//).*|#.*")
DIRECTED_HEADER_PATTERN = re.compile(
    r"\b(directed|asym)\b", re.IGNORECASE
)  # SNAP and KONECT headers
NETWORKX_ATTRIBUTES_PATTERN = re.compile(r"\{[^{}]*\}\s*$")
ARROW_EDGE_PATTERN = re.compile(
    r"(\S+?)\s*(<-+>|-*->|=>|>|<-+|→|←|↔|--|(?<=\s)-(?=\s)|(?<=\d)-(?=\d))\s*([+-]?[\w.]+)(.*)"
)
REVERSED_ARROW_PATTERN = re.compile("<-+|←")
UNDIRECTED_ARROW_PATTERN = re.compile("<-+>|↔|--?")
HEADER_COLUMN_NAMES = {
    "one": {"source", "from", "sender", "src", "u", "i", "node1", "start"},
    "other": {"target", "to", "receiver", "dst", "destination", "v", "j", "node2", "end"},
    "weight": {"weight", "w", "value"},
    "kind": {"type"},  # Gephi: Directed or Undirected
    "round": {"round", "rounds", "roundid", "roundindex", "step", "timestep", "iteration", "phase"},
}
KNOWN_COLUMN_NAMES = frozenset[str]().union(*HEADER_COLUMN_NAMES.values())
NUMBER_PATTERN = re.compile(r"\s*[-+]?[\d.][\d.,/e+-]*\s*", re.IGNORECASE)
FIELD_SEPARATORS = " \t,;|"
MAX_QUOTED_CHARS = 40
"""Maximum number of characters of a line that an error message quotes."""


@dataclass(frozen=True, slots=True)
class TokenizedLine:
    """One line of an edge list, split into cells.

    Attributes:
        where: The file and line, for error messages.
        line: The line number.
        text: The original text without its comment.
        cells: The fields of the line.
        is_directed: Whether the line has a directed arrow, or None if it has no arrow.
        attributes: The networkx edge attributes, or None.
    """

    where: str
    line: int
    text: str
    cells: tuple[str, ...]
    is_directed: bool | None = None
    attributes: dict[str, object] | None = None

    def make_error(self) -> UserError:
        """Build the error for a line that is not a valid edge."""
        text = (
            self.text
            if len(self.text) <= MAX_QUOTED_CHARS
            else self.text[:MAX_QUOTED_CHARS] + "..."
        )
        return UserError(f"{self.where}: invalid edge: {text!r}", EDGE_FORMAT_HINT)


@dataclass(frozen=True, slots=True)
class RawEdge:
    """An edge as written in the file, before validation.

    Attributes:
        where: The file and line, for error messages.
        line: The line number.
        first: The first rank.
        second: The second rank.
        is_directed: Whether the edge is directed from `first` to `second`, or None if unspecified.
        weight: The edge weight, or None.
        is_networkx: Whether the line ends with a networkx attribute dict.
        round_number: The gossip round in which the edge is used, or None in a static graph.
    """

    where: str
    line: int
    first: int
    second: int
    is_directed: bool | None
    weight: float | None
    is_networkx: bool = False
    round_number: int | None = None


@dataclass(frozen=True, slots=True)
class TokenizedEdgeList:
    """An edge list file, split into lines and cells.

    Attributes:
        lines: The nonempty lines, excluding the header.
        columns: The column index of each header field. Empty without a header.
        decimal: The decimal separator.
        is_directed: Whether a leading comment declares the graph as directed.
        header: The names of all columns. Empty without a header.
    """

    lines: list[TokenizedLine]
    columns: dict[str, int]
    decimal: DecimalSeparator
    is_directed: bool
    header: tuple[str, ...] = ()

    @property
    def unused_columns(self) -> list[str]:
        """The names of the columns and networkx attributes that do not affect the graph."""
        used = self.columns.values()
        names = [name for index, name in enumerate(self.header) if name and index not in used]
        for line in self.lines:
            known = ("weight", _find_round_attribute(line))
            names += [str(name) for name in line.attributes or () if name not in known]
        return list(dict.fromkeys(names))

    def parse_raw_edges(self, num_ranks: int) -> list[RawEdge]:
        """Parse each line as an edge.

        Raises:
            UserError: A line is not a valid edge, or a rank is out of range.
        """
        return [self._parse_edge(line, num_ranks) for line in self.lines]

    def _parse_edge(self, line: TokenizedLine, num_ranks: int) -> RawEdge:
        cells = line.cells
        columns = self.columns
        one_way = line.is_directed
        if columns:
            if max(columns["one"], columns["other"]) >= len(cells):
                raise line.make_error()
            one, other, weight = (
                cells[columns[name]] if columns.get(name, len(cells)) < len(cells) else ""
                for name in ("one", "other", "weight")
            )
            if columns.get("kind", len(cells)) < len(cells):
                one_way = normalize_column_name(cells[columns["kind"]]) == "directed"
        elif len(cells) in (2, 3):
            one, other = cells[:2]
            weight = cells[2] if len(cells) == 3 else ""
        else:
            raise line.make_error()
        first, second = (self._parse_rank(cell, line, num_ranks) for cell in (one, other))
        if line.attributes is not None and "weight" in line.attributes:
            weight = str(line.attributes["weight"])
        value = self._parse_weight(weight, line)
        is_networkx = line.attributes is not None
        number = self._parse_round(line)
        return RawEdge(line.where, line.line, first, second, one_way, value, is_networkx, number)

    def _parse_round(self, line: TokenizedLine) -> int | None:
        if line.attributes is not None and (name := _find_round_attribute(line)):
            cell = str(line.attributes[name])
        elif (index := self.columns.get("round")) is not None:
            cell = line.cells[index] if index < len(line.cells) else ""
        else:
            return None
        with contextlib.suppress(ValueError):
            value = parse_number(cell, self.decimal)
            if value is not None and value >= 0 and value % 1 == 0:
                return int(value)
        raise UserError(
            f"{line.where}: invalid round: {cell[:MAX_QUOTED_CHARS]!r}",
            "number the rounds 0, 1, 2, ..., and list an edge once for each round that uses it",
        )

    def _parse_rank(self, cell: str, line: TokenizedLine, num_ranks: int) -> int:
        value: float | None = None
        with contextlib.suppress(ValueError):
            # Fast path for plain integers: a file can have a million of them.
            is_plain = cell.isascii() and cell.isdecimal()
            value = int(cell[:10]) if is_plain else parse_number(cell, self.decimal)
        if value is None or value % 1 or not cell.isascii():
            raise line.make_error()
        if not 0 <= value < num_ranks:
            rank_columns = (self.columns.get("one", 0), self.columns.get("other", 1))
            looks_one_based = all(
                other_cell.strip("0.")
                for other_line in self.lines
                for index, other_cell in enumerate(other_line.cells)
                if index in rank_columns
            )
            raise UserError(
                f"{line.where}: rank {int(value)} is out of range for {num_ranks} ranks",
                f"ranks are numbered from 0 to {num_ranks - 1}"
                + (
                    "; this file seems to start at 1"
                    if looks_one_based and value == num_ranks
                    else ""
                ),
            )
        return int(value)

    def _parse_weight(self, cell: str, line: TokenizedLine) -> float | None:
        if not cell:
            return None
        try:
            weight = self.parse_number(cell)
        except ValueError:
            weight = None
        if weight is None:
            raise UserError(
                f"{line.where}: invalid weight: {cell[:MAX_QUOTED_CHARS]!r}", EDGE_FORMAT_HINT
            )
        return weight

    def parse_number(self, cell: str) -> float | None:
        """Parse a number such as 0.25, 0,25 or 1/4. Return None for a missing value.

        Raises:
            ValueError: The cell is not a number.
        """
        if re.fullmatch("[0-9]{1,9}/0*[1-9][0-9]{0,8}", cell):
            return float(Fraction(cell))
        return parse_number(cell, self.decimal)


def _find_round_attribute(line: TokenizedLine) -> str | None:
    """Return the name of the networkx attribute that numbers an edge's round, if it has one."""
    for name in line.attributes or ():
        if normalize_column_name(str(name)) in HEADER_COLUMN_NAMES["round"]:
            return name
    return None


def tokenize_edge_list(text: str, file: str) -> TokenizedEdgeList:
    """Split an edge list that is not a table into cells, and detect its header.

    Raises:
        UserError: The networkx attributes of an edge are malformed.
    """
    name = escape_control_chars(file)
    contents: list[tuple[int, str]] = []
    commented = {}
    is_directed = False
    for number, line in enumerate(text.split("\n"), start=1):
        if COMMENT_PATTERN.search(line):
            commented[number] = [escape_control_chars(line, keep="\t")]
        content = escape_control_chars(COMMENT_PATTERN.sub("", line).strip(), keep="\t")
        if content:
            contents.append((number, content))
        elif not contents:
            is_directed = is_directed or DIRECTED_HEADER_PATTERN.search(line) is not None
    lines = [
        _tokenize_line(f"{name}, line {number}", number, content) for number, content in contents
    ]
    lines = restore_header(lines, commented)
    columns = parse_header(lines[0].cells) if lines else {}
    header = lines.pop(0).cells if columns else ()
    return TokenizedEdgeList(lines, columns, detect_weight_separator(lines), is_directed, header)


def restore_header(
    lines: list[TokenizedLine], commented: Mapping[int, Sequence[str]]
) -> list[TokenizedLine]:
    """Restore a header that was removed as a comment, entirely or in part.

    `numpy.savetxt` writes `# round,source,target`, and a spreadsheet may have `Round #`. Such a
    line is the header if it names the columns of the first edge, unlike `# edges from 0 to 3`.

    Args:
        lines: The lines of a file without their comments.
        commented: The original cells of the lines that had a comment, by line number.
    """
    first = next((line for line in lines if sum(map(is_number, line.cells)) > 1), None)
    if first is None or first.is_directed is not None:  # arrows have no columns
        return lines
    headers = {line.line for line in lines if line.line < first.line and parse_header(line.cells)}
    for number in sorted(commented, reverse=True):
        if number >= first.line or not headers <= {number}:
            continue
        names = _parse_commented_names(commented[number])
        is_comment = all(line.line != number for line in lines)
        # The last columns, such as a weight, may be empty in the first edge.
        may_be_wider = is_comment and all(map(is_column_name, names))
        fits = len(names) == len(first.cells) or (may_be_wider and len(names) > len(first.cells))
        if fits and _names_each_rank_once(names):
            header = TokenizedLine(first.where, number, " ".join(names), names)
            others = (line for line in lines if line.line != number)
            return sorted([header, *others], key=lambda line: line.line)
    return lines


def _parse_commented_names(row: Sequence[str]) -> tuple[str, ...]:
    cells = clean_cells(row)
    if len(cells) == 1:  # NumPy writes a header as it is given, whatever its own delimiter
        text = cells[0].lstrip("#%/ \t")
        cells = tuple(re.split("[,;|]", text) if re.search("[,;|]", text) else text.split())
        cells = tuple(cell for cell in cells if cell != "#")
    return clean_cells(cell.lstrip("#%/ ").partition("#")[0] for cell in cells)


def _names_each_rank_once(names: Sequence[str]) -> bool:
    """Return whether one column names each end of an edge, which rules out `# i to j`."""
    normalized = [normalize_column_name(name) for name in names]
    return all(
        sum(name in HEADER_COLUMN_NAMES[field] for name in normalized) == 1
        for field in ("one", "other")
    )


def is_column_name(cell: str) -> bool:
    """Return whether a cell is one of the names that a header can have."""
    return normalize_column_name(cell) in KNOWN_COLUMN_NAMES


def is_number(cell: str) -> bool:
    """Return whether a cell looks like a number in any notation."""
    return NUMBER_PATTERN.fullmatch(cell) is not None


def detect_weight_separator(
    lines: Iterable[TokenizedLine], *, semicolons: bool = False
) -> DecimalSeparator:
    """Return the decimal separator of a file's weights. A weight has no thousands separator."""
    cells = (cell for line in lines for cell in line.cells if "." in cell or "," in cell)
    decimal = detect_decimal_separator(cells, semicolons=semicolons)
    return "." if decimal == "?" else decimal


def _tokenize_line(where: str, line: int, content: str) -> TokenizedLine:
    attributes = None
    rest = content
    if match := NETWORKX_ATTRIBUTES_PATTERN.search(content):
        rest = content[: match.start()].rstrip(FIELD_SEPARATORS)
        try:
            attributes = ast.literal_eval(match[0].strip())
        except (ValueError, SyntaxError):
            attributes = None
        if not isinstance(attributes, dict):
            raise TokenizedLine(where, line, content, ()).make_error()
    arrow_match = ARROW_EDGE_PATTERN.fullmatch(rest)
    if arrow_match:
        one, arrow, other, weight = arrow_match.groups()
        if REVERSED_ARROW_PATTERN.fullmatch(arrow):
            one, other = other, one
        weight = weight.strip(FIELD_SEPARATORS)
        cells = (one, other, weight) if weight else (one, other)
        return TokenizedLine(
            where,
            line,
            content,
            cells,
            UNDIRECTED_ARROW_PATTERN.fullmatch(arrow) is None,
            attributes,
        )
    # networkx can write a delimiter, but does not quote the commas in its attributes.
    parts = rest.split() if attributes is None else re.split(f"[{FIELD_SEPARATORS}]+", rest)
    return TokenizedLine(where, line, content, clean_cells(parts), None, attributes)


def clean_cells(cells: Iterable[str]) -> tuple[str, ...]:
    """Strip spaces and quotes, and drop the trailing empty cells that spreadsheets write."""
    stripped = [cell.strip().strip("\"'").strip() for cell in cells]
    while stripped and not stripped[-1]:
        stripped.pop()
    return tuple(stripped)


def parse_header(cells: Iterable[str]) -> dict[str, int]:
    """Return the column index of each field, or {} if the cells are not a header.

    Raises:
        UserError: The edges are listed by epoch.
    """
    names = [normalize_column_name(cell) for cell in cells]
    indices = {
        field: next(index for index, name in enumerate(names) if name in aliases)
        for field, aliases in HEADER_COLUMN_NAMES.items()
        if not aliases.isdisjoint(names)
    }
    if not {"one", "other"} <= indices.keys():
        return {}
    if "epoch" in names:
        raise UserError(
            "an edge list cannot have an 'epoch' column, because its graph repeats in every epoch",
            "rename it to 'round' for one graph per step, or use FILE.py:FUNCTION as the graph",
        )
    if "round" in names:  # e.g. next to a "phase" column, which is then unused
        indices["round"] = names.index("round")
    return indices
