"""Tests that a shard's part files contain whole documents and all tokens."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.tokenize.encoding.token_codes import TokenCodes
from mlscale.tokenize.encoding.writing import ShardWriter, has_all_shard_parts, read_shard_parts


@settings(max_examples=30)
@given(sizes=st.lists(st.integers(0, 9)), step=st.integers(1, 7))
def test_shard_writer_splits_part_files_at_document_boundaries(
    tmp_path_factory: pytest.TempPathFactory, sizes: list[int], step: int
) -> None:
    directory = tmp_path_factory.mktemp("parts")
    codes, starts = np.arange(sum(sizes), dtype=np.uint32), np.cumsum([0, *sizes])[:-1]
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("mlscale.tokenize.encoding.writing.TOKENS_PER_PART_FILE", 10)
        writer = ShardWriter(directory, 3)
        for begin in range(0, max(len(codes), 1), step):
            is_last = begin + step >= len(codes)
            in_block = (starts >= begin) & ((starts < begin + step) | is_last)
            writer.add(TokenCodes(codes[begin : begin + step], starts[in_block] - begin))
        writer.close()
    assert has_all_shard_parts(directory, 3, writer.num_files)
    assert not has_all_shard_parts(directory, 3, writer.num_files + 1)
    parts = list(read_shard_parts(directory, 3, writer.num_files))
    assert np.array_equal(np.concatenate([part.codes_T for part in parts]), codes)
    before = np.cumsum([0, *(len(part.codes_T) for part in parts)])
    offsets = [part.starts_S + at for part, at in zip(parts, before, strict=False)]
    assert np.concatenate(offsets).tolist() == starts.tolist()
    assert all(part.starts_S[0] == 0 for part in parts if len(part.codes_T))
    assert writer.num_files >= sum(sizes) // (10 + 2 * 9 + 7 + 9)


def test_shard_writer_keeps_long_document_in_one_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.tokenize.encoding.writing.TOKENS_PER_PART_FILE", 4)
    writer = ShardWriter(tmp_path, 0)
    for number in range(20):
        starts = np.array([0] if number == 0 else [], np.int64)
        writer.add(TokenCodes(np.full(3, number, np.uint32), starts))
    writer.close()
    assert writer.num_files == 1
    (part,) = read_shard_parts(tmp_path, 0, 1)
    assert len(part.codes_T) == 60
    assert part.starts_S.tolist() == [0]


@pytest.mark.parametrize("ids", [[], [0, 65_535, 7], [0, 65_536, 7]])
def test_shard_writer_without_words_keeps_ids_of_any_width(ids, tmp_path):
    writer = ShardWriter(tmp_path, 0, words=False)
    writer.add(TokenCodes(np.array(ids, np.uint32) << 2 | 3, np.zeros(1, np.int64)))
    writer.close()

    (part,) = read_shard_parts(tmp_path, 0, writer.num_files)
    assert (part.ids().tolist(), part.starts_S.tolist()) == (ids, [0])
