"""Read edge lists and matrices that are delimited tables, with the parser of all other tables.

    Ring of four ranks,,        a title
    source,target,weight        an optional header
    0,1,0.25  # a comment
    ,,                          an empty row

`open_table` requires a header and has no comments between rows, so this module uses its two
parts, `delimited` and `header`.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence

from mlscale.core.data.delimited import detect_dialect, iter_delimited_rows
from mlscale.core.data.header import find_header
from mlscale.core.data.tables import HEADER_SEARCH_ROWS
from mlscale.core.data.text_files import TextFile
from mlscale.core.system.safe_text import escape_control_chars
from mlscale.decentral.graphs.edge_text import (
    COMMENT_PATTERN,
    DIRECTED_HEADER_PATTERN,
    NETWORKX_ATTRIBUTES_PATTERN,
    TokenizedEdgeList,
    TokenizedLine,
    clean_cells,
    detect_weight_separator,
    is_column_name,
    is_number,
    parse_header,
    restore_header,
)

UNDELIMITED_EDGE_PATTERN = re.compile(r"""["']?[\d.]+["']?( +["']?[\d.]|\s*[-<>=→←↔])""")
"""The start of an edge whose ranks are separated by spaces or by an arrow."""
SPREADSHEET_ERROR_PATTERN = re.compile(r"#(N/A|[A-Z/0]+[!?])")
"""A failed formula, such as #REF!, which must not pass for a comment."""
WORD_PATTERN = re.compile(r"[^\W\d]{2}")


def is_edge_table(text: str) -> bool:
    """Return whether a file has delimiters, and no edge in a form that only `edge_text` reads."""
    has_delimiter = False
    for line in text.split("\n"):
        content = COMMENT_PATTERN.sub("", line).strip()
        if UNDELIMITED_EDGE_PATTERN.match(content) or NETWORKX_ATTRIBUTES_PATTERN.search(content):
            return False
        has_delimiter = has_delimiter or any(delimiter in content for delimiter in "\t;,|")
    return has_delimiter


def read_edge_table(file: TextFile) -> TokenizedEdgeList:
    """Split a delimited file into cells, without its titles, header, comments and empty rows.

    Raises:
        UserError: The file cannot be read, or a quote is not closed.
    """
    # Numbers count as known cells, so that a table without a header also decides its delimiter.
    dialect = detect_dialect(
        file, lambda cell: is_column_name(cell) or is_number(cell), has_header=False
    )
    name = escape_control_chars(file.name)
    lines = []
    commented = {}
    direction_lines = []
    for number, row in iter_delimited_rows(file, dialect):
        if any(map(COMMENT_PATTERN.search, row)):
            commented[number] = row
        if cells := clean_cells(_strip_comment(row)):
            text = dialect.delimiter.join(cells)
            lines.append(TokenizedLine(f"{name}, line {number}", number, text, cells))
        if not any(map(is_number, cells)) and DIRECTED_HEADER_PATTERN.search(" ".join(row)):
            direction_lines.append(number)
    header, lines = _split_header(restore_header(lines, commented))
    # A title or comment that says "directed" counts only above the first edge.
    is_directed = bool(lines and direction_lines) and direction_lines[0] < lines[0].line
    decimal = detect_weight_separator(lines, semicolons=dialect.delimiter == ";")
    return TokenizedEdgeList(lines, parse_header(header), decimal, is_directed, header)


def _strip_comment(cells: Sequence[str]) -> Sequence[str]:
    for index, cell in enumerate(cells):
        if SPREADSHEET_ERROR_PATTERN.fullmatch(cell):
            continue
        if index == 0 and COMMENT_PATTERN.match(cell):
            return []
        if "#" in cell:
            return [*cells[:index], cell.partition("#")[0]]
    return cells


def _split_header(lines: list[TokenizedLine]) -> tuple[tuple[str, ...], list[TokenizedLine]]:
    """Return the names in the header, if there is one, and the lines below it or the titles."""
    first_rows = [(line.line, line.cells) for line in lines[:HEADER_SEARCH_ROWS]]
    header = find_header(first_rows, is_column_name)
    # A line without a word may be a mistyped edge, which must not be skipped as a title.
    if header and all(map(WORD_PATTERN.search, header.preamble)) and parse_header(header.names):
        return tuple(header.names), lines[header.num_rows :]
    return (), list(itertools.dropwhile(_is_title, lines))


def _is_title(line: TokenizedLine) -> bool:
    return len(line.cells) == 1 and WORD_PATTERN.search(line.text) is not None
