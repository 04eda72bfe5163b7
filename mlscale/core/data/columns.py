"""Large tables of plain text by columns, some twenty times as fast as row by row.

Arrow's parser knows no line numbers and explains nothing. So it takes files that are as they
should be, and raises `NotPlain` at anything else, which then is read by `Table.rows`.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any

from mlscale.core.data.text_files import open_bytes
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from mlscale.core.data.tables import Table

BLOCK_BYTES = 1_000_000
"""No slower than larger blocks, which cost Arrow a hundred megabytes."""


class NotPlain(Exception):
    """Something that has to be read row by row."""


def column_blocks(
    table: Table, *, texts: Collection[int], numbers: Collection[int]
) -> Iterator[dict[int, Any]]:
    """Yield blocks of rows, each as Arrow arrays by the place of their column.

    Args:
        table: As `open_table` gives it.
        texts: Places of columns to have as dictionaries of text.
        numbers: Places of columns to have as float64, all of them numbers with a decimal point.

    Raises:
        NotPlain: The table, or a row of it, is anything out of the ordinary.
    """
    import pyarrow as pa  # type: ignore[import-untyped]
    import pyarrow.csv as pa_csv  # type: ignore[import-untyped]

    text, dialect = table.text, table.dialect
    if text is None or dialect is None or not text.encoding.startswith("utf-8"):
        raise NotPlain
    if (
        not table.first_line
        or dialect.spaces
        or dialect.leading_bar
        or table.decimal == ","
        or "\n" in "".join(table.names)
    ):
        raise NotPlain
    names = [str(place) for place in range(len(table.names))]
    types = {str(place): pa.dictionary(pa.int32(), pa.string()) for place in texts}
    types |= {str(place): pa.float64() for place in numbers}
    try:
        with (
            open_bytes(text.path, text.name) as stream,
            pa_csv.open_csv(
                stream,
                read_options=pa_csv.ReadOptions(
                    column_names=names, skip_rows=table.first_line - 1, block_size=BLOCK_BYTES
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
    except (pa.ArrowException, UserError, OSError, EOFError, zlib.error) as problem:
        raise NotPlain from problem
