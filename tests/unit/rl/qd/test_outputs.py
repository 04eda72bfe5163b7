"""Tests of the conversion of user-supplied fitness and descriptors."""

import array
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.rl.qd.tasks.base import TaskEvaluation
from mlscale.rl.qd.tasks.outputs import convert_outputs, convert_outputs_to_numpy

FITNESS = [1.0, 0.0, 1.0]
DESCRIPTORS = [[0.0, 1.0], [1.0, 1.0], [0.0, 0.0]]
CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "list": list,
    "tuple": tuple,
    "tensors": lambda x: list(torch.tensor(x, requires_grad=True).bfloat16()),
    "scalars": lambda x: list(np.array(x, np.float16)),
    "negative strides": lambda x: np.array(x[::-1])[::-1],
    "read-only": lambda x: np.broadcast_to(np.array(x), np.shape(x)),
    "big-endian": lambda x: np.array(x, ">f8"),
    "big-endian float32": lambda x: np.array(x, ">f4"),
    "bool": lambda x: np.array(x, bool),
    "uint64": lambda x: np.array(x, np.uint64),
    "longdouble": lambda x: np.array(x, np.longdouble),
    "fractions": lambda x: np.frompyfunc(Fraction, 1, 1)(x),
    "decimals": lambda x: np.frompyfunc(Decimal, 1, 1)(x),
    "masked": np.ma.array,
    "bfloat16": lambda x: torch.tensor(x).bfloat16(),
    "torch bool": lambda x: torch.tensor(x).bool(),
    "requires grad": lambda x: torch.tensor(x, requires_grad=True) * 1,
    "sparse": lambda x: torch.tensor(x).to_sparse(),
}


def convert(fitness: Any, descriptors: Any = DESCRIPTORS, **changes: Any) -> TaskEvaluation:
    settings: dict[str, Any] = {"num": 3, "num_descriptors": 2, "source": "f returned", **changes}
    evaluation = convert_outputs(fitness, descriptors, device="cpu", **settings)
    for tensor, values in zip(
        evaluation, convert_outputs_to_numpy(fitness, descriptors, **settings), strict=True
    ):
        np.testing.assert_array_equal(tensor.numpy(), values, strict=True)
    return evaluation


@pytest.mark.parametrize("name", CONVERTERS)
def test_convert_outputs_accepts_numeric_array_types(name: str) -> None:
    fitness_B, descriptors_BK = convert(CONVERTERS[name](FITNESS), CONVERTERS[name](DESCRIPTORS))
    assert (fitness_B.tolist(), descriptors_BK.tolist()) == (FITNESS, DESCRIPTORS)
    assert fitness_B.dtype in (torch.float32, torch.float64)


def test_convert_outputs_keeps_float64_precision() -> None:
    values = [1e8 + 0.001, 2.0**53 - 1, 1e-300]
    for fitness in (values, np.array(values, object), array.array("d", values)):
        assert convert(fitness).fitness_B.tolist() == values
    assert convert(torch.tensor([2**40 + 1, 0, 1])).fitness_B[0].item() == 2**40 + 1
    assert convert([np.float32(1), torch.tensor(2.0), 0.1]).fitness_B[2].item() == 0.1


def test_convert_outputs_does_not_copy_float32_tensors() -> None:
    fitness_B = torch.tensor(FITNESS)
    assert convert(fitness_B).fitness_B is fitness_B


def test_convert_outputs_turns_missing_values_into_nan() -> None:
    masked = np.ma.array([1, 2, 3], mask=[0, 1, 0])
    for fitness in (masked, list(masked), [1, None, 3]):
        np.testing.assert_array_equal(convert(fitness).fitness_B, [1, np.nan, 3])


def test_convert_outputs_accepts_pandas() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": pandas.array([1, None, 3], "Int64"), "b": [True, False, True]})
    fitness_B, descriptors_BK = convert(frame["a"], frame)
    np.testing.assert_array_equal(fitness_B, [1, np.nan, 3])
    np.testing.assert_array_equal(descriptors_BK, [[1, 1], [np.nan, 0], [3, 1]])


def test_convert_outputs_ignores_axes_of_length_one() -> None:
    fitness_B, descriptors_BK = convert(np.ones((3, 1)), FITNESS, num_descriptors=1)
    assert (fitness_B.shape, descriptors_BK.shape) == ((3,), (3, 1))
    fitness_B, descriptors_BK = convert(2.0, [3, 4], num=1)
    assert (fitness_B.tolist(), descriptors_BK.tolist()) == ([2], [[3, 4]])


@pytest.mark.parametrize(
    ("fitness", "descriptors", "message"),
    [
        (np.ones(3, complex), DESCRIPTORS, "non-numeric fitness: complex"),
        (FITNESS, torch.ones(3, 2, dtype=torch.complex64), "non-numeric descriptors: complex"),
        (np.array([1, 2j, 3], object), DESCRIPTORS, "complex"),
        (["1", "2", "3"], DESCRIPTORS, "strings"),
        (np.array([1, "2", 3], object), DESCRIPTORS, "strings"),
        (np.ones(3, "timedelta64[s]"), DESCRIPTORS, "timedelta"),
        (None, DESCRIPTORS, "None"),
        ({"a": 1}, DESCRIPTORS, "a dict"),
        ([10**400, 1, 1], DESCRIPTORS, "OverflowError"),
        (FITNESS, [[1, 2], [1], [1, 2]], "different shapes"),
        (1.0, DESCRIPTORS, r"f returned fitness of shape \(\), expected \(3,\)"),
        (FITNESS, np.ones((2, 3)), r"descriptors of shape \(2, 3\), expected \(3, 2\)"),
    ],
)
def test_convert_outputs_rejects_invalid_values(
    fitness: Any, descriptors: Any, message: str
) -> None:
    with pytest.raises(UserError, match=message):
        convert(fitness, descriptors)
