"""Tokenize edge lists written by networkx, by spreadsheets or by hand."""

from __future__ import annotations

import ast
import contextlib
import re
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
}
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
    """

    where: str
    line: int
    first: int
    second: int
    is_directed: bool | None
    weight: float | None
    is_networkx: bool = False


@dataclass(frozen=True, slots=True)
class TokenizedEdgeList:
    """An edge list file, split into lines and cells.

    Attributes:
        lines: The nonempty lines, excluding the header.
        columns: The column index of each header field. Empty without a header.
        decimal: The decimal separator.
        is_directed: Whether a leading comment declares the graph as directed.
    """

    lines: list[TokenizedLine]
    columns: dict[str, int]
    decimal: DecimalSeparator
    is_directed: bool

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
        return RawEdge(line.where, line.line, first, second, one_way, value, is_networkx)

    def _parse_rank(self, cell: str, line: TokenizedLine, num_ranks: int) -> int:
        value: float | None = None
        with contextlib.suppress(ValueError):
            # Fast path for plain integers: a file can have a million of them.
            is_plain = cell.isascii() and cell.isdecimal()
            value = int(cell[:10]) if is_plain else parse_number(cell, self.decimal)
        if value is None or value % 1 or not cell.isascii():
            raise line.make_error()
        if not 0 <= value < num_ranks:
            looks_one_based = all(
                cell.strip("0.") for other_line in self.lines for cell in other_line.cells[:2]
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


def tokenize_edge_list(text: str, file: str) -> TokenizedEdgeList:
    """Split an edge list into cells, detecting its delimiter, header and decimal separator.

    Raises:
        UserError: The networkx attributes of an edge are malformed.
    """
    name = escape_control_chars(file)
    contents: list[tuple[int, str]] = []
    is_directed = False
    for number, line in enumerate(text.split("\n"), start=1):
        content = escape_control_chars(COMMENT_PATTERN.sub("", line).strip(), keep="\t")
        if content:
            contents.append((number, content))
        elif not contents:
            is_directed = is_directed or DIRECTED_HEADER_PATTERN.search(line) is not None
    if contents and re.fullmatch(r'"?sep=.?"?', contents[0][1]):  # Excel's delimiter declaration
        del contents[0]
    delimiter = _detect_delimiter(
        [NETWORKX_ATTRIBUTES_PATTERN.sub("", content) for _, content in contents]
    )
    lines = [
        _tokenize_line(f"{name}, line {number}", number, content, delimiter)
        for number, content in contents
    ]
    columns = _parse_header(lines[0]) if lines else {}
    if columns:
        del lines[0]
    cells = (cell for line in lines for cell in line.cells if "." in cell or "," in cell)
    decimal = detect_decimal_separator(cells, semicolons=delimiter == ";")
    return TokenizedEdgeList(lines, columns, "." if decimal == "?" else decimal, is_directed)


def _detect_delimiter(contents: list[str]) -> str | None:
    """Return the delimiter that all lines use, or None for whitespace."""
    for delimiter in "\t;|,":
        splits = [content.partition(delimiter) for content in contents]
        if splits and all(
            separator and not re.search(r"\S\s+\S", first_cell)
            for first_cell, separator, _ in splits
        ):
            return delimiter
    return None


def _tokenize_line(where: str, line: int, content: str, delimiter: str | None) -> TokenizedLine:
    attributes = None
    rest = content
    if match := NETWORKX_ATTRIBUTES_PATTERN.search(content):
        rest = content[: match.start()].rstrip(f" \t{delimiter or ''}")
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
        weight = weight.strip(f" \t{delimiter or ''}")
        cells = (one, other, weight) if weight else (one, other)
        return TokenizedLine(
            where,
            line,
            content,
            cells,
            UNDIRECTED_ARROW_PATTERN.fullmatch(arrow) is None,
            attributes,
        )
    parts = [part.strip().strip("\"'").strip() for part in rest.split(delimiter)]
    while parts and not parts[-1]:  # spreadsheets write trailing delimiters
        parts.pop()
    return TokenizedLine(where, line, content, tuple(parts), None, attributes)


def _parse_header(first: TokenizedLine) -> dict[str, int]:
    """Return the column index of each field, or {} if the first line is not a header."""
    names = [normalize_column_name(cell) for cell in first.cells]
    indices = {
        field: next(index for index, name in enumerate(names) if name in aliases)
        for field, aliases in HEADER_COLUMN_NAMES.items()
        if not aliases.isdisjoint(names)
    }
    return indices if {"one", "other"} <= indices.keys() else {}
