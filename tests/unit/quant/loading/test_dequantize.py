"""Checkpoints of compressed-tensors come back as the floats that they stand for."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.quant.loading.dequantize import dequantised, is_compressed_tensors, unpack_int32_words

if TYPE_CHECKING:
    from torch import Tensor

PATH = Path("model")


def words(codes: Tensor, bits: int) -> Tensor:
    """Pack codes (R, C) into words of 32 bit by arithmetic on numbers."""
    rows = []
    for row in codes.tolist():
        whole = sum((code + 2 ** (bits - 1)) << (bits * place) for place, code in enumerate(row))
        count = -(-len(row) * bits // 32)
        parts = [(whole >> (32 * place)) & 0xFFFFFFFF for place in range(count)]
        rows.append([part - 2**32 if part >= 2**31 else part for part in parts])
    return torch.tensor(rows, dtype=torch.int32)


def draw(low: int, high: int, *shape: int) -> Tensor:
    rng = torch.Generator().manual_seed(0)
    return torch.randint(low, high, shape, generator=rng, dtype=torch.int8)


def only(state: dict[str, Tensor]) -> tuple[Tensor, str]:
    found, said = dequantised({**state, "norm.weight": torch.ones(3)}, PATH)
    assert found.keys() == {"a.weight", "norm.weight"}
    return found["a.weight"], said


@pytest.mark.parametrize("bits", [4, 8])
def test_packed_groups_with_zero_points(bits: int) -> None:
    codes, zero = draw(-7, 7, 10, 24), draw(-3, 3, 10, 3)
    scale = torch.rand(10, 3)
    weight, said = only(
        {
            "a.weight_packed": words(codes, bits),
            "a.weight_shape": torch.tensor([10, 24]),
            "a.weight_scale": scale,
            "a.weight_zero_point": words(zero.T, bits).T,
        }
    )
    expected = (codes.view(10, 3, 8) - zero[:, :, None]) * scale[:, :, None]
    torch.testing.assert_close(weight, expected.flatten(1))
    assert f"{bits}-bit integers" in said


def test_features_in_another_order() -> None:
    codes, scale = draw(-7, 7, 4, 8), torch.rand(4, 2)
    order = torch.tensor([0, 1, 0, 1, 1, 0, 0, 1], dtype=torch.int32)
    weight, _ = only(
        {
            "a.weight_packed": words(codes, 4),
            "a.weight_shape": torch.tensor([4, 8]),
            "a.weight_scale": scale,
            "a.weight_g_idx": order,
        }
    )
    torch.testing.assert_close(weight, codes * scale[:, order.long()])


@pytest.mark.parametrize("scale", [torch.tensor([0.5]), torch.rand(4, 1), torch.tensor(0.5)])
def test_eight_bit_by_tensor_and_by_channel(scale: Tensor) -> None:
    codes = draw(-127, 127, 4, 6)
    weight, _ = only({"a.weight": codes, "a.weight_scale": scale})
    torch.testing.assert_close(weight, codes * scale)


def test_fp8_by_blocks() -> None:
    codes = torch.randn(5, 7).to(torch.float8_e4m3fn)
    scale = torch.rand(2, 3)
    weight, said = only(
        {"a.weight": codes, "a.weight_scale": scale, "a.input_scale": torch.ones(1)}
    )
    blocks = scale.repeat_interleave(3, dim=0)[:5].repeat_interleave(3, dim=1)[:, :7]
    torch.testing.assert_close(weight, codes.float() * blocks)
    assert "FP8" in said


def test_what_is_not_of_the_format_or_not_read() -> None:
    assert not is_compressed_tensors(
        {"a.weight": torch.ones(2, 2), "a.weight_scale": torch.ones(1)}
    )
    assert not is_compressed_tensors({"a.codes": draw(-7, 7, 2, 2)})
    three = {
        "a.weight_packed": torch.zeros(4, 3, dtype=torch.int32),
        "a.weight_scale": torch.ones(4, 1),
        "a.weight_shape": torch.tensor([4, 32]),
    }
    assert is_compressed_tensors(three)
    with pytest.raises(UserError, match="3 words for 32 features"):
        dequantised(three, PATH)
    with pytest.raises(UserError, match="4-bit floating point"):
        dequantised({**three, "a.weight_global_scale": torch.ones(1)}, PATH)


@pytest.mark.parametrize("bits", [4, 8])
def test_words_of_the_package_itself(bits: int) -> None:
    packer = pytest.importorskip("compressed_tensors.compressors.pack_quantized.helpers")
    codes = draw(-7, 7, 5, 21)
    assert torch.equal(unpack_int32_words(packer.pack_to_int32(codes, bits), bits)[:, :21], codes)
