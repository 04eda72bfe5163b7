"""Tests of reading corpora in every supported file format, and of their error messages."""

import bz2
import gzip
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.docstrings import find_packages
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.errors import UserError
from mlscale.core.system.encodings import use_encoding

TEXTS = ["one fine day", "caf\xe9 \u4e2d\u6587\nsecond line", "the end"]
FULL_TEXT = "".join(f"{text}\n" for text in TEXTS)


def read_corpus(*names: Path | str, **settings: object) -> str:
    corpus = open_corpus([str(name) for name in names], **settings)  # type: ignore[arg-type]
    return "".join(corpus.iter_blocks(lambda done, total, text: None))


def compress_zstd(text: str) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.CompressedOutputStream(sink, "zstd") as stream:
        stream.write(text.encode())
    return bytes(sink.getvalue())


def write_corpus_file(path: Path) -> Path:
    """Write the sample texts in the format implied by the file name."""
    lines = "".join(json.dumps({"n": 1, "text": text}) + "\n" for text in TEXTS)
    text = lines if "json" in path.name else FULL_TEXT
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
        path.write_bytes(compress_zstd(text[:20]) + compress_zstd(text[20:]))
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
def test_corpus_text_is_identical_in_every_file_format(name: str, tmp_path: Path) -> None:
    assert read_corpus(write_corpus_file(tmp_path / name)) == FULL_TEXT


def test_corpus_directory_reads_text_files_in_path_order(tmp_path: Path) -> None:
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
    assert read_corpus(tmp_path) == "1\n2\n3\n"
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match="has no text files"):
        read_corpus(tmp_path / "empty")


def test_corpus_progress_reaches_total_bytes_and_hash_covers_text(tmp_path: Path) -> None:
    paths = [write_corpus_file(tmp_path / "a.txt.gz"), write_corpus_file(tmp_path / "b.parquet")]
    progress: list[tuple[float, float | None]] = []
    corpus = open_corpus([str(path) for path in paths])
    for _ in corpus.iter_blocks(lambda done, total, text: progress.append((done, total))):
        pass
    size = sum(path.stat().st_size for path in paths)
    assert progress[-1] == (size, size)
    assert [done for done, _ in progress] == sorted(done for done, _ in progress)
    assert corpus.num_bytes == 2 * len(FULL_TEXT.encode())
    twice = tmp_path / "twice.txt"
    twice.write_text(FULL_TEXT + FULL_TEXT)
    other = open_corpus([str(twice)])
    list(other.iter_blocks(lambda done, total, text: None))
    assert corpus.source().sha256 == other.source().sha256


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "a.gz",
            gzip.compress(b"text\n" * 9, mtime=0)[:-9],
            r"a\.gz.*corrupt",
        ),
        ("a.txt", b"one \xc3\xa9\xc3\xa9\ntwo \xe9\n", "line 2.*UTF-8"),
        ("a.csv", b"a,b\nc,d\n", "a.csv has no text in column 'text'"),
        ("a.parquet", b"no parquet", "a.parquet.*Parquet"),
        ("a.jsonl", b'{"text": "a"}\n{"text": "b"}\n{"text"\n', "line 3.*JSON"),
        ("a.jsonl", b"[1]\n", "1.*object"),
        ("a.jsonl", b'{"txt": "a"}\n\n{}', "line 3 has no text in column 'txt'"),
        ("a.txt", b"\x89PNG\r\n\0\0", "is a binary file"),
    ],
)
def test_corpus_reports_corrupt_file_in_one_line(
    name: str, content: bytes, message: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=message) as caught:
        read_corpus(tmp_path / name)
    assert "\n" not in caught.value.message


def test_corpus_selects_and_validates_column_by_name(tmp_path: Path) -> None:
    pq.write_table(pa.table({"body": ["a"], "number": [1]}), tmp_path / "a.parquet")
    assert read_corpus(tmp_path / "a.parquet", column="body") == "a\n"
    with pytest.raises(UserError, match="no text in column 'bodi'") as caught:
        read_corpus(tmp_path / "a.parquet", column="bodi")
    assert "did you mean 'body'?" in str(caught.value.hint)
    with pytest.raises(UserError, match="row 1: column 'number' contains 1"):
        read_corpus(tmp_path / "a.parquet", column="number")


def test_corpus_skips_null_texts_and_replaces_lone_surrogates(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"text": null}\n{"text": "cut \\ud83d"}\n')
    assert read_corpus(tmp_path / "a.jsonl") == "cut \ufffd\n"
    categories = pa.array(["a", None, "a"]).dictionary_encode()
    pq.write_table(pa.table({"text": categories}), tmp_path / "a.parquet")
    assert read_corpus(tmp_path / "a.parquet") == "a\na\n"


def test_max_line_bytes_does_not_apply_to_jsonl_records(tmp_path: Path) -> None:
    long = "a" * 3_000_000
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": long}) + "\n" + '{"text": "b"}\n')
    assert (
        read_corpus(tmp_path / "a.jsonl", rules=TextReadOptions(max_line_bytes=1_000))
        == f"{long}\nb\n"
    )


@pytest.mark.parametrize("name", ["a.jsonl", "one.jsonl", "a.json", "a.csv", "a.parquet"])
def test_column_matching_and_empty_cells_are_consistent_across_formats(
    name: str, tmp_path: Path
) -> None:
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
    assert read_corpus(path) == expected


def test_jsonl_error_line_number_counts_across_chunks(tmp_path: Path) -> None:
    line = json.dumps({"text": "a" * 1000}) + "\n"
    (tmp_path / "a.jsonl").write_text(line * 3000 + "{}\n")  # spans three 1 MiB chunks
    with pytest.raises(UserError, match="line 3,001 has no text"):
        read_corpus(tmp_path / "a.jsonl")


def test_decode_error_mode_applies_to_text_csv_and_jsonl(tmp_path: Path) -> None:
    for name, content in {
        "a.txt": b"caf\xe9\n",
        "a.csv": b"text\ncaf\xe9\n",
        "a.jsonl": b'{"text": "caf\xe9"}\n',
    }.items():
        (tmp_path / name).write_bytes(content)
        assert (
            read_corpus(tmp_path / name, rules=TextReadOptions(errors="replace")) == "caf\ufffd\n"
        )
        with pytest.raises(UserError, match=r"line \d: invalid UTF-8"):
            read_corpus(tmp_path / name)
        with use_encoding("cp1252"):
            assert read_corpus(tmp_path / name) == "caf\xe9\n"
            replacing = TextReadOptions(errors="replace")
            assert read_corpus(tmp_path / name, rules=replacing) == "caf\xe9\n"


def test_open_corpus_rejects_missing_file_and_unknown_package() -> None:
    with pytest.raises(UserError, match="not found: nowhere"):
        open_corpus(["nowhere.txt"])
    with pytest.raises(UserError, match="unknown package 'nunpy'") as caught:
        find_packages("docstrings:nunpy")
    assert "did you mean 'numpy'?" in str(caught.value.hint)


def test_corpus_streams_hub_datasets(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []

    def load_dataset(*names: object, **settings: object) -> list[dict[str, object]]:
        calls.append((names, settings))
        if names[0] == "no/where":
            raise ConnectionError("no network\nat all")
        return [{"body": text} for text in TEXTS]

    monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
    assert read_corpus("hf:a/b:test:body") == FULL_TEXT
    assert calls == [(("a/b", None), {"split": "test", "streaming": True})]
    assert read_corpus("hf:a/b") == FULL_TEXT
    with pytest.raises(UserError, match="has no text in column 'text'"):
        read_corpus("hf:a/b", column="text")
    with pytest.raises(UserError, match=r"no/where.*no network$"):
        read_corpus("hf:no/where")
