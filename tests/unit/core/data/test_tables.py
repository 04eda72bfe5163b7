"""The table reader returns the same cells for every format and dialect of one small table."""

import csv
import gzip
import io
import json
import re
import zipfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data.json_records import iter_json_lines
from mlscale.core.data.tables import open_table
from mlscale.core.data.text_files import TextFile
from mlscale.core.errors import UserError
from mlscale.core.system.encodings import use_encoding

KNOWN = "text", "label", "score"
CLEAN = 'text,label,score\n"so, ""it"" is",good,1234.5\ncafé,bad,-20.5\n'
ROWS = [['so, "it" is', "good", 1234.5], ["café", "bad", -20.5]]
PLAIN = 'text{0}label{0}score\n"so, ""it"" is"{0}good{0}1234.5\ncafé{0}bad{0}-20.5\n'
RECORDS = [{"text": text, "label": label, "score": score} for text, label, score in ROWS]


def zip_bytes(content: bytes) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("folder/t.csv", content)
    return buffer.getvalue()


def read_rows(path: Path, **options: object) -> list[list[object]]:
    with open_table(path, known=KNOWN, **options) as table:
        columns = table.find_columns({"text": ["text"], "label": ["label"], "score": ["score"]})
        indices = columns["text"], columns["label"], columns["score"]
        return [
            [
                cells[indices[0]].strip(),
                cells[indices[1]].strip(),
                table.parse_number(cells[indices[2]], "score", line),
            ]
            for line, cells in table.rows()
        ]


TABLE_VARIANTS = {
    "clean": CLEAN.encode(),
    "UTF-8 with BOM": CLEAN.encode("utf-8-sig"),
    "utf-16": CLEAN.encode("utf-16"),
    "carriage returns": CLEAN.replace("\n", "\r\n").encode(),
    "old Mac": CLEAN.replace("\n", "\r").encode(),
    "semicolons": PLAIN.format(";").encode(),
    "tabs": PLAIN.format("\t").encode(),
    "pipes": PLAIN.format("|").encode(),
    "Markdown": b"| text | label | score |\n|:--|---|--:|\n"
    + '| so, "it" is | good | 1234.5 |\n| café | bad | -20.5 |\n'.encode(),
    "decimal commas": PLAIN.format(";").replace(".", ",").encode(),
    "thousands": CLEAN.replace("1234.5", '"1,234.5"').encode(),
    "German thousands": PLAIN.format(";").replace("1234.5", "1.234,5").replace("0.", "0,").encode(),
    "minus": CLEAN.replace("-20", "\u221220").encode(),
    "empty rows": CLEAN.replace("\ncaf", "\n\n,,\n   \ncaf").encode() + b",,\n,,\n",
    "trailing commas": CLEAN.replace("\n", ",,\n").encode(),
    "a title": b"Ratings of 2024\n\n" + CLEAN.encode(),
    "a title in a sheet": b'"Ratings, all",,\n,,\n' + CLEAN.encode(),
    "comment line": b'# made by hand, "twice"\n' + CLEAN.encode(),
    "an index": "".join(f"{k},{x}\n" for k, x in enumerate(CLEAN.splitlines())).encode()[1:],
    "row names of R": CLEAN.replace('\n"so', '\n1,"so').replace("\ncaf", "\n2,caf").encode(),
    "header in capitals": CLEAN.replace("text,label", " TEXT , Label ").encode(),
    "spaces after commas": CLEAN.replace('",', '", ').replace(",good", ", good").encode(),
    "sep=": b"sep=;\r\n" + PLAIN.format(";").encode(),
    "no newline at the end": CLEAN.rstrip().encode(),
    "old Mac line ends": CLEAN.replace("\n", "\r").encode(),
    "Markdown under a quotation": b'"M": a million, "k\n\n| text | label | score |\n|-|-|-|\n'
    + '| so, "it" is | good | 1234.5 |\n| café | bad | -20.5 |\n'.encode(),
    "gzip": gzip.compress(CLEAN.encode()),
    "zip": zip_bytes(CLEAN.encode()),
    "JSON": json.dumps(RECORDS).encode(),
    "JSON with BOM": json.dumps(RECORDS, ensure_ascii=False, indent=1).encode("utf-8-sig"),
    "JSON lines": "\n\n".join(map(json.dumps, RECORDS)).encode(),
    "JSON lines of an old Mac": "\r".join(map(json.dumps, RECORDS)).encode(),
    "JSON by columns": json.dumps(
        {key: {str(k): record[key] for k, record in enumerate(RECORDS)} for key in KNOWN}
    ).encode(),
    "JSON, split": json.dumps({"columns": KNOWN, "index": [0, 1], "data": ROWS}).encode(),
}


@pytest.mark.parametrize("form", TABLE_VARIANTS)
def test_open_table_gives_same_rows_for_all_formats_and_encodings(
    form: str, tmp_path: Path
) -> None:
    path = tmp_path / "table"
    path.write_bytes(TABLE_VARIANTS[form])
    assert read_rows(path) == ROWS


def test_open_table_reads_parquet_and_excel(tmp_path: Path) -> None:
    import openpyxl
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.Table.from_pylist(RECORDS), tmp_path / "t.parquet")
    book = openpyxl.Workbook()
    for row in (["Ratings"], [], KNOWN, *ROWS, []):
        book.active.append(row)
    book.save(tmp_path / "t.xlsx")
    assert read_rows(tmp_path / "t.parquet") == read_rows(tmp_path / "t.xlsx") == ROWS


def test_open_table_skips_workbook_rows_without_cells(tmp_path: Path) -> None:
    import openpyxl

    book, path = openpyxl.Workbook(), tmp_path / "t.xlsx"
    for row in (KNOWN, ROWS[0], ["?"], ROWS[1]):
        book.active.append(row)
    book.save(path)
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()}
    sheet = "xl/worksheets/sheet1.xml"
    parts[sheet] = re.sub(rb'<row r="3".*?</row>', b'<row r="3"></row>', parts[sheet])
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)
    assert b'<row r="3"></row>' in parts[sheet]
    assert read_rows(path) == ROWS


def test_open_table_finds_json_columns_beyond_sample(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    path.write_text('{"text": "a"}\n' * 1_500 + '{"text": "b", "label": "good"}\n')
    with open_table(path, known=KNOWN) as table:
        assert table.names == ("text", "label")
        assert [cells for _, cells in table.rows()][-2:] == [["a", None], ["b", "good"]]


INVALID_TABLES = {
    "an unquoted comma": ("text,label\nfine,a\nwell, well,b\n", "line 3: row has 3 cells"),
    "a quote never closed": ('text,label\nfine,a\n"well,b\nx,y\n', "line 3: an opening quote"),
    "text after a quote": ('text,label\n"Great" film,a\n', "line 2: unexpected text after"),
    "a key twice": ('[{"text": "a", "label": 1, "label": 2}]', "entry 1.*'label' appears twice"),
    "broken JSON lines": ('{"text": "a"}\n{"text": \n', "line 2: invalid JSON"),
    "a truncated array": ('[{"text": "a"}, {"te', "entry 2: invalid JSON"),
    "deep JSON": ('{"text": ' + "[" * 100_000, "nested too deep"),
    "nothing": ("\n\n", "is empty"),
    "a binary file": ("a,b\n\0\1", "binary file"),
    "two encodings": ("text\ncafé öäü\n", "line 3: invalid UTF-8"),
}


@pytest.mark.parametrize("fault", INVALID_TABLES)
def test_open_table_errors_give_line_and_cause(fault: str, tmp_path: Path) -> None:
    content, expected = INVALID_TABLES[fault]
    path = tmp_path / "table"
    path.write_bytes(content.encode() + (b"caf\xe9,\n" if fault == "two encodings" else b""))
    with pytest.raises(UserError, match=expected), open_table(path, known=KNOWN) as table:
        list(table.rows())


@pytest.mark.parametrize("first", ["comment,rating", "reader,read", "a,b"])
def test_open_table_does_not_mistake_data_cell_for_header(first: str, tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text(f"{first}\ngood,1\ntext,0\nbad,0\n")
    with open_table(path, known=KNOWN) as table:
        assert table.names == tuple(first.split(","))
        assert [cells[0] for _, cells in table.rows()] == ["good", "text", "bad"]


def test_open_table_rejects_file_truncated_mid_character(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_bytes("text,label\na,b\n".encode("utf-16")[:-1])
    with pytest.raises(UserError, match="line 2: invalid UTF-16"):
        read_rows(path)


def test_open_table_keeps_literal_quotes_in_tsv(tmp_path: Path) -> None:
    path = tmp_path / "t.tsv"
    path.write_text('text\tlabel\n"Great" film\ta\n"so"\tb\n')
    with open_table(path, known=KNOWN) as table:  # One stray quote makes all quotes literal.
        assert [cells[0] for _, cells in table.rows()] == ['"Great" film', '"so"']
    path.write_text('text\tlabel\n"so"\tb\n')
    with open_table(path, known=KNOWN, quotes=False) as table:
        assert [cells[0] for _, cells in table.rows()] == ['"so"']


def test_open_table_reports_encoding_note_and_preamble(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_bytes('#{"env": "a"}\ntext\nöl\n'.encode("cp1252"))
    with use_encoding("windows-1252"), open_table(path, known=KNOWN) as table:
        assert table.preamble == ('#{"env": "a"}',)
        assert "cp1252" in table.notes[0]
        assert [cells for _, cells in table.rows()] == [["öl"]]


def test_open_table_accepts_names_for_headerless_file(tmp_path: Path) -> None:
    path = tmp_path / "t.txt"
    path.write_text("fine, really\ta\nbad\n")
    with open_table(path, names=("text", "label")) as table:
        assert list(table.rows()) == [(1, ["fine, really", "a"]), (2, ["bad", None])]


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz", "t.jsonl", "t.json", "t.parquet"])
def test_table_rows_selects_columns_and_reports_progress(name: str, tmp_path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    path, records = tmp_path / name, RECORDS * 5_000
    content = {
        "t.csv": f"text,label,score\n{CLEAN.partition(chr(10))[2] * 5_000}",
        "t.jsonl": "\n".join(map(json.dumps, records)),
        "t.json": json.dumps(records),
    }
    if name == "t.parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    elif name == "t.csv.gz":
        path.write_bytes(gzip.compress(content["t.csv"].encode()))
    else:
        path.write_text(content[name], encoding="utf-8")
    progress: list[int] = []
    with open_table(path, known=KNOWN) as table:
        rows = [tuple(cells) for _, cells in table.rows([1, 0], progress.append)]
    assert rows == [("good", ROWS[0][0]), ("bad", "café")] * 5_000
    assert progress == sorted(progress)
    assert progress[-1] == path.stat().st_size


def test_text_file_reads_byte_range(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    path.write_text('{"a": 1}\n{"a": 2}\n{"a": 3}\n{"a": 4}\n')
    part = TextFile(path, "t", "utf-8", begin=9, end=27)
    assert list(iter_json_lines(part)) == [(1, {"a": 2}), (2, {"a": 3})]
    with part.open() as stream:
        assert stream.read() == '{"a": 2}\n{"a": 3}\n'


CELL_STRATEGY = st.text(st.characters(codec="utf-8", exclude_characters="\0\r"), max_size=8)


@given(
    rows=st.lists(st.tuples(CELL_STRATEGY, CELL_STRATEGY), min_size=1),
    delimiter=st.sampled_from(",;\t|"),
)
def test_open_table_round_trips_csv_module_output(
    rows: list[tuple[str, str]], delimiter: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    import csv

    path = tmp_path_factory.mktemp("t") / "t"
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file, delimiter=delimiter, quoting=csv.QUOTE_ALL)
        writer.writerows([("text", "label"), *rows])
    expected = [list(row) for row in rows if "".join(row).strip()]
    if delimiter == "\t" and any("\t" in cell for row in expected for cell in row):
        return  # Quotes around tabs are treated as literal text.
    with open_table(path, known=KNOWN) as table:
        assert [list(cells) for _, cells in table.rows()] == expected


@pytest.mark.parametrize(
    ("delimiter", "cell", "num_rows_before", "decimal"),
    [
        (",", '"1,5"', 999, ","),
        (",", '"1,5"', 1_000, "."),
        (",", "1.000.000", 999, ","),
        ("\t", "1,5", 999, ","),
        ("\t", "1\uff0c5", 999, ","),
    ],
)
def test_decimal_separator_follows_the_first_thousand_rows(
    tmp_path, delimiter, cell, num_rows_before, decimal
):
    rows = ['#{"t_start": 1}', "step|score", *["1|2\r\r"] * num_rows_before, f"1|{cell}"]
    (tmp_path / "log.txt").write_bytes("\n".join(rows).replace("|", delimiter).encode())
    with open_table(tmp_path / "log.txt", known=("step", "score")) as table:
        assert (table.decimal, table.first_line) == (decimal, 3)


TEXT_PARTS = ["label", "a", " ", ";", "|", "\t", ",", ', "', "\n", "#", "|-|", "\x0c"]


@given(
    header=st.sampled_from(["text", "review body", "0"]),
    texts=st.lists(st.lists(st.sampled_from(TEXT_PARTS), min_size=1).map("".join), min_size=1),
)
def test_csv_of_one_column_has_the_texts_that_were_written(tmp_path_factory, header, texts):
    texts = [f"{text}." for text in texts]
    path = tmp_path_factory.mktemp("csv") / "texts.csv"
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([[header], *([text] for text in texts)])
    with open_table(path, known=("text",)) as table:
        assert (table.names, [row[0] for _, row in table.rows()]) == ((header,), texts)


@pytest.mark.parametrize(
    ("name", "content", "names"),
    [
        ("t.csv", "code\nx = 1;\ny = 2; z\n", ("code",)),
        ("t.csv", "review\nfine; text\nlate\n", ("review",)),
        ("t.tsv", "text\nYes, it is; no\n", ("text",)),
        ("t.csv", "Results\ntext;label\na;b\n", ("text", "label")),
    ],
)
def test_first_line_without_a_delimiter_is_the_header_unless_it_is_a_title(
    tmp_path, name, content, names
):
    (tmp_path / name).write_text(content)
    with open_table(tmp_path / name, known=KNOWN) as table:
        assert table.names == names
        assert all(len(row) == len(names) for _, row in table.rows())
