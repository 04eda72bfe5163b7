"""The IDX reader: round trips, and one-line errors for corrupt files."""

import gzip
import struct

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.data.fashion_mnist import parse_idx, read_idx
from mlscale.core.errors import UserError


def encode_idx(array: np.ndarray) -> bytes:
    sizes = struct.pack(f">{array.ndim}I", *array.shape)
    return bytes([0, 0, 8, array.ndim]) + sizes + array.tobytes()


@given(st.lists(st.integers(0, 5), min_size=1, max_size=4), st.integers(0, 9), st.booleans())
@settings(max_examples=60, deadline=None)
def test_read_idx_round_trips(tmp_path_factory, sizes, seed, zipped) -> None:
    array = np.random.default_rng(seed).integers(0, 256, sizes).astype(np.uint8)
    path = tmp_path_factory.mktemp("idx") / "file"
    path.write_bytes(gzip.compress(encode_idx(array)) if zipped else encode_idx(array))
    read = read_idx(path)
    assert read.shape == array.shape
    assert (read == array).all()


def test_parse_idx_reads_known_bytes() -> None:
    content = bytes.fromhex("00000802 00000002 00000003 010203040506")
    assert parse_idx(content).tolist() == [[1, 2, 3], [4, 5, 6]]


@given(st.data())
@settings(max_examples=60, deadline=None)
def test_parse_idx_rejects_every_truncation(data) -> None:
    content = encode_idx(np.arange(12, dtype=np.uint8).reshape(3, 4))
    length = data.draw(st.integers(0, len(content) - 1))
    with pytest.raises(ValueError, match=r"truncated|is not an IDX file"):
        parse_idx(content[:length])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PK\3\4 a zip file", "is not an IDX file"),
        (bytes([0, 0, 0x0B, 1, 0, 0, 0, 1, 0, 1]), "data type 0x0b"),
        (bytes([0, 0, 8, 2, 0, 0, 0, 1]), "truncated IDX header"),
        (
            bytes([0, 0, 8, 2, 0, 0, 0, 2, 0, 0, 0, 2, 7]),
            "truncated: shape 2 x 2 needs 4 bytes, got 1",
        ),
        (bytes([0, 0, 8, 1, 0, 0, 0, 1, 7, 7]), "trailing data: shape 1 needs 1 bytes, got 2"),
    ],
)
def test_read_idx_errors_are_one_line_and_name_the_file(
    tmp_path, content: bytes, message: str
) -> None:
    path = tmp_path / "some-idx"
    path.write_bytes(content)
    with pytest.raises(UserError) as caught:
        read_idx(path)
    assert caught.value.message.startswith(str(path))
    assert message in caught.value.message
    assert "\n" not in caught.value.message


def test_read_idx_rejects_corrupt_gzip(tmp_path) -> None:
    content = gzip.compress(encode_idx(np.arange(200, dtype=np.uint8)))
    path = tmp_path / "cut.gz"
    for length in (5, len(content) // 2, len(content) - 3):
        path.write_bytes(content[:length])
        with pytest.raises(UserError, match="truncated or corrupt"):
            read_idx(path)
    path.write_bytes(content[:-8] + bytes(8))  # a wrong checksum
    with pytest.raises(UserError, match="truncated or corrupt"):
        read_idx(path)


def test_read_idx_reports_missing_file(tmp_path) -> None:
    with pytest.raises(UserError, match=r"cannot read .*nothing: No such file"):
        read_idx(tmp_path / "nothing")
