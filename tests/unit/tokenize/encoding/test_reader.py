"""Round-trip tests of token ID files, including word and document indices."""

from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.token_codes import (
    NON_WORD_BIT,
    TOKEN_ID_SHIFT,
    WORD_START_BIT,
    TokenCodes,
)
from mlscale.tokenize.encoding.writing import (
    compute_document_word_indices,
    write_ids,
    write_parquet,
)

FIRST, MORE, SPACE = WORD_START_BIT, 0, NON_WORD_BIT


def make_codes(bits: list[int], starts: list[int], first_id: int = 0) -> TokenCodes:
    codes = [first_id + number << TOKEN_ID_SHIFT | flags for number, flags in enumerate(bits)]
    return TokenCodes(np.array(codes, np.uint32), np.array(starts, np.int64))


PARTS = [
    make_codes([FIRST, MORE, SPACE, FIRST, FIRST], [0, 3]),  # ab _ c | d: word 1 begins document 1
    make_codes([MORE, SPACE], [], 5),  # document 1 continues
    make_codes([], []),
    make_codes([FIRST, MORE, MORE, SPACE, FIRST, MORE], [0, 4, 4], 7),  # includes an empty document
]


def make_metadata(size: int) -> dict[str, object]:
    return {"num_tokens": 13, "tokenizer": {"vocabulary_size": size}}


@pytest.mark.parametrize(("size", "dtype"), [(1 << 16, "<u2"), ((1 << 16) + 1, "<u4")])
def test_token_id_file_round_trip(tmp_path: Path, size: int, dtype: str) -> None:
    write_ids(tmp_path / "ids", PARTS, make_metadata(size))
    assert np.fromfile(tmp_path / "ids.bin", dtype).tolist() == list(range(13))
    ids = open_ids(tmp_path)
    assert len(ids) == 13
    assert ids.begin_D.tolist() == [0, 3, 7, 11, 11]
    whole = ids.window(0, 99)
    assert whole.document_W.tolist() == [0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 4, 4]
    assert whole.word_W.tolist() == [0, 0, -1, 0, 1, 1, -1, 0, 0, 0, -1, 0, 0]
    assert whole.in_word_W.tolist() == [0, 1, -1, 0, 0, 1, -1, 0, 1, 2, -1, 0, 1]
    assert whole.start_W.tolist() == [position == 0 for position in whole.in_word_W.tolist()]
    assert ids.document(3).ids_W.tolist() == []
    assert ids.document(2).ids_W.tolist() == [7, 8, 9, 10]
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "ids.bin",
        "ids.documents.bin",
        "ids.json",
        "ids.words.bin",
    ]


def test_token_window_restarts_word_index_at_truncated_word(tmp_path: Path) -> None:
    write_ids(tmp_path / "ids", PARTS, make_metadata(100))
    window = open_ids(tmp_path / "ids.bin").window(5, 10)
    assert window.ids_W.tolist() == [5, 6, 7, 8, 9]
    assert window.document_W.tolist() == [1, 1, 2, 2, 2]
    assert window.word_W.tolist() == [0, -1, 0, 0, 0]
    assert window.in_word_W.tolist() == [0, -1, 0, 1, 2]


@given(words=st.lists(st.lists(st.integers(0, 3), min_size=1), min_size=1))
def test_word_indices_restart_in_each_document(words: list[list[int]]) -> None:
    """Each document is a list of word lengths in tokens, where 0 denotes a space."""
    start, of_word, begin, word_indices, positions = [], [], [], [], []
    for document in words:
        begin.append(len(start))
        count = 0
        for length in document:
            start += [position == 0 for position in range(length)] or [False]
            of_word += [True] * length or [False]
            word_indices += [count] * length or [-1]
            positions += list(range(length)) or [-1]
            count += length > 0
    actual = compute_document_word_indices(np.array(start), np.array(of_word), np.array(begin))
    assert [array.tolist() for array in actual] == [word_indices, positions]


def test_write_parquet_has_one_row_per_document(tmp_path: Path) -> None:
    parts = [PARTS[0], PARTS[3]]
    write_parquet(tmp_path / "ids", parts, make_metadata(100))
    rows = pq.read_table(tmp_path / "ids.parquet").to_pylist()
    assert [row["input_ids"] for row in rows] == [[0, 1, 2], [3, 4], [7, 8, 9, 10], [], [11, 12]]
    assert [row["word_ids"] for row in rows] == [[0, 0, None], [0, 1], [0, 0, 0, None], [], [0, 0]]


def test_open_ids_rejects_missing_or_truncated_file(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="not found"):
        open_ids(tmp_path / "ids.bin")
    write_ids(tmp_path / "ids", PARTS, make_metadata(100))
    (tmp_path / "ids.bin").write_bytes(b"\0" * 8)
    with pytest.raises(UserError, match="has 4 token IDs; expected 13"):
        open_ids(tmp_path / "ids.bin")
