"""Tests that document splitting is independent of sharding and block boundaries."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.data.corpus.config import TextReadOptions
from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.errors import UserError
from mlscale.core.system.encodings import use_encoding
from mlscale.tokenize.encoding.config import DocumentBoundary, NewlineMode
from mlscale.tokenize.encoding.layout import TextLayout
from mlscale.tokenize.encoding.shards import (
    CorpusShard,
    assign_shards_to_workers,
    split_into_shards,
)
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.worker import iter_record_documents, iter_text_documents, read_shard

LINES = st.lists(st.sampled_from(["a b", "  cd", "e  ", "", " \t", "f"]))


def reference_documents(text: str, documents: str, line_ends: str) -> list[str]:
    """Split a text into documents with a simple line-by-line loop."""
    if documents == "lines":
        return [line for line in text.split("\n") if line.strip(" \t")]
    groups: list[list[str]] = [[]]
    for line in text.split("\n"):
        if line.strip(" \t"):
            groups[-1].append(line)
        else:
            groups.append([])
    return [(" " if line_ends == "space" else "\n").join(group) for group in groups if group]


def split_documents(data: bytes) -> list[str]:
    assert data.startswith(TEXT_START_BYTE) or not data
    return [raw.decode() for raw in data.split(TEXT_START_BYTE)[1:]]


@pytest.mark.parametrize("line_ends", ["space", "keep"])
@pytest.mark.parametrize("documents", ["lines", "blank-lines"])
@given(blocks=st.lists(LINES))
def test_iter_text_documents_matches_reference_for_any_blocks(
    documents: DocumentBoundary, line_ends: NewlineMode, blocks: list[list[str]]
) -> None:
    texts = ["".join(f"{line}\n" for line in lines) for lines in blocks]
    data = b"".join(iter_text_documents(texts, documents, line_ends))
    assert split_documents(data) == reference_documents("".join(texts), documents, line_ends)


def test_iter_text_documents_treats_file_as_one_document() -> None:
    data = b"".join(iter_text_documents(["\n", "a\n\n", " b \r\n", "\n"], "files", "keep"))
    assert split_documents(data) == ["\na\n\n b "]
    assert not list(iter_text_documents(["\n", "  \n"], "files", "space"))


def test_iter_record_documents_skips_empty_records() -> None:
    data = b"".join(iter_record_documents(["a\nb\n", "", "\n", "c"], "space"))
    assert split_documents(data) == ["a b", "c"]


@pytest.mark.parametrize("line_ends", ["auto", "keep"])
def test_iter_record_documents_keeps_every_character(line_ends: NewlineMode) -> None:
    texts = ["a\r\nb\n", "\n", " c\td "]
    assert split_documents(b"".join(iter_record_documents(texts, line_ends))) == texts
    trimmed = b"".join(iter_record_documents(texts, line_ends, trim=True))
    assert split_documents(trimmed) == ["a\nb", " c\td "]


def read_documents(shard: CorpusShard, documents: DocumentBoundary) -> list[str]:
    parts = read_shard(
        shard,
        rules=TextReadOptions(),
        column="text",
        layout=TextLayout(documents, "space"),
        on_progress=lambda _: None,
    )
    return split_documents(b"".join(parts))


@pytest.mark.parametrize("documents", ["lines", "blank-lines", "files"])
@pytest.mark.parametrize("window_bytes", [3, 1 << 16])
def test_split_into_shards_never_splits_documents(
    tmp_path: Path, documents: DocumentBoundary, window_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.tokenize.encoding.shards.SEPARATOR_SCAN_BYTES", window_bytes)
    text = "".join(f"line {n}\n" + "\n" * (n % 3) + " \r\n" * (n % 2) for n in range(60))
    (tmp_path / "a.txt").write_text(text, encoding="utf-8", newline="")
    corpus = open_corpus([str(tmp_path)])
    for size in (1, 7, 50, 10_000):
        shards = split_into_shards(corpus, TextLayout(documents, "space"), size)
        assert sum(shard["size"] for shard in shards) == len(text)
        actual = [document for shard in shards for document in read_documents(shard, documents)]
        whole = read_documents(
            split_into_shards(corpus, TextLayout(documents, "space"), 10_000)[0], documents
        )
        assert actual == whole
        assert re.findall(r"\d+", " ".join(actual)) == [str(n) for n in range(60)]
    assert (len(split_into_shards(corpus, TextLayout(documents, "space"), 50)) == 1) == (
        documents == "files"
    )


@pytest.mark.parametrize(
    ("encoding", "is_split"), [("cp1251", True), ("shift_jis", False), ("utf-16-le", False)]
)
def test_split_into_shards_splits_only_single_byte_encodings(
    tmp_path: Path, encoding: str, is_split: bool
) -> None:
    file = tmp_path / "a.txt"
    file.write_bytes(("good\n" * 20 + "да\n").encode(encoding))
    with use_encoding(encoding):
        shards = split_into_shards(open_corpus([str(file)]), TextLayout("lines", "space"), 50)
    assert (len(shards) > 1) == is_split
    assert read_documents(shards[-1], "lines")[-1] == "да"


def test_split_into_shards_merges_small_files(tmp_path: Path) -> None:
    for number in range(5):
        (tmp_path / f"{number}.txt").write_text(f"a{number}\n\nb{number}")
    corpus = open_corpus([str(tmp_path)])
    shards = split_into_shards(
        corpus, TextLayout("blank-lines", "space"), 14
    )  # each file has six bytes
    assert [len(shard["spans"]) for shard in shards] == [2, 2, 1]
    documents = [document for shard in shards for document in read_documents(shard, "blank-lines")]
    assert documents == [f"{letter}{number}" for number in range(5) for letter in "ab"]


def test_jsonl_shard_error_reports_absolute_line_number(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"text": "a"}\n' * 10 + '{"text": 1}\n', encoding="utf-8")
    shards = split_into_shards(open_corpus([str(file)]), TextLayout("files", "space"), 50)
    assert len(shards) > 1
    with pytest.raises(UserError, match=r"a\.jsonl, line 11 has no text"):
        read_documents(shards[-1], "files")


def test_assign_shards_to_workers_balances_contiguous_groups() -> None:
    sizes = [50, 10, 10, 10, 10, 10, 0]
    shards: list[CorpusShard] = [{"pieces": [], "size": size} for size in sizes]
    assert assign_shards_to_workers(range(7), shards, 2) == [[0], [1, 2, 3, 4, 5, 6]]
    assert assign_shards_to_workers([1, 3, 5], shards, 3) == [[1], [3], [5]]
    assert assign_shards_to_workers([4], shards, 8) == [[4]]
