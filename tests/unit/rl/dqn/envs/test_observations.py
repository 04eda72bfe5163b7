"""Flattening agrees with Gymnasium, and rejects what Gymnasium would silently accept."""

from typing import Any

import numpy as np
import pytest
from gymnasium import spaces
from gymnasium.spaces import Box, Dict, Discrete, MultiBinary, MultiDiscrete, Text, Tuple

from mlscale.core.errors import UserError
from mlscale.rl.dqn.envs.observations import InvalidObservationError, ObservationFlattener

LEAVES = (
    Discrete(5, start=-2),
    MultiDiscrete([[2, 3], [4, 2]], start=[[1, -1], [0, 7]]),
    MultiBinary((2, 3)),
    Box(-1, 1, (3,)),
    Box(0, 255, (4, 5, 3), np.uint8),
    Box(-np.inf, np.inf, (), np.float64),
    spaces.OneOf([Discrete(2), Box(0, 1, (3,))]),
)


@pytest.mark.parametrize("space", [*LEAVES, Dict(z=Tuple(LEAVES), a=Dict(b=Discrete(3)))])
def test_flattener_matches_gymnasium(space: Any) -> None:
    flattener, flat_space = ObservationFlattener(space, "env"), spaces.flatten_space(space)
    np.testing.assert_array_equal(flattener.compute_bounds(), (flat_space.low, flat_space.high))
    out = np.full(flattener.obs_dim, 9, np.float32)
    space.seed(0)
    for _ in range(10):
        value = space.sample()
        flattener.write(value, out)
        np.testing.assert_array_equal(out, spaces.flatten(space, value).astype(np.float32))


def test_flattener_drops_nested_text() -> None:
    flattener = ObservationFlattener(Dict(a=Tuple([Text(4), Discrete(2)]), b=Text(4)), "env")
    out = np.zeros(2, np.float32)
    flattener.write({"a": ("left", 1), "b": "up"}, out)
    assert out.tolist() == [0, 1]
    assert flattener.dropped == ["observation['a'][0]", "observation['b']"]


@pytest.mark.parametrize(
    ("space", "value", "message"),
    [
        (Discrete(3), -1, "value -1, which is not in Discrete"),
        (Discrete(3), 0.5, "value 0.5"),
        (MultiDiscrete([2, 2]), [2, 0], "value 2"),
        (Box(0, 1, (2, 3)), np.zeros((3, 2)), r"shape \(3, 2\), but its space has shape \(2, 3\)"),
        (Box(0, 1, (2,)), np.array([np.inf, -np.inf], np.float32), "non-finite"),
        (Box(0, 1, (2,)), 0.5, r"shape \(\)"),
        (Box(0, 1, (1,)), None, "not numeric: None"),
        (Box(0, 1, (2,)), [[1], [1, 2]], "not a numeric array"),
        (Box(0, 9, (2,), np.uint8), [0, np.nan], "non-finite observation: nan at index 1"),
        (Dict(a=Discrete(2), b=Box(0, 1)), {"a": 0, "b": [np.inf]}, r"\['b'\]: inf at index 0"),
        (Dict(a=Discrete(2)), {"b": 0}, r"without the entry observation\['a'\]"),
    ],
)
def test_flattener_rejects_invalid_observation(space: Any, value: Any, message: str) -> None:
    flattener = ObservationFlattener(space, "env")
    with pytest.raises(InvalidObservationError, match=message):
        flattener.write(value, np.zeros(flattener.obs_dim, np.float32))


@pytest.mark.parametrize(
    ("space", "message"),
    [
        (Dict(items=spaces.Sequence(Discrete(2))), r"\['items'\] is a Sequence"),
        (spaces.Graph(Discrete(2), None), "is a Graph"),
        (Text(4), "no numeric entry"),
        (Discrete(10**12), "1,000,000,000,000 values"),
    ],
)
def test_flattener_rejects_unsupported_space(space: Any, message: str) -> None:
    with pytest.raises(UserError, match=f"Maze-v0 .*{message}"):
        ObservationFlattener(space, "Maze-v0")
