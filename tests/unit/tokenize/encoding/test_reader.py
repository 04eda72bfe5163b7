"""What is written comes back, with the words that each token is of."""

from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.coded import NON_WORD_BIT, TOKEN_ID_SHIFT, WORD_START_BIT, Coded
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.writing import number_in_documents, write_ids, write_parquet

FIRST, MORE, SPACE = WORD_START_BIT, 0, NON_WORD_BIT


def coded(bits: list[int], starts: list[int], first_id: int = 0) -> Coded:
    codes = [first_id + number << TOKEN_ID_SHIFT | one for number, one in enumerate(bits)]
    return Coded(np.array(codes, np.uint32), np.array(starts, np.int64))


PARTS = [
    coded([FIRST, MORE, SPACE, FIRST, FIRST], [0, 3]),  # ab _ c | d: word 1 begins document 1
    coded([MORE, SPACE], [], 5),  # document 1 goes on
    coded([], []),
    coded([FIRST, MORE, MORE, SPACE, FIRST, MORE], [0, 4, 4], 7),  # an empty one between
]


def facts(size: int) -> dict[str, object]:
    return {"num_tokens": 13, "tokenizer": {"vocabulary_size": size}}


@pytest.mark.parametrize(("size", "dtype"), [(1 << 16, "<u2"), ((1 << 16) + 1, "<u4")])
def test_there_and_back(tmp_path: Path, size: int, dtype: str) -> None:
    write_ids(tmp_path / "ids", PARTS, facts(size))
    assert np.fromfile(tmp_path / "ids.bin", dtype).tolist() == list(range(13))
    ids = open_ids(tmp_path)
    assert len(ids) == 13
    assert ids.begin_D.tolist() == [0, 3, 7, 11, 11]
    whole = ids.window(0, 99)
    assert whole.document_W.tolist() == [0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 4, 4]
    assert whole.word_W.tolist() == [0, 0, -1, 0, 1, 1, -1, 0, 0, 0, -1, 0, 0]
    assert whole.in_word_W.tolist() == [0, 1, -1, 0, 0, 1, -1, 0, 1, 2, -1, 0, 1]
    assert whole.start_W.tolist() == [one == 0 for one in whole.in_word_W.tolist()]
    assert ids.document(3).ids_W.tolist() == []
    assert ids.document(2).ids_W.tolist() == [7, 8, 9, 10]
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "ids.bin",
        "ids.documents.bin",
        "ids.json",
        "ids.words.bin",
    ]


def test_a_word_that_a_window_cuts_counts_from_there(tmp_path: Path) -> None:
    write_ids(tmp_path / "ids", PARTS, facts(100))
    window = open_ids(tmp_path / "ids.bin").window(5, 10)
    assert window.ids_W.tolist() == [5, 6, 7, 8, 9]
    assert window.document_W.tolist() == [1, 1, 2, 2, 2]
    assert window.word_W.tolist() == [0, -1, 0, 0, 0]
    assert window.in_word_W.tolist() == [0, -1, 0, 1, 2]


@given(words=st.lists(st.lists(st.integers(0, 3), min_size=1), min_size=1))
def test_numbers_start_again_in_each_document(words: list[list[int]]) -> None:
    """Documents are lists of words, words numbers of tokens; 0 stands for a space."""
    start, of_word, begin, number, place = [], [], [], [], []
    for document in words:
        begin.append(len(start))
        count = 0
        for length in document:
            start += [one == 0 for one in range(length)] or [False]
            of_word += [True] * length or [False]
            number += [count] * length or [-1]
            place += list(range(length)) or [-1]
            count += length > 0
    found = number_in_documents(np.array(start), np.array(of_word), np.array(begin))
    assert [one.tolist() for one in found] == [number, place]


def test_parquet_has_a_row_for_each_document(tmp_path: Path) -> None:
    parts = [PARTS[0], PARTS[3]]
    write_parquet(tmp_path / "ids", parts, facts(100))
    rows = pq.read_table(tmp_path / "ids.parquet").to_pylist()
    assert [row["input_ids"] for row in rows] == [[0, 1, 2], [3, 4], [7, 8, 9, 10], [], [11, 12]]
    assert [row["word_ids"] for row in rows] == [[0, 0, None], [0, 1], [0, 0, 0, None], [], [0, 0]]


def test_what_is_missing_or_cut_short(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no such file"):
        open_ids(tmp_path / "ids.bin")
    write_ids(tmp_path / "ids", PARTS, facts(100))
    (tmp_path / "ids.bin").write_bytes(b"\0" * 8)
    with pytest.raises(UserError, match="has 4 ids, not 13"):
        open_ids(tmp_path / "ids.bin")
