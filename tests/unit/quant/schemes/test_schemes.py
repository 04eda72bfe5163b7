"""Every scheme against a slow loop written from its formula, and what each is there for."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import pytest
import torch

from mlscale.quant.metrics.outputs import sqnr_db
from mlscale.quant.schemes.hadamard import rotation
from mlscale.quant.schemes.plain import W4Group
from mlscale.quant.schemes.registry import DEFAULT_SCHEMES, FULL_SCHEMES, SCHEMES

if TYPE_CHECKING:
    from collections.abc import Callable

Matrix = list[list[float]]


def draw(rows: int, columns: int, seed: int) -> torch.Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))


def rounded(values: list[float], q: int = 127, step: float | None = None) -> list[float]:
    """Return values after rounding, one at a time."""
    step = max(map(abs, values)) / q if step is None else step
    return [max(-q, min(q, round(v / step))) * step if step else 0.0 for v in values]


def rows(matrix: Matrix, q: int = 127) -> Matrix:
    return [rounded(row, q) for row in matrix]


def product(x: Matrix, w: Matrix) -> list[list[float]]:
    return [[sum(a * b for a, b in zip(t, o, strict=True)) for o in w] for t in x]


def per_tensor(x: Matrix, w: Matrix) -> Matrix:
    step = max(abs(v) for row in x for v in row) / 127
    return product([rounded(row, step=step) for row in x], rows(w))


def llm_int8(x: Matrix, w: Matrix) -> Matrix:
    outliers = [j for j in range(len(x[0])) if any(abs(row[j]) >= 6 for row in x)]
    inliers = [[0.0 if j in outliers else v for j, v in enumerate(row)] for row in x]
    y = product(rows(inliers), rows(w))
    full = product([[row[j] for j in outliers] for row in x], [[o[j] for j in outliers] for o in w])
    return [[a + b for a, b in zip(p, q, strict=True)] for p, q in zip(y, full, strict=True)]


def smoothquant(x: Matrix, w: Matrix) -> Matrix:
    size = range(len(x[0]))
    scale = [
        max(abs(row[j]) for row in x) ** 0.5 / max(abs(row[j]) for row in w) ** 0.5 for j in size
    ]
    smooth = [[row[j] / scale[j] for j in size] for row in x]
    return product(rows(smooth), rows([[row[j] * scale[j] for j in size] for row in w]))


def eight_bit_float(value: float) -> float:
    """Return the nearest number of three bits after the first, 2^-6 the smallest with all."""
    step = 2.0 ** (max(-6, math.floor(math.log2(abs(value)))) - 3) if value else 1.0
    return round(value / step) * step


def fp8(matrix: Matrix) -> Matrix:
    steps = [max(map(abs, row)) / 448 for row in matrix]
    return [[eight_bit_float(v / s) * s for v in r] for r, s in zip(matrix, steps, strict=True)]


def w4_group(x: Matrix, w: Matrix) -> Matrix:
    size = max(size for size in range(16, 65) if len(w[0]) % size == 0)
    parts = [[rounded(row[i : i + size], 7) for i in range(0, len(row), size)] for row in w]
    return product(x, [[v for part in row for v in part] for row in parts])


SLOW: dict[str, Callable[[Matrix, Matrix], Matrix]] = {
    "w8": lambda x, w: product(x, rows(w)),
    "a8": lambda x, w: product(rows(x), w),
    "w8a8": lambda x, w: product(rows(x), rows(w)),
    "llm-int8": llm_int8,
    "smoothquant": smoothquant,
    "per-tensor": per_tensor,
    "fp8": lambda x, w: product(fp8(x), fp8(w)),
    "w4-column": lambda x, w: product(x, rows(w, 7)),
    "w4-group": w4_group,
}


@pytest.mark.parametrize("name", SLOW)
def test_products_equal_a_slow_loop(name: str) -> None:
    x_TI, w_OI = draw(5, 70, 0).double(), draw(3, 70, 1).double()
    x_TI[:, 7] *= 20  # reaches 6 in most tokens
    expected = torch.tensor(SLOW[name](x_TI.tolist(), w_OI.tolist()), dtype=torch.float64)
    prepared = SCHEMES[name].prepare(w_OI, x_TI.abs().amax(dim=0))
    # Within what float16 leaves of the outlier feature of llm-int8; the others are exact.
    tolerance = 0.05 if name == "llm-int8" else 1e-4
    torch.testing.assert_close(prepared.output(x_TI).double(), expected, rtol=1e-4, atol=tolerance)


def test_rotated_products_are_those_of_what_is_rotated() -> None:
    x_TI, w_OI, turn = draw(5, 48, 0), draw(3, 48, 1), rotation(48)
    expected = torch.tensor(
        product(rows(turn.apply(x_TI).tolist()), rows(turn.apply(w_OI).tolist()))
    )
    torch.testing.assert_close(
        SCHEMES["hadamard"].prepare(w_OI, None).output(x_TI), expected, rtol=1e-4, atol=1e-4
    )


@pytest.mark.parametrize("name", FULL_SCHEMES)
def test_every_scheme_is_near_the_exact_product_and_not_it(name: str) -> None:
    x_TI, w_OI = draw(40, 96, 0), draw(30, 96, 1)
    y_TO = SCHEMES[name].prepare(w_OI, x_TI.abs().amax(dim=0)).output(x_TI)
    assert y_TO.dtype == torch.float32
    least, most = (12, 25) if name.startswith("w4") else (28, 60)
    assert least < sqnr_db(x_TI @ w_OI.T, y_TO) < most


def test_names_are_those_of_the_registry() -> None:
    assert {name: scheme.name for name, scheme in SCHEMES.items()} == {n: n for n in FULL_SCHEMES}
    assert set(DEFAULT_SCHEMES) < set(SCHEMES)


@pytest.mark.parametrize("name", FULL_SCHEMES)
def test_nan_is_not_hidden(name: str) -> None:
    x_TI, w_OI = draw(4, 64, 0), draw(3, 64, 1)
    x_TI[1, 5] = math.nan
    y_TO = SCHEMES[name].prepare(w_OI, torch.ones(64)).output(x_TI)
    assert y_TO[1].isnan().all()
    if name != "per-tensor":
        assert y_TO[[0, 2, 3]].isfinite().all()


@pytest.mark.parametrize("name", FULL_SCHEMES)
def test_infinity_is_not_hidden(name: str) -> None:
    x_TI, w_OI = draw(4, 64, 0), draw(3, 64, 1)
    x_TI[1, 5] = math.inf
    y_TO = (
        SCHEMES[name].prepare(w_OI, None if name != "smoothquant" else torch.ones(64)).output(x_TI)
    )
    assert not y_TO[1].isfinite().any()


@pytest.mark.parametrize("name", FULL_SCHEMES)
def test_zeros_and_no_tokens(name: str) -> None:
    prepared = SCHEMES[name].prepare(draw(3, 64, 1), torch.zeros(64))
    assert torch.equal(prepared.output(torch.zeros(2, 64)), torch.zeros(2, 3))
    if name != "per-tensor":
        assert prepared.output(torch.zeros(0, 64)).shape == (0, 3)


@pytest.mark.parametrize("name", ["llm-int8", "smoothquant", "hadamard"])
def test_remedies_recover_what_one_large_feature_breaks(name: str) -> None:
    x_TI, w_OI = draw(60, 128, 0), draw(50, 128, 1)
    x_TI[:, 3] *= 100
    w_OI[:, 3] /= 100
    y_TO, maxima_I = x_TI @ w_OI.T, x_TI.abs().amax(dim=0)
    plain = sqnr_db(y_TO, SCHEMES["w8a8"].prepare(w_OI, maxima_I).output(x_TI))
    mended = sqnr_db(y_TO, SCHEMES[name].prepare(w_OI, maxima_I).output(x_TI))
    assert plain < 18
    assert mended > plain + 10


def test_one_scale_for_all_tokens_is_worse_when_one_token_is_large() -> None:
    x_TI, w_OI = draw(60, 128, 0), draw(50, 128, 1)
    x_TI[5] *= 50
    rest = [t for t in range(60) if t != 5]
    y_TO = (x_TI @ w_OI.T)[rest]
    figures = {
        name: sqnr_db(y_TO, SCHEMES[name].prepare(w_OI, None).output(x_TI)[rest])
        for name in ("w8a8", "per-tensor")
    }
    assert figures["w8a8"] > figures["per-tensor"] + 20


def test_a_calibrated_scale_stays_and_cuts_off() -> None:
    prepared = SCHEMES["per-tensor"].prepare(torch.eye(2), torch.tensor([1.27, 0.5]))
    torch.testing.assert_close(
        prepared.output(torch.tensor([[5.0, 0.014]])), torch.tensor([[1.27, 0.01]])
    )


def test_smaller_groups_lose_less() -> None:
    x_TI, w_OI = draw(30, 128, 0), draw(50, 128, 1) ** 3
    y_TO = x_TI @ w_OI.T
    figures = [
        sqnr_db(y_TO, W4Group(group).prepare(w_OI, None).output(x_TI)) for group in (16, 32, 128)
    ]
    assert figures == sorted(figures, reverse=True)
    column = sqnr_db(y_TO, SCHEMES["w4-column"].prepare(w_OI, None).output(x_TI))
    assert figures[-1] == pytest.approx(column)
