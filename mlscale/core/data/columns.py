"""Fast columnar reading of large delimited files, about 20 times faster than row by row.

Arrow's parser reports neither line numbers nor useful errors, so it is used only for well-formed
files. Anything else raises `IrregularTableError`, and the caller falls back to `InputTable.rows`.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any

from mlscale.core.data.text_files import open_bytes
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from mlscale.core.data.tables import InputTable

ARROW_BLOCK_BYTES = 1_000_000
"""Larger blocks are no faster and make Arrow use about 100 MB more memory."""


class IrregularTableError(Exception):
    """The table cannot be parsed by Arrow and must be read row by row."""


def iter_column_blocks(
    table: InputTable, *, texts: Collection[int], numbers: Collection[int]
) -> Iterator[dict[int, Any]]:
    """Yield blocks of rows as Arrow arrays, keyed by column index.

    Args:
        table: A table returned by `open_table`.
        texts: Indices of the columns to read as dictionary-encoded strings.
        numbers: Indices of the columns to read as float64. They must use a decimal point.

    Raises:
        IrregularTableError: The table or one of its rows needs the row-by-row parser.
    """
    import pyarrow as pa  # type: ignore[import-untyped]
    import pyarrow.csv as pa_csv  # type: ignore[import-untyped]

    text = table.text
    dialect = table.dialect
    if text is None or dialect is None or not text.encoding.startswith("utf-8"):
        raise IrregularTableError
    if (
        not table.first_line
        or dialect.spaces
        or dialect.leading_bar
        or table.decimal == ","
        or "\n" in "".join(table.names)
    ):
        raise IrregularTableError
    names = [str(index) for index in range(len(table.names))]
    types = {str(index): pa.dictionary(pa.int32(), pa.string()) for index in texts}
    types |= {str(index): pa.float64() for index in numbers}
    try:
        with (
            open_bytes(text.path, text.name) as stream,
            pa_csv.open_csv(
                stream,
                read_options=pa_csv.ReadOptions(
                    column_names=names, skip_rows=table.first_line - 1, block_size=ARROW_BLOCK_BYTES
                ),
                parse_options=pa_csv.ParseOptions(
                    delimiter=dialect.delimiter,
                    quote_char='"' if dialect.quotes else False,
                    newlines_in_values=True,
                ),
                convert_options=pa_csv.ConvertOptions(
                    column_types=types, include_columns=list(types), null_values=[]
                ),
            ) as reader,
        ):
            for block in reader:
                if block.num_rows:
                    yield {int(name): block.column(name) for name in types}
    except (pa.ArrowException, UserError, OSError, EOFError, zlib.error) as error:
        raise IrregularTableError from error
