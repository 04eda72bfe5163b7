"""Corpora by name: every form of file gives the same text, and what is wrong is said."""

import bz2
import gzip
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from mlscale.core.errors import UserError
from mlscale.tokenize.corpus.config import TextReadOptions
from mlscale.tokenize.corpus.docstrings import find_packages
from mlscale.tokenize.corpus.read import open_corpus

TEXTS = ["one fine day", "caf\xe9 \u4e2d\u6587\nsecond line", "the end"]
WHOLE = "".join(f"{text}\n" for text in TEXTS)


def read(*names: Path | str, **settings: object) -> str:
    corpus = open_corpus([str(name) for name in names], **settings)  # type: ignore[arg-type]
    return "".join(corpus.blocks(lambda done, total, text: None))


def zstd(text: str) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.CompressedOutputStream(sink, "zstd") as stream:
        stream.write(text.encode())
    return bytes(sink.getvalue())


def write(path: Path) -> Path:
    """Write the texts in the form that the name asks for."""
    lines = "".join(json.dumps({"n": 1, "text": text}) + "\n" for text in TEXTS)
    text = lines if "json" in path.name else WHOLE
    if path.suffix == ".parquet":
        pq.write_table(pa.table({"text": TEXTS}), path)
    elif path.suffix == ".csv":
        cells = "".join(f'{n};"{text}"\r\n' for n, text in enumerate(TEXTS))
        path.write_bytes(f"n;Text\r\n{cells}".encode("utf-8-sig"))
    elif path.name == "list.json":
        path.write_text(json.dumps([{"text": text} for text in TEXTS], indent=1))
    elif path.name == "utf16.txt":
        path.write_text(text, encoding="utf-16")
    elif path.suffix == ".bz2":
        path.write_bytes(bz2.compress(text.encode()))
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(text[:20].encode()) + gzip.compress(text[20:].encode()))
    elif path.suffix == ".zst":
        path.write_bytes(zstd(text[:20]) + zstd(text[20:]))
    else:
        path.write_text(text)
    return path


@pytest.mark.parametrize(
    "name",
    [
        "a.txt",
        "a.md",
        "a.txt.gz",
        "a.zst",
        "a.jsonl",
        "a.jsonl.gz",
        "c4.json.gz",
        "a.ndjson",
        "a.parquet",
        "noname",
        "a.csv",
        "list.json",
        "utf16.txt",
        "a.txt.bz2",
    ],
)
def test_every_form_gives_the_same_text(name: str, tmp_path: Path) -> None:
    assert read(write(tmp_path / name)) == WHOLE


def test_a_folder_gives_its_texts_in_the_order_of_their_paths(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / ".hidden").mkdir()
    for name, text in {
        "b/1.txt": "3",
        "a.txt": "1",
        "b.md": "2",
        "x.png": "no",
        "config.json": "{}",
    }.items():
        (tmp_path / name).write_text(f"{text}\n")
    (tmp_path / ".hidden" / "a.txt").write_text("no\n")
    assert read(tmp_path) == "1\n2\n3\n"
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match="has no text files"):
        read(tmp_path / "empty")


def test_progress_ends_where_all_bytes_are_read_and_the_hash_is_of_the_text(tmp_path: Path) -> None:
    paths = [write(tmp_path / "a.txt.gz"), write(tmp_path / "b.parquet")]
    told: list[tuple[float, float | None]] = []
    corpus = open_corpus([str(path) for path in paths])
    for _ in corpus.blocks(lambda done, total, text: told.append((done, total))):
        pass
    size = sum(path.stat().st_size for path in paths)
    assert told[-1] == (size, size)
    assert [done for done, _ in told] == sorted(done for done, _ in told)
    assert corpus.num_bytes == 2 * len(WHOLE.encode())
    twice = tmp_path / "twice.txt"
    twice.write_text(WHOLE + WHOLE)
    other = open_corpus([str(twice)])
    list(other.blocks(lambda done, total, text: None))
    assert corpus.source().sha256 == other.source().sha256


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "a.gz",
            gzip.compress(b"text\n" * 9, mtime=0)[:-9],
            "a.gz is damaged: it cannot be unpacked",
        ),
        ("a.txt", b"one \xc3\xa9\xc3\xa9\ntwo \xe9\n", "line 2: this is not UTF-8, though"),
        ("a.csv", b"a,b\nc,d\n", "a.csv has no text in column 'text'"),
        ("a.parquet", b"no parquet", "a.parquet is no Parquet file"),
        ("a.jsonl", b'{"text": "a"}\n{"text": "b"}\n{"text"\n', "line 3: not JSON"),
        ("a.jsonl", b"[1]\n", "entry 1: not an object"),
        ("a.jsonl", b'{"txt": "a"}\n\n{}', "line 1 has no text in column 'text'"),
        ("a.txt", b"\x89PNG\r\n\0\0", "is a binary file"),
    ],
)
def test_what_is_broken_is_one_clear_line(
    name: str, content: bytes, message: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=message) as caught:
        read(tmp_path / name)
    assert "\n" not in caught.value.message


def test_columns_are_asked_for_by_name(tmp_path: Path) -> None:
    pq.write_table(pa.table({"body": ["a"], "number": [1]}), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet", column="body") == "a\n"
    with pytest.raises(UserError, match="no text in column 'bodi'") as caught:
        read(tmp_path / "a.parquet", column="bodi")
    assert "did you mean 'body'?" in str(caught.value.hint)
    with pytest.raises(UserError, match="row 1: column 'number' holds 1, not text"):
        read(tmp_path / "a.parquet", column="number")


def test_records_without_text_are_left_out_and_halves_of_letters_replaced(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"text": null}\n{"text": "cut \\ud83d"}\n')
    assert read(tmp_path / "a.jsonl") == "cut \ufffd\n"
    categories = pa.array(["a", None, "a"]).dictionary_encode()
    pq.write_table(pa.table({"text": categories}), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == "a\na\n"


def test_records_may_be_longer_than_lines_of_text(tmp_path: Path) -> None:
    long = "a" * 3_000_000
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": long}) + "\n" + '{"text": "b"}\n')
    assert read(tmp_path / "a.jsonl", rules=TextReadOptions(max_line_bytes=1_000)) == f"{long}\nb\n"


@pytest.mark.parametrize("name", ["a.jsonl", "one.jsonl", "a.json", "a.csv", "a.parquet"])
def test_columns_and_empty_cells_are_the_same_in_every_form(name: str, tmp_path: Path) -> None:
    records = [{"Text": "one"}, {"Text": ""}, {"Text": None}, {"Text": "two"}]
    path, expected = tmp_path / name, "one\ntwo\n"
    if name == "one.jsonl":
        path.write_text('{"Text": "one", "meta": {"n": 1}}\n')
        expected = "one\n"
    elif name == "a.parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    elif name == "a.csv":
        path.write_text("Text,n\none,1\n,2\n,3\ntwo,4\n")
    else:
        lines = list(map(json.dumps, records))
        path.write_text("\n".join(lines) if name == "a.jsonl" else f"[{','.join(lines)}]")
    assert read(path) == expected


def test_line_numbers_of_records_go_on_from_block_to_block(tmp_path: Path) -> None:
    line = json.dumps({"text": "a" * 1000}) + "\n"
    (tmp_path / "a.jsonl").write_text(line * 3000 + "{}\n")  # three chunks of a mebibyte
    with pytest.raises(UserError, match="line 3,001 has no text"):
        read(tmp_path / "a.jsonl")


def test_rules_hold_for_files(tmp_path: Path) -> None:
    for name, content in {
        "a.txt": b"caf\xe9\n",
        "a.csv": b"text\ncaf\xe9\n",
        "a.jsonl": b'{"text": "caf\xe9"}\n',
    }.items():
        (tmp_path / name).write_bytes(content)
        assert read(tmp_path / name, rules=TextReadOptions(errors="replace")) == "caf\ufffd\n"
        assert read(tmp_path / name) == "caf\xe9\n"


def test_names_that_are_nothing_are_refused() -> None:
    with pytest.raises(UserError, match="no such file or folder"):
        open_corpus(["nowhere.txt"])
    with pytest.raises(UserError, match="unknown package 'nunpy'") as caught:
        find_packages("docstrings:nunpy")
    assert "did you mean 'numpy'?" in str(caught.value.hint)


def test_sets_of_the_hub_are_read_as_they_come_in(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []

    def load_dataset(*names: object, **settings: object) -> list[dict[str, object]]:
        asked.append((names, settings))
        if names[0] == "no/where":
            raise ConnectionError("no network\nat all")
        return [{"body": text} for text in TEXTS]

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
    assert read("hf:a/b:test:body") == WHOLE
    assert asked == [(("a/b", None), {"split": "test", "streaming": True})]
    with pytest.raises(UserError, match="has no text in column 'text'"):
        read("hf:a/b")
    with pytest.raises(UserError, match=r"no/where cannot be had from the hub: .*no network$"):
        read("hf:no/where")
