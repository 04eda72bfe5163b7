"""Tests for float16 weight files: rounding, validation and a stable SHA-256."""

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.dqn.atari.agent import compute_sha256, deserialize_weights, serialize_weights

WEIGHTS = {"b": np.array([1.0, 2.0], np.float32), "a": np.array([[0.1]], np.float32)}


def test_weights_round_trip_is_rounded_to_float16() -> None:
    back = deserialize_weights(serialize_weights(WEIGHTS, "x"), "x")
    assert {name: array.dtype for name, array in back.items()} == {"a": "float32", "b": "float32"}
    assert back["b"].tolist() == [1.0, 2.0]
    assert back["a"].tolist() == [[0.0999755859375]]  # 0x2E66, the float16 nearest to 0.1


def test_serialized_weights_take_two_bytes_each_plus_header() -> None:
    many = {"w": np.zeros((100, 100), np.float32)}
    assert 20_000 < len(serialize_weights(many, "x")) < 20_200


def test_serialized_weights_do_not_depend_on_key_order() -> None:
    data = serialize_weights(WEIGHTS, "x")
    assert data == serialize_weights(dict(reversed(WEIGHTS.items())), "y")
    assert serialize_weights(deserialize_weights(data, "x"), "x") == data
    assert compute_sha256(data) == compute_sha256(bytes(data))
    assert len(compute_sha256(data)) == 64
    other = WEIGHTS | {"a": np.array([[0.2]], np.float32)}
    assert compute_sha256(serialize_weights(other, "x")) != compute_sha256(data)


@pytest.mark.parametrize("value", [np.nan, np.inf, 70_000.0])
def test_serialize_weights_rejects_values_outside_float16_range(value: float) -> None:
    with pytest.raises(UserError) as caught:
        serialize_weights({"w": np.array([value], np.float32)}, "runs/x")
    assert caught.value.message.startswith("runs/x: ")
    assert "65504" in caught.value.message


def test_deserialize_weights_rejects_corrupt_file() -> None:
    with pytest.raises(UserError, match="x is corrupt"):
        deserialize_weights(b"not a file of weights", "x")
