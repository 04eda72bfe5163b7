"""Tests for the GGML encoders, with the decoders of the `gguf` package as the oracle."""

from typing import get_args

import pytest
import torch

from mlscale.quant.quantize.config import GgufTypeName
from mlscale.quant.schemes.ggml import scales as scale_search
from mlscale.quant.schemes.ggml.block_types import BLOCK_TYPES, NONLINEAR_LEVELS
from mlscale.quant.schemes.ggml.encode import encode_matrix, predict_row_errors
from mlscale.quant.schemes.ggml.packing import pack_blocks
from mlscale.quant.schemes.ggml.scales import BlockScales
from mlscale.quant.schemes.gptq import factor_hessian

pytestmark = pytest.mark.slow

gguf = pytest.importorskip("gguf")
all_types = pytest.mark.parametrize("name", BLOCK_TYPES)


def decode(packed: torch.Tensor, name: str) -> torch.Tensor:
    return torch.from_numpy(gguf.dequantize(packed.numpy(), gguf.GGMLQuantizationType[name]))


def round_trip(w: torch.Tensor, name: str, factor=None) -> torch.Tensor:
    return decode(encode_matrix(w, BLOCK_TYPES[name], factor), name)


def test_block_types_match_gguf_package_and_config() -> None:
    assert {*BLOCK_TYPES, "F16", "BF16"} == set(get_args(GgufTypeName))
    assert gguf.quants.IQ4_NL.kvalues == NONLINEAR_LEVELS
    for name, block_type in BLOCK_TYPES.items():
        sizes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[name]]
        assert sizes == (block_type.block_size, block_type.block_bytes)


def test_nonlinear_rounding_selects_nearest_level() -> None:
    values, levels = torch.arange(-140, 130, 0.0937), torch.tensor(NONLINEAR_LEVELS)
    rounded = BLOCK_TYPES["IQ4_NL"].round_(values.clone())
    assert torch.allclose((rounded - values).abs(), (values[:, None] - levels).abs().amin(1))


@all_types
def test_pack_blocks_decodes_to_the_given_levels_and_scales(name: str) -> None:
    torch.manual_seed(0)
    block_type, num_features, num_rows = BLOCK_TYPES[name], 512, 9

    def sample(values, size: int) -> torch.Tensor:
        shape = (num_features // size, num_rows)
        return torch.tensor(values).float()[torch.randint(len(values), shape)]

    factors = torch.randn(2, num_features // block_type.block_size, num_rows).half().float()
    multipliers = [sample(block_type.multipliers or [1], block_type.group_size) for _ in range(2)]
    scales = BlockScales(
        factors[0], multipliers[0], factors[1] * block_type.has_offset, multipliers[1]
    )
    levels = sample(block_type.levels, 1)
    scale, offset = (
        values.repeat_interleave(block_type.group_size, 0)
        for values in (scales.scale_GO, scales.offset_GO)
    )
    packed = pack_blocks(block_type.to_codes(levels), scales, block_type)
    assert torch.equal(decode(packed, name), (levels * scale + offset).T)


@pytest.mark.parametrize("name", ["Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0"])
def test_scale_search_beats_reference_encoder(name: str) -> None:
    w = torch.randn(32, 256, generator=torch.Generator().manual_seed(0))
    reference = gguf.quantize(w.numpy(), gguf.GGMLQuantizationType[name])
    reference_error = (decode(torch.from_numpy(reference), name) - w).square().sum()
    assert (round_trip(w, name) - w).square().sum() < 0.95 * reference_error


@all_types
def test_encode_matrix_handles_degenerate_rows(name: str, monkeypatch) -> None:
    torch.manual_seed(0)
    noise = torch.randn(512)
    one_hot = torch.eye(512)[3]
    rows = [noise, 1e3 * noise, 1e-3 * noise, noise.abs(), -noise.abs(), one_hot, -one_hot]
    w = torch.stack([*rows, noise + 5, torch.ones(512), -torch.ones(512)])
    x = torch.randn(600, 512) * torch.logspace(-3, 3, 512)
    x[:, :40] = 0
    actual = round_trip(w, name)
    assert ((actual - w).norm(dim=1) <= 1.6 / len(BLOCK_TYPES[name].levels) * w.norm(dim=1)).all()
    for factor in (None, factor_hessian(x.T @ x)):
        assert not round_trip(torch.zeros(1, 512), name, factor).any()
        extremes = torch.stack([1e-42 * noise, 1e-38 * one_hot, 1e-20 * noise, 1e12 * noise])
        assert round_trip(torch.cat([w, extremes]), name, factor).isfinite().all()
    monkeypatch.setattr(scale_search, "CPU_TILE_ROWS", 4)
    monkeypatch.setattr(scale_search, "CPU_TILE_NUMEL", 1024)
    tiled_error = (round_trip(w, name) - w).norm(dim=1)
    assert torch.allclose(tiled_error, (actual - w).norm(dim=1), rtol=0.02, atol=0.02)


@all_types
def test_gptq_beats_round_to_nearest_as_predicted(name: str) -> None:
    torch.manual_seed(0)
    w, x = torch.randn(16, 256), torch.randn(2000, 256) @ torch.randn(256, 256)
    factor = factor_hessian(x.T @ x)
    nearest, gptq = ((x @ (round_trip(w, name, f) - w).T).square().sum() for f in (None, factor))
    assert gptq < 0.85 * nearest
    assert 0.7 < gptq / predict_row_errors(w, BLOCK_TYPES[name], factor).sum() < 1.4
