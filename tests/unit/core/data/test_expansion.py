"""The limit on what a compressed file expands to holds in every reader and format."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import random
import tarfile
import zipfile
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from mlscale.core.data import expansion
from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.data.fashion_mnist import read_idx
from mlscale.core.data.labeled.files import read_archive_members
from mlscale.core.data.tables import open_table
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError
from mlscale.decentral.graphs.edge_list import read_graph
from mlscale.rl.atari.scores.logs import read_sb3_evaluations

LIMIT_BYTES = 2_000_000
LONG_LINE = b"1" * (2 * LIMIT_BYTES)
LIMIT_MESSAGE = "expands to more than 2 MB"


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(expansion, "MAX_EXPANDED_BYTES", LIMIT_BYTES)


def compress_zip(content, method=zipfile.ZIP_DEFLATED, name="data.txt"):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        archive.writestr(name, content)
    return buffer.getvalue()


def compress_tar(content):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        member = tarfile.TarInfo("data.txt")
        member.size = len(content)
        archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


COMPRESSORS = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": partial(lzma.compress, preset=0),
    "lzma": partial(lzma.compress, format=lzma.FORMAT_ALONE, preset=0),
    "zstd": partial(pa.compress, codec="zstd", asbytes=True),
    "lz4": partial(pa.compress, codec="lz4", asbytes=True),
    "zip": compress_zip,
    "zip with bzip2": partial(compress_zip, method=zipfile.ZIP_BZIP2),
    "zip with lzma": partial(compress_zip, method=zipfile.ZIP_LZMA),
}


def read_rows(path, **options):
    with open_table(path, **options) as table:
        return [cells for _, cells in table.rows()]


def read_corpus(path):
    corpus = open_corpus([str(path)], rules=TextReadOptions(long_lines="cut"))
    return "".join(text for text, _ in corpus.iter_texts())


@pytest.mark.parametrize("compress", COMPRESSORS.values(), ids=COMPRESSORS)
def test_read_text_file_rejects_long_line_in_every_format(tmp_path, compress):
    path = tmp_path / "data"
    path.write_bytes(compress(b"first\n" + LONG_LINE))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_text_file(path)


@pytest.mark.parametrize(
    ("name", "start", "read"),
    [
        ("scores.csv.gz", b"game,score\n", read_rows),
        ("scores.csv.gz", b"\xef\xbb\xbfgame,score\n", read_rows),  # not scanned beforehand
        ("scores.csv.gz", b"game,score\n", partial(read_rows, max_scanned_bytes=1)),
        ("data.jsonl.gz", b'{"a": "b"}\n{"a": "', partial(read_rows, max_scanned_bytes=1)),
        ("data.json.gz", b'[\n{"a": "', partial(read_rows, max_scanned_bytes=1)),
        ("data.json.gz", b'{\n"a": "', partial(read_rows, max_scanned_bytes=1)),
        ("corpus.txt.gz", b"first\n", read_corpus),
        ("edges.txt.gz", b"0 1\n", partial(read_graph, num_ranks=2)),
    ],
)
def test_readers_reject_long_line_without_reading_all_of_it(tmp_path, name, start, read):
    path = tmp_path / name
    # Reading on to the truncated end would raise another error.
    path.write_bytes(gzip.compress(start + LONG_LINE * 2)[:-20])
    with pytest.raises(UserError, match=f"{name}, line 2 {LIMIT_MESSAGE}"):
        read(path)


@pytest.mark.parametrize("newline", [b"\n", b"\r"])
def test_read_text_file_does_not_limit_total_size(tmp_path, newline):
    path = tmp_path / "data.gz"
    path.write_bytes(gzip.compress((b"1" * LIMIT_BYTES + newline) * 3))
    assert read_text_file(path)[0] == ("1" * LIMIT_BYTES + "\n") * 3


def test_readers_accept_long_line_with_ordinary_compression_ratio(tmp_path):
    words = [random.Random(seed).randbytes(1_000).hex() for seed in range(2_000)]
    corpus = tmp_path / "text8.gz"
    corpus.write_bytes(gzip.compress(" ".join(words).encode(), 1))
    assert read_corpus(corpus) == " ".join(words)
    table = tmp_path / "data.json.gz"
    table.write_bytes(gzip.compress(json.dumps([{"text": word} for word in words]).encode(), 1))
    assert read_rows(table) == [[word] for word in words]


def test_open_table_limits_parquet_batches_but_not_files(tmp_path):
    path = tmp_path / "data.parquet"
    write = partial(pq.write_table, where=path, compression="zstd", use_dictionary=False)
    write(pa.table({"text": [LONG_LINE.decode()]}))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_rows(path)
    write(pa.table({"text": ["1" * 1_000] * 5_000}))
    assert len(read_rows(path)) == 5_000


@pytest.mark.slow
def test_open_table_rejects_expanding_workbook(tmp_path):
    pytest.importorskip("openpyxl")
    path = tmp_path / "data.xlsx"
    path.write_bytes(compress_zip(LONG_LINE, name="xl/workbook.xml"))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_rows(path)


@pytest.mark.parametrize(
    "compress",
    [
        compress_zip,
        compress_tar,
        lambda content: compress_zip(bz2.compress(content), name="data.txt.bz2"),
    ],
)
def test_read_archive_members_rejects_expanding_member(tmp_path, compress):
    path = tmp_path / "archive"
    path.write_bytes(compress(LONG_LINE))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_archive_members(path, r"data\.txt.*")


def test_read_idx_rejects_expanding_file(tmp_path):
    path = tmp_path / "images.gz"
    path.write_bytes(gzip.compress(LONG_LINE))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_idx(path)


def test_read_sb3_evaluations_rejects_expanding_file(tmp_path):
    path = tmp_path / "evaluations.npz"
    np.savez_compressed(path, timesteps=[1], results=np.zeros((1, LIMIT_BYTES)))
    with pytest.raises(UserError, match=LIMIT_MESSAGE):
        read_sb3_evaluations(path)
