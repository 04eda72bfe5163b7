"""Decoding a checkpoint written by Flax's `to_bytes`, and corrupt variants of it."""

import numpy as np
import pytest

from mlscale.rl.atari.agents.flax_checkpoint import decode_flax_checkpoint

FLAX_CHECKPOINT = (
    b"\x83\xa1w\xc7\x16\x01\x93\x92\x01\x02\xa7float32\xc4\x08\x00\x00\xc0?\x00\x00\x00\xc0"
    b"\xa4args\x86\xa1n\xcd\x01,\xa2lr\xcb?\xd0\x00\x00\x00\x00\x00\x00\xa3off\xc0\xa2on\xc3\xa3neg\xfd"
    b"\xa4name\xd9!" + b"x" * 33 + b"\xa4list\x82\xa10\x07"
    b"\xa11\xd8\x03\x93\x90\xa7float32\xc4\x04\x00\x00\x00@"
)


def test_decode_flax_checkpoint_reads_arrays_and_scalars() -> None:
    decoded = decode_flax_checkpoint(FLAX_CHECKPOINT)
    weights = decoded.pop("w")
    assert weights.dtype == np.float32
    assert weights.tolist() == [[1.5, -2.0]]
    args = {"n": 300, "lr": 0.25, "off": None, "on": True, "neg": -3, "name": "x" * 33}
    assert decoded == {"args": args, "list": {"0": 7, "1": 2.0}}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "incomplete"),
        (FLAX_CHECKPOINT[:-1], "incomplete"),
        (b"\xdd\xff\xff\xff\xff\x01", "exceeds"),  # claims four billion list items
        (FLAX_CHECKPOINT + b"\x00", "extra data"),
        (b"\x91" * 2_000, "StackError"),
        (b"\xc1", "FormatError"),
        (b"\x81\x01\x01", "map key"),
        (b"\xd4\x02\x00", "extension type 2 is not a numeric array"),
        (b"\xc7\x0c\x01\x93\x91\x01\xa6object\xc4\x00", "extension type 1 is not a numeric array"),
    ],
)
def test_decode_flax_checkpoint_rejects_malformed_data(data: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        decode_flax_checkpoint(data)
