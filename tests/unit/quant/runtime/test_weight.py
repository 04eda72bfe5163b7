"""Tests for prepacking int8 weights for each CPU backend, and unpacking them."""

from __future__ import annotations

import copy
import functools
import pickle
import types
from typing import TYPE_CHECKING

import pytest
import torch
from torch import Tensor

from mlscale.quant.runtime import fbgemm, packing, weight
from mlscale.quant.runtime.weight import Int8WeightModule

if TYPE_CHECKING:
    from collections.abc import Callable

NUM_IN, NUM_OUT = 2560, 7
BACKEND_NAMES = ("OneDnnWeight", "OneDnnUnsignedWeight", "FbgemmInt8Weight", "FbgemmFloatWeight")
HAS_FBGEMM = (
    packing.FbgemmFloatWeight in packing.list_cpu_backends()
    and "fbgemm" in torch.backends.quantized.supported_engines  # not in the Windows build
)
is_backend_correct = functools.cache(packing.is_backend_correct)


def random_codes(rows: int, columns: int, seed: int = 0) -> Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randint(-127, 128, (rows, columns), generator=rng).to(torch.int8)


@pytest.fixture(params=[*BACKEND_NAMES, "unpacked"])
def is_packed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run a test with each backend that is correct on this CPU, regardless of its speed."""
    if request.param == "unpacked":
        monkeypatch.setattr(weight, "select_cpu_backend", lambda: None)
        return False
    backend = getattr(packing, request.param)
    if (request.param.startswith("Fbgemm") and not HAS_FBGEMM) or not is_backend_correct(backend):
        pytest.skip("the backend does not work on this CPU")
    monkeypatch.setattr(weight, "select_cpu_backend", lambda: backend)
    monkeypatch.setattr(fbgemm, "MIN_INT8_KERNEL_WEIGHTS", 0)
    monkeypatch.setattr(fbgemm, "MAX_SPARSE_EXCESS_FRACTION", 1)
    return True


def make_exact_inputs(rows: int, seed: int = 0) -> Tensor:
    """Return inputs that int8 represents exactly, with per-token scales 1, 2, 4 and so on."""
    codes_TI = random_codes(rows, NUM_IN, seed).float()
    codes_TI[:, 0] = 127
    return codes_TI * 2.0 ** torch.arange(rows)[:, None]


def make_used_module(seed: int = 0) -> Int8WeightModule:
    """Return a module that has run one matmul, so that its weight is packed."""
    module = Int8WeightModule(random_codes(NUM_OUT, NUM_IN, seed), torch.arange(1.0, NUM_OUT + 1))
    with torch.inference_mode():
        module.matmul(make_exact_inputs(2), None)
    return module


def test_int8_weight_matmul_and_columns_are_exact(is_packed: bool) -> None:
    module, x_TI, w_OI = (
        make_used_module(),
        make_exact_inputs(5, seed=1),
        random_codes(NUM_OUT, NUM_IN),
    )
    expected_TO = (x_TI.long() @ w_OI.long().T) * module.scale
    assert torch.equal(module.matmul(x_TI, None), expected_TO)
    assert torch.equal(module.matmul(x_TI, torch.full((7,), 4.0)), expected_TO + 4)
    columns_K = torch.tensor([400, 3])
    assert torch.equal(
        module.dequantize_columns(columns_K), w_OI[:, columns_K] * module.scale[:, None]
    )
    assert torch.equal(module.get_int8_weight(), w_OI)


def test_int8_weight_matmul_is_exact_beyond_float32_precision(is_packed: bool) -> None:
    largest = torch.full((1, NUM_IN), 127, dtype=torch.int8)
    largest[0, 0] = 126
    module = Int8WeightModule(largest, torch.ones(1))
    expected = torch.tensor([[(NUM_IN - 1) * 127**2 + 126**2]]).float()
    assert torch.equal(module.matmul(largest.float(), None), expected)


@pytest.mark.parametrize("num_tokens", [0, 1, 2, 3, 32, 257, 300])
@pytest.mark.parametrize(("num_out", "num_in"), [(33, 1025), (1, 3), (5, 4099)])
def test_int8_weight_matmul_is_exact_for_any_shape(is_packed, num_tokens, num_out, num_in):
    w_OI, x_TI = random_codes(num_out, num_in), random_codes(num_in, num_tokens, seed=1).T.float()
    x_TI[:, 0] = 127
    actual_TO = Int8WeightModule(w_OI, torch.ones(num_out)).matmul(x_TI, None)
    assert torch.equal(actual_TO, (x_TI.long() @ w_OI.long().T).float())


@pytest.mark.parametrize("num_tokens", [1, 2, 3, 8, 32])
def test_int8_weight_matmul_does_not_saturate_on_extreme_values(is_packed, num_tokens):
    w_OI, x_TI = (
        torch.where(random_codes(rows, 1031, seed=rows) < 0, -127, 127) for rows in (19, num_tokens)
    )
    w_OI[0], w_OI[1], w_OI[2], x_TI[0] = 127, -127, x_TI[-1], 127
    module = Int8WeightModule(w_OI.to(torch.int8), torch.ones(19))
    for sign in (1, -1):
        assert torch.equal(module.matmul(sign * x_TI.float(), None), (sign * x_TI @ w_OI.T).float())


@pytest.mark.skipif("onednn" not in torch.backends.quantized.supported_engines, reason="no oneDNN")
@pytest.mark.parametrize("num_tokens", [1, 8, 40])
def test_onednn_unsigned_matmul_subtracts_zero_point(num_tokens):
    # No CPU saturates on 7-bit weights, and the sums fit in float32 even with the zero point.
    w_OI, x_TI = random_codes(21, 515) // 2, random_codes(num_tokens, 515, seed=1)
    x_TI[0, :255] = torch.arange(-127, 128)
    original_TI, scale_O = x_TI.clone(), torch.linspace(0.1, 3, 21)
    packed = packing.OneDnnUnsignedWeight(w_OI)
    assert torch.equal(packed.matmul(x_TI, scale_O), (x_TI.long() @ w_OI.long().T) * scale_O)
    assert torch.equal(x_TI, original_TI)
    assert torch.equal(packed.unpack(), w_OI)


@pytest.mark.parametrize(
    ("features", "rejected", "expected"),
    [
        ("avx512_vnni", (), "OneDnnUnsignedWeight"),
        ("avx_vnni", (), "OneDnnUnsignedWeight"),
        ("avx512_vnni", BACKEND_NAMES[:2], "FbgemmInt8Weight"),
        ("avx512_vnni amx_int8", (), "OneDnnWeight"),
        ("avx512_vnni amx_int8", BACKEND_NAMES[:1], "OneDnnUnsignedWeight"),
        ("avx2", BACKEND_NAMES[:1], "FbgemmInt8Weight"),
    ],
)
def test_select_cpu_backend_follows_cpu_features(monkeypatch, features, rejected, expected):
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    capabilities = dict.fromkeys(features.split(), True)
    cpus = [types.SimpleNamespace(get_capabilities=lambda: capabilities)]
    if features != "avx_vnni":  # older PyTorch versions report only AVX-512 VNNI
        cpus.append(
            types.SimpleNamespace(
                _is_vnni_supported=lambda: "vnni" in features,
                _is_amx_tile_supported=lambda: "amx" in features,
            )
        )
    monkeypatch.setattr(packing, "is_backend_correct", lambda cls: cls.__name__ not in rejected)
    monkeypatch.setattr(packing, "is_kernel_fast", lambda matmul: True)
    for cpu in cpus:
        monkeypatch.setattr(packing, "torch", types.SimpleNamespace(cpu=cpu))
        assert packing.select_cpu_backend.__wrapped__() is getattr(packing, expected)


@pytest.mark.parametrize("fault", [None, "saturates", "rounds", "ignores zero point", "raises"])
def test_is_backend_correct_rejects_faulty_uint8_kernel(fault):
    class Emulated(packing.OneDnnUnsignedWeight):
        def __init__(self, codes_OI: Tensor) -> None:
            self.codes_OI = codes_OI

        def _multiply(self, codes_TI: Tensor, zero_point: int, scale_O: Tensor) -> Tensor:
            assert codes_TI.dtype == torch.uint8
            if fault == "raises":
                raise RuntimeError("could not create a primitive descriptor")
            x_TI, w_OI = codes_TI.double(), self.codes_OI.double()
            sums_TO, offsets_O = x_TI @ w_OI.T, zero_point * w_OI.sum(dim=1)
            if fault == "saturates":
                pairs = zip(x_TI.split(2, dim=1), w_OI.split(2, dim=1), strict=True)
                sums_TO = sum((x @ w.T).clamp(-(2**15), 2**15 - 1) for x, w in pairs)
            if fault == "rounds":
                sums_TO, offsets_O = sums_TO.float(), offsets_O.float()
            return (sums_TO - (fault != "ignores zero point") * offsets_O).float() * scale_O

        def unpack(self) -> Tensor:
            return self.codes_OI

    assert packing.is_backend_correct(Emulated) == (fault is None)


def test_compute_saturation_excess_returns_weight_pair_sum_above_128():
    w_OI = torch.tensor([[127, 127, 127, 1, -100, -30, 127, -127, 127]], dtype=torch.int8)
    assert fbgemm.compute_saturation_excess(w_OI).tolist() == [[0, 126, 0, 0, 0, -2, 0, 0, 0]]


@pytest.mark.skipif(not HAS_FBGEMM, reason="no FBGEMM")
def test_fbgemm_uses_int8_only_for_large_weights_with_little_saturation():
    assert packing.is_backend_correct(fbgemm.FbgemmInt8Weight)
    uniform_OI = random_codes(512, 512)
    weights = (uniform_OI // 2, uniform_OI, uniform_OI[:64] // 2)
    block_types = [type(fbgemm.FbgemmInt8Weight(w_OI)._parts[0]) for w_OI in weights]
    assert block_types == [
        fbgemm.FbgemmInt8Block,
        fbgemm.FbgemmHalfBlock,
        fbgemm.FbgemmHalfBlock,
    ]


def test_prepacking_replaces_int8_weight_buffer(is_packed: bool) -> None:
    module = make_used_module()
    assert (module.codes is None) == is_packed
    assert (module._packed is not None) == is_packed


@pytest.mark.parametrize(
    "round_trip",
    [
        copy.deepcopy,
        lambda module: pickle.loads(pickle.dumps(module)),
        lambda module: module.to("cpu"),
        lambda module: load_into_used_module(module.state_dict()),
    ],
    ids=["copied", "pickled", "moved", "saved and loaded"],
)
def test_packed_weight_survives_copy_pickle_move_and_state_dict(
    is_packed: bool, round_trip: Callable[[Int8WeightModule], Int8WeightModule]
) -> None:
    restored = round_trip(make_used_module())
    assert restored.codes is not None
    assert torch.equal(restored.codes, random_codes(NUM_OUT, NUM_IN))
    x_TI = make_exact_inputs(3, seed=1)
    assert torch.equal(restored.matmul(x_TI, None), make_used_module().matmul(x_TI, None))


def load_into_used_module(state: dict[str, Tensor]) -> Int8WeightModule:
    """Load a state dict into a module that already has a different packed weight."""
    assert set(state) == {"codes", "scale"}
    module = make_used_module(seed=5)
    module.load_state_dict(state)
    return module


def test_select_cpu_backend_skips_wrong_missing_and_slow_backends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Saturating:
        input_dtype = torch.int8

        def __init__(self, codes_OI: Tensor) -> None:
            self.codes_OI = codes_OI

        def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            return (codes_TI.long() @ self.codes_OI.long().T).clamp(-(2**19), 2**19).float()

        def unpack(self) -> Tensor:
            return self.codes_OI

    class Missing(Saturating):
        def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            raise AttributeError("'_OpNamespace' 'onednn' object has no attribute")

    class Right(Saturating):
        def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
            return (codes_TI.long() @ self.codes_OI.long().T).float()

    assert [packing.is_backend_correct(backend) for backend in (Saturating, Missing, Right)] == [
        False,
        False,
        True,
    ]
    monkeypatch.setattr(packing, "list_cpu_backends", lambda: (Saturating, Right))
    for is_fast in (True, False):
        monkeypatch.setattr(packing, "is_kernel_fast", lambda matmul, result=is_fast: result)
        assert (packing.select_cpu_backend.__wrapped__() is Right) == is_fast


@pytest.mark.parametrize(
    ("machine", "has_fbgemm"),
    [("x86_64", True), ("AMD64", True), ("aarch64", False), ("arm64", False)],
)
def test_list_cpu_backends_tries_fbgemm_only_on_x86(machine, has_fbgemm, monkeypatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: machine)
    assert (packing.FbgemmFloatWeight in packing.list_cpu_backends()) == has_fbgemm
