"""Texts become documents the same way, however files are divided and read."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.tokenize.corpus.config import TextReadOptions
from mlscale.tokenize.corpus.read import open_corpus
from mlscale.tokenize.encoding.config import DocumentBoundary, NewlineMode
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.shards import Shard, assign_shards_to_workers, split_into_shards
from mlscale.tokenize.encoding.worker import iter_record_documents, iter_text_documents, read_shard

LINES = st.lists(st.sampled_from(["a b", "  cd", "e  ", "", " \t", "f"]))


def slow(text: str, documents: str, line_ends: str) -> list[str]:
    """Return documents line by line."""
    if documents == "lines":
        return [line for line in text.split("\n") if line.strip(" \t")]
    groups: list[list[str]] = [[]]
    for line in text.split("\n"):
        if line.strip(" \t"):
            groups[-1].append(line)
        else:
            groups.append([])
    return [(" " if line_ends == "space" else "\n").join(one) for one in groups if one]


def documents_of(data: bytes) -> list[str]:
    assert data.startswith(START) or not data
    return [one.decode() for one in data.split(START)[1:]]


@pytest.mark.parametrize("line_ends", ["space", "keep"])
@pytest.mark.parametrize("documents", ["lines", "blank-lines"])
@given(blocks=st.lists(LINES))
def test_blocks(
    documents: DocumentBoundary, line_ends: NewlineMode, blocks: list[list[str]]
) -> None:
    texts = ["".join(f"{line}\n" for line in lines) for lines in blocks]
    found = b"".join(iter_text_documents(texts, documents, line_ends))
    assert documents_of(found) == slow("".join(texts), documents, line_ends)


def test_a_file_is_one_document() -> None:
    found = b"".join(iter_text_documents(["\n", "a\n\n", " b \r\n", "\n"], "files", "keep"))
    assert documents_of(found) == ["\na\n\n b "]
    assert not list(iter_text_documents(["\n", "  \n"], "files", "space"))


def test_records() -> None:
    found = b"".join(iter_record_documents(["a\nb\n", "", "\n", "c"], "space"))
    assert documents_of(found) == ["a b", "c"]


def read(shard: Shard, documents: DocumentBoundary) -> list[str]:
    parts = read_shard(
        shard,
        rules=TextReadOptions(),
        column="text",
        documents=documents,
        line_ends="space",
        on_progress=lambda _: None,
    )
    return documents_of(b"".join(parts))


@pytest.mark.parametrize("documents", ["lines", "blank-lines", "files"])
@pytest.mark.parametrize("window_bytes", [3, 1 << 16])
def test_shards_hold_whole_documents(
    tmp_path: Path, documents: DocumentBoundary, window_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.tokenize.encoding.shards.SCAN_WINDOW_BYTES", window_bytes)
    text = "".join(f"line {n}\n" + "\n" * (n % 3) + " \r\n" * (n % 2) for n in range(60))
    (tmp_path / "a.txt").write_text(text, encoding="utf-8", newline="")
    corpus = open_corpus([str(tmp_path)])
    for size in (1, 7, 50, 10_000):
        shards = split_into_shards(corpus, documents, size)
        assert sum(one["size"] for one in shards) == len(text)
        found = [one for shard in shards for one in read(shard, documents)]
        whole = read(split_into_shards(corpus, documents, 10_000)[0], documents)
        assert found == whole
        assert re.findall(r"\d+", " ".join(found)) == [str(n) for n in range(60)]
    assert (len(split_into_shards(corpus, documents, 50)) == 1) == (documents == "files")


def test_files_of_windows_are_divided_too(tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    file.write_bytes(b"good\n" * 20 + b"b\xe9d\n")
    shards = split_into_shards(open_corpus([str(file)]), "lines", 50)
    assert read(shards[-1], "lines")[-1] == "b\xe9d"


def test_small_files_are_encoded_together(tmp_path: Path) -> None:
    for number in range(5):
        (tmp_path / f"{number}.txt").write_text(f"a{number}\n\nb{number}")
    corpus = open_corpus([str(tmp_path)])
    shards = split_into_shards(corpus, "blank-lines", 14)  # each file has six bytes
    assert [len(one["spans"]) for one in shards] == [2, 2, 1]
    found = [one for shard in shards for one in read(shard, "blank-lines")]
    assert found == [f"{letter}{number}" for number in range(5) for letter in "ab"]


def test_json_lines_are_counted_from_the_beginning_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"text": "a"}\n' * 10 + '{"text": 1}\n', encoding="utf-8")
    shards = split_into_shards(open_corpus([str(file)]), "files", 50)
    assert len(shards) > 1
    with pytest.raises(UserError, match=r"a\.jsonl, line 11 has no text"):
        read(shards[-1], "files")


def test_shares_are_of_one_size_and_of_neighbors() -> None:
    sizes = [50, 10, 10, 10, 10, 10, 0]
    shards: list[Shard] = [{"pieces": [], "size": size} for size in sizes]
    assert assign_shards_to_workers(range(7), shards, 2) == [[0], [1, 2, 3, 4, 5, 6]]
    assert assign_shards_to_workers([1, 3, 5], shards, 3) == [[1], [3], [5]]
    assert assign_shards_to_workers([4], shards, 8) == [[4]]
