"""Codes of a weight that are packed and come back."""

from __future__ import annotations

import copy
import pickle
from typing import TYPE_CHECKING

import pytest
import torch
from torch import Tensor

from mlscale.quant.runtime import packing, weight
from mlscale.quant.runtime.weight import IntegerWeight

if TYPE_CHECKING:
    from collections.abc import Callable

NUM_IN, NUM_OUT = 2560, 7


def codes(rows: int, columns: int, seed: int = 0) -> Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randint(-127, 128, (rows, columns), generator=rng).to(torch.int8)


@pytest.fixture(params=["OneDnn", "FbgemmIntegers", "FbgemmFloats", "as they are"])
def is_packed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Each way to keep codes that is right on this processor, fast or not."""
    if request.param == "as they are":
        monkeypatch.setattr(weight, "best_way", lambda: None)
        return False
    way = getattr(packing, request.param)
    if not packing.is_right(way):
        pytest.skip("its products do not work here")
    monkeypatch.setattr(weight, "best_way", lambda: way)
    monkeypatch.setattr(packing, "FEWEST_BYTES", 0)
    monkeypatch.setattr(packing, "MOST_EXCESS", 1)
    return True


def tokens(rows: int, seed: int = 0) -> Tensor:
    """Return tokens that int8 holds exactly, with steps 1, 2, 4 and so on."""
    codes_TI = codes(rows, NUM_IN, seed).float()
    codes_TI[:, 0] = 127
    return codes_TI * 2.0 ** torch.arange(rows)[:, None]


def used(seed: int = 0) -> IntegerWeight:
    """Return a weight that was multiplied by something."""
    one = IntegerWeight(codes(NUM_OUT, NUM_IN, seed), torch.arange(1.0, NUM_OUT + 1))
    with torch.inference_mode():
        one.product(tokens(2), None)
    return one


def test_products_and_columns_are_exact(is_packed: bool) -> None:
    one, x_TI, w_OI = used(), tokens(5, seed=1), codes(NUM_OUT, NUM_IN)
    expected_TO = (x_TI.long() @ w_OI.long().T) * one.scale
    assert torch.equal(one.product(x_TI, None), expected_TO)
    assert torch.equal(one.product(x_TI, torch.full((7,), 4.0)), expected_TO + 4)
    chosen_K = torch.tensor([400, 3])
    assert torch.equal(one.columns(chosen_K), w_OI[:, chosen_K] * one.scale[:, None])
    assert torch.equal(one.dense_codes(), w_OI)


def test_sums_beyond_float32_are_those_of_integers(is_packed: bool) -> None:
    largest = torch.full((1, NUM_IN), 127, dtype=torch.int8)
    largest[0, 0] = 126
    one = IntegerWeight(largest, torch.ones(1))
    expected = torch.tensor([[(NUM_IN - 1) * 127**2 + 126**2]]).float()
    assert torch.equal(one.product(largest.float(), None), expected)


@pytest.mark.parametrize("num_tokens", [0, 1, 16, 17, 257, 300])
@pytest.mark.parametrize(("num_out", "num_in"), [(33, 1025), (1, 3), (5, 4099)])
def test_products_are_exact_in_any_shape(is_packed, num_tokens, num_out, num_in):
    w_OI, x_TI = codes(num_out, num_in), codes(num_in, num_tokens, seed=1).T.float()
    x_TI[:, 0] = 127
    found_TO = IntegerWeight(w_OI, torch.ones(num_out)).product(x_TI, None)
    assert torch.equal(found_TO, (x_TI.long() @ w_OI.long().T).float())


def test_excess_is_what_a_pair_has_beyond_128():
    w_OI = torch.tensor([[127, 127, 127, 1, -100, -30, 127, -127, 127]], dtype=torch.int8)
    assert packing.excess_of(w_OI).tolist() == [[0, 126, 0, 0, 0, -2, 0, 0, 0]]


@pytest.mark.skipif("fbgemm" not in torch.backends.quantized.supported_engines, reason="no FBGEMM")
def test_large_weights_with_few_large_pairs_take_a_byte_a_code():
    assert packing.is_right(packing.FbgemmIntegers)
    uniform_OI = codes(512, 512)
    weights = (uniform_OI // 2, uniform_OI, uniform_OI[:64] // 2)
    kept = [type(packing.FbgemmIntegers(w_OI)._parts[0]) for w_OI in weights]
    assert kept == [packing.Bytes, packing.Halves, packing.Halves]


def test_codes_are_kept_once(is_packed: bool) -> None:
    one = used()
    assert (one.codes is None) == is_packed
    assert (one._packed is not None) == is_packed


@pytest.mark.parametrize(
    "again",
    [
        copy.deepcopy,
        lambda one: pickle.loads(pickle.dumps(one)),
        lambda one: one.to("cpu"),
        lambda one: loaded(one.state_dict()),
    ],
    ids=["copied", "pickled", "moved", "saved and loaded"],
)
def test_codes_come_back(is_packed: bool, again: Callable[[IntegerWeight], IntegerWeight]) -> None:
    found = again(used())
    assert found.codes is not None
    assert torch.equal(found.codes, codes(NUM_OUT, NUM_IN))
    x_TI = tokens(3, seed=1)
    assert torch.equal(found.product(x_TI, None), used().product(x_TI, None))


def loaded(state: dict[str, Tensor]) -> IntegerWeight:
    """Return a weight that was another before."""
    assert set(state) == {"codes", "scale"}
    one = used(seed=5)
    one.load_state_dict(state)
    return one


def test_packed_products_that_are_wrong_missing_or_slow_are_not_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Saturating:
        takes = torch.int8

        def __init__(self, codes_OI: Tensor) -> None:
            self.codes_OI = codes_OI

        def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            return (codes_TI.long() @ self.codes_OI.long().T).clamp(-(2**19), 2**19).float()

        def unpack(self) -> Tensor:
            return self.codes_OI

    class Missing(Saturating):
        def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            raise AttributeError("'_OpNamespace' 'onednn' object has no attribute")

    class Right(Saturating):
        def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            return (codes_TI.long() @ self.codes_OI.long().T).float()

    assert [packing.is_right(way) for way in (Saturating, Missing, Right)] == [False, False, True]
    monkeypatch.setattr(packing, "WAYS", (Saturating, Right))
    for keeps_up in (True, False):
        monkeypatch.setattr(packing, "keeps_up", lambda product, found=keeps_up: found)
        assert (packing.best_way.__wrapped__() is Right) == keeps_up
