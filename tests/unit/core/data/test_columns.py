"""Tests that reading a table by column gives the cells and numbers of reading it by row."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data import columns, json_blocks
from mlscale.core.data.columns import IrregularTableError, encode_cells, iter_column_blocks
from mlscale.core.data.tables import InputTable, open_table
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from pathlib import Path

PLAIN_ROWS = ["a,1,x", "b,-2.5e3,", "é,,y", "a,NaN,z", '"a,""b""","7","x\ny"']
ODD_ROWS = [
    "", ",,", ' ,"", ', "a,1", "a,1,x,", "a,1,x,y", "a, 3 ,x", "a,-,x", "a,-nan,x", "a,inf,x",
    "a,1_0,x", 'a,"1,234",x', "a,0x10,x", "a,ten,x", 'a"b,1,x', 'a,1,"x"y', 'a,1,"x', "a,\u22121,x",
]  # fmt: skip


def read_by_row(table: InputTable) -> list[tuple[Any, float | None]] | None:
    try:
        rows = [(row[0], table.parse_number(row[1], "", line)) for line, row in table.rows()]
    except UserError:
        return None
    return None if any(value is not None and math.isnan(value) for _, value in rows) else rows


def read_by_column(table: InputTable) -> list[tuple[Any, float | None]] | None:
    try:
        return [
            (cell, None if math.isnan(value) else value)
            for block in iter_column_blocks(table, cells=[0], numbers=[1])
            for cell, value in zip(block.cells[0].to_list(), block.numbers[1].tolist(), strict=True)
        ]
    except IrregularTableError:
        return None


def write_table(path: Path, rows: list[str], newline: str = "\n", encoding: str = "utf-8") -> Path:
    # The dialect and the header are inferred from the first rows, which must not fail.
    lines = ["# a title", "name,value,note", *["a,1.5,x"] * 2_100, *rows]
    path.write_bytes(newline.join(lines).encode(encoding))
    return path


@pytest.mark.parametrize("min_arrow_bytes", [0, 10**9])
@pytest.mark.parametrize("row", ODD_ROWS)
def test_iter_column_blocks_matches_rows_with_an_odd_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: str, min_arrow_bytes: int
) -> None:
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", min_arrow_bytes)
    monkeypatch.setattr(columns, "ARROW_BLOCK_CHARS", 5_000)
    with open_table(write_table(tmp_path / "t.csv", [row, "c,2,x"]), known=["name"]) as table:
        assert read_by_column(table) == read_by_row(table)


@given(
    rows=st.lists(st.sampled_from([*PLAIN_ROWS, *PLAIN_ROWS, *ODD_ROWS]), max_size=8),
    newline=st.sampled_from(["\n", "\r\n", "\r"]),
    block_chars=st.integers(8_380, 8_460),
)
def test_iter_column_blocks_matches_rows_wherever_a_block_ends(
    tmp_path_factory: pytest.TempPathFactory, rows: list[str], newline: str, block_chars: int
) -> None:
    path = write_table(tmp_path_factory.getbasetemp() / "columns.csv", rows, newline)
    with pytest.MonkeyPatch.context() as patch, open_table(path, known=["name"]) as table:
        patch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
        patch.setattr(columns, "ARROW_BLOCK_CHARS", 2 * block_chars + 2_100 * (len(newline) - 1))
        assert read_by_column(table) == read_by_row(table)


@pytest.mark.parametrize(("newline", "encoding"), [("\n", "utf-8-sig"), ("\r\n", "utf-16")])
def test_iter_column_blocks_reads_plain_rows_with_arrow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, newline: str, encoding: str
) -> None:
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
    with open_table(write_table(tmp_path / "t.csv", PLAIN_ROWS, newline, encoding)) as table:
        monkeypatch.setattr(InputTable, "rows", lambda _: pytest.fail("it was read by row"))
        rows = read_by_column(table)
    assert rows is not None
    assert rows[-5:] == [("a", 1), ("b", -2500), ("é", None), ("a", None), ('a,"b"', 7)]


def test_iter_column_blocks_rejects_ambiguous_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
    (tmp_path / "t.csv").write_text("name;value\na;1\nb;1.234\n")
    with open_table(tmp_path / "t.csv") as table:
        assert read_by_column(table) is None


def test_encode_cells_distinguishes_types() -> None:
    column = encode_cells([1, "1", True, [1], 1, None])
    assert column.codes.tolist() == [0, 1, 2, 3, 0, 4]
    assert column.values == [1, "1", True, [1], None]


@pytest.mark.parametrize(
    "line",
    [
        '{"name": "a", "value": null, "late": 1}', '{"value": NaN}', '{"value": "2"}', "",
        '{"value": true}', '{"value": [1]}', '{"value": 1, "value": 2}', '{"value": Inf}', "7",
        '{"value": 1} {"value": 2}', '{"value": 1', '{"value": 1e400}', '{"name": "b"}',
    ],
)  # fmt: skip
def test_iter_column_blocks_matches_json_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    def read() -> Any:
        try:
            with open_table(tmp_path / "t.jsonl") as table:
                return table.names, repr(columns.read_number_columns(table, [1])[0].tolist())
        except (UserError, IrregularTableError) as error:
            return repr(error)

    lines = [f'{{"name": "a", "value": {index}}}' for index in range(1_100)]
    (tmp_path / "t.jsonl").write_text("\n".join([*lines, line, '{"value": 0.1}', ""]))
    expected = read()
    monkeypatch.setattr(json_blocks, "MIN_ARROW_JSON_BYTES", 0)
    monkeypatch.setattr(json_blocks, "JSON_BLOCK_CHARS", 4_000)
    assert read() == expected
