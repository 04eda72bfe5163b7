"""Tensors that are weights, that are not, and that cannot be measured."""

from pathlib import Path

import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.quant.loading.checks import check_finite, partition_tensors, without_tied

PATH = Path("model.pt")
WEIGHT = torch.ones(2, 3)


def test_constants_are_no_weights() -> None:
    constants = {
        "h.0.attn.bias": torch.ones(1, 1, 4, 4),
        "h.0.attn.masked_bias": torch.tensor(-1e4),
        "layers.0.self_attn.rotary_emb.inv_freq": torch.ones(2),
        "embeddings.position_ids": torch.arange(4)[None],
        "src_mask": torch.full((3, 3), float("-inf")).triu(1),
        "freqs_cis": torch.ones(2, 2, dtype=torch.complex64),
    }
    weights = {"h.0.attn.c_attn.bias": torch.ones(3), "h.1.attn.bias": torch.ones(3)}
    found = partition_tensors({**constants, **weights}, PATH)
    assert set(found.buffers) == set(constants)
    assert set(found.weights) == set(weights)
    assert found.notes == ()


@pytest.mark.parametrize("name", ["q_proj.lora_A.weight", "a.q_proj.lora_B.default.weight"])
def test_adapters_are_refused(name: str) -> None:
    with pytest.raises(UserError, match="holds an adapter"):
        partition_tensors({"q_proj.weight": WEIGHT, name: WEIGHT}, PATH)


def test_empty_tensors_and_counts_are_left_out_and_named() -> None:
    state = {
        "w": WEIGHT,
        "empty": torch.ones(0, 3),
        "steps": torch.tensor(3),
        "index": torch.ones(2, 2, dtype=torch.int64),
    }
    found = partition_tensors(state, PATH)
    assert set(found.weights) == {"w"}
    assert found.notes == (
        "1 tensor of no numbers left out: empty",
        "left out, being counts or indices and no weights: steps, index",
    )


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"w": torch.ones(2, 2, dtype=torch.int8)}, "holds w in int8, not floating point"),
        ({"w": torch.ones(2, 2, dtype=torch.uint8)}, "holds w in uint8"),
        ({"w": torch.ones(2, 2).to(torch.float8_e4m3fn)}, "holds w in float8_e4m3fn"),
        ({"w": torch.ones(2, 2, dtype=torch.complex64)}, "holds w in complex64"),
        (
            {"q.qweight": WEIGHT, "q.scales": WEIGHT},
            r"quantised already \(GPTQ or AWQ: .*q\.qweight",
        ),
        ({"w.SCB": WEIGHT, "w.weight": WEIGHT}, r"quantised already \(bitsandbytes"),
        ({"a.weight.absmax": WEIGHT}, r"quantised already \(bitsandbytes"),
        ({"a.weight_packed": WEIGHT}, r"quantised already \(compressed-tensors"),
        ({"a.weight_scale_inv": WEIGHT}, r"quantised already \(fp8"),
        ({"w": WEIGHT.to_sparse()}, "w as a tensor that is not dense"),
        ({"w": torch.empty(2, device="meta")}, "the shape of w and no numbers"),
        ({"w": torch.ones(1).expand(2**20, 2**20)}, "declares 1,099,511,627,776 numbers for w"),
        ({}, "holds no tensors"),
        ({"empty": torch.ones(0)}, r"holds no weights, only empty \(float32, 0 numbers\)"),
        ({"steps": torch.tensor(1)}, r"holds no weights, only steps \(int64, 1 number\)"),
    ],
)
def test_what_cannot_be_measured_is_named(state: dict, message: str) -> None:
    with pytest.raises(UserError, match=message):
        partition_tensors(state, PATH)


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")
def test_torchs_own_quantized_tensors_are_refused() -> None:
    quantised = torch.quantize_per_tensor(WEIGHT, 0.1, 0, torch.qint8)
    with pytest.raises(UserError, match=r"not dense: .*qint8"):
        partition_tensors({"w": quantised}, PATH)


def test_a_mask_may_show_a_number_many_times() -> None:
    assert set(partition_tensors({"w": torch.ones(1).expand(100, 100)}, PATH).weights) == {"w"}


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_weights_that_are_not_finite_are_named(value: float, dtype: torch.dtype) -> None:
    bad = torch.ones(50, 50, dtype=dtype)
    bad[49, 7] = value
    check_finite({"good": torch.full((3,), 6e4, dtype=dtype)}, PATH)
    with pytest.raises(UserError, match=r"NaN or infinity in 2 tensors: bad, worse$"):
        check_finite({"bad": bad, "good": WEIGHT.to(dtype), "worse": bad}, PATH)


def test_tied_tensors_are_kept_once() -> None:
    part, square = torch.arange(6.0), torch.arange(4.0).reshape(2, 2)
    state = {
        "wte": WEIGHT,
        "head": WEIGHT,
        "part": part[:3],
        "whole": part,
        "equal": WEIGHT.clone(),
        "square": square,
        "transposed": square.T,
    }
    kept, tied = without_tied(state)
    assert list(kept) == ["wte", "part", "whole", "equal", "square", "transposed"]
    assert tied == {"head": "wte"}
