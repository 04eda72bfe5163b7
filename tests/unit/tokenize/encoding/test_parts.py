"""Files of a shard hold whole documents, and together all that was added."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.tokenize.encoding.coded import Coded
from mlscale.tokenize.encoding.writing import ShardWriter, has_all_shard_parts, read_shard_parts


@settings(max_examples=30)
@given(sizes=st.lists(st.integers(0, 9)), step=st.integers(1, 7))
def test_whole_documents(
    tmp_path_factory: pytest.TempPathFactory, sizes: list[int], step: int
) -> None:
    folder = tmp_path_factory.mktemp("parts")
    codes, starts = np.arange(sum(sizes), dtype=np.uint32), np.cumsum([0, *sizes])[:-1]
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("mlscale.tokenize.encoding.writing.TOKENS_PER_PART_FILE", 10)
        writer = ShardWriter(folder, 3)
        for begin in range(0, max(len(codes), 1), step):
            is_last = begin + step >= len(codes)
            mine = (starts >= begin) & ((starts < begin + step) | is_last)
            writer.add(Coded(codes[begin : begin + step], starts[mine] - begin))
        writer.close()
    assert has_all_shard_parts(folder, 3, writer.num_files)
    assert not has_all_shard_parts(folder, 3, writer.num_files + 1)
    parts = list(read_shard_parts(folder, 3, writer.num_files))
    assert np.array_equal(np.concatenate([one.codes_T for one in parts]), codes)
    before = np.cumsum([0, *(len(one.codes_T) for one in parts)])
    found = [one.starts_S + at for one, at in zip(parts, before, strict=False)]
    assert np.concatenate(found).tolist() == starts.tolist()
    assert all(one.starts_S[0] == 0 for one in parts if len(one.codes_T))
    assert writer.num_files >= sum(sizes) // (10 + 2 * 9 + 7 + 9)


def test_one_long_document_is_one_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.tokenize.encoding.writing.TOKENS_PER_PART_FILE", 4)
    writer = ShardWriter(tmp_path, 0)
    for number in range(20):
        starts = np.array([0] if number == 0 else [], np.int64)
        writer.add(Coded(np.full(3, number, np.uint32), starts))
    writer.close()
    assert writer.num_files == 1
    (part,) = read_shard_parts(tmp_path, 0, 1)
    assert len(part.codes_T) == 60
    assert part.starts_S.tolist() == [0]
