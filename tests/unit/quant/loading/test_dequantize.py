"""Tests for dequantizing compressed-tensors checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import torch
import transformers

from mlscale.core.errors import UserError
from mlscale.quant.loading import dequantize
from mlscale.quant.loading.compressed_config import find_compressed_config
from mlscale.quant.loading.dequantize import (
    dequantize_state_dict,
    is_compressed_tensors,
    unpack_int32_words,
)
from mlscale.quant.loading.load import load_checkpoint

if TYPE_CHECKING:
    from torch import Tensor

PATH = Path("model")


def pack_words(codes: Tensor, bits: int) -> Tensor:
    """Pack codes (R, C) into int32 words with Python integer arithmetic, as a reference."""
    rows = []
    for row in codes.tolist():
        packed = sum((code + 2 ** (bits - 1)) << (bits * index) for index, code in enumerate(row))
        count = -(-len(row) * bits // 32)
        parts = [(packed >> (32 * index)) & 0xFFFFFFFF for index in range(count)]
        rows.append([part - 2**32 if part >= 2**31 else part for part in parts])
    return torch.tensor(rows, dtype=torch.int32)


def random_codes(low: int, high: int, *shape: int) -> Tensor:
    rng = torch.Generator().manual_seed(0)
    return torch.randint(low, high, shape, generator=rng, dtype=torch.int8)


def dequantize_single_weight(state: dict[str, Tensor], config=None) -> tuple[Tensor, str]:
    result, note = dequantize_state_dict({**state, "norm.weight": torch.ones(3)}, PATH, config)
    assert result.keys() == {"a.weight", "norm.weight"}
    return result["a.weight"], note


@pytest.mark.parametrize("bits", [4, 8])
def test_dequantize_packed_groups_with_zero_points(bits: int) -> None:
    codes, zero = random_codes(-7, 7, 10, 24), random_codes(-3, 3, 10, 3)
    scale = torch.rand(10, 3)
    weight, note = dequantize_single_weight(
        {
            "a.weight_packed": pack_words(codes, bits),
            "a.weight_shape": torch.tensor([10, 24]),
            "a.weight_scale": scale,
            "a.weight_zero_point": pack_words(zero.T, bits).T,
        }
    )
    expected = (codes.view(10, 3, 8) - zero[:, :, None]) * scale[:, :, None]
    torch.testing.assert_close(weight, expected.flatten(1))
    assert f"{bits}-bit integers" in note


def test_dequantize_applies_act_order_group_indices() -> None:
    codes, scale = random_codes(-7, 7, 4, 8), torch.rand(4, 2)
    order = torch.tensor([0, 1, 0, 1, 1, 0, 0, 1], dtype=torch.int32)
    weight, _ = dequantize_single_weight(
        {
            "a.weight_packed": pack_words(codes, 4),
            "a.weight_shape": torch.tensor([4, 8]),
            "a.weight_scale": scale,
            "a.weight_g_idx": order,
        }
    )
    torch.testing.assert_close(weight, codes * scale[:, order.long()])


@pytest.mark.parametrize("scale", [torch.tensor([0.5]), torch.rand(4, 1), torch.tensor(0.5)])
def test_dequantize_int8_per_tensor_and_per_channel(scale: Tensor) -> None:
    codes = random_codes(-127, 127, 4, 6)
    weight, _ = dequantize_single_weight({"a.weight": codes, "a.weight_scale": scale})
    torch.testing.assert_close(weight, codes * scale)


def test_block_size_is_read_from_the_config(monkeypatch) -> None:
    monkeypatch.setattr(dequantize, "find_spec", lambda name: None)
    codes, scale = torch.randn(6, 6).to(torch.float8_e4m3fn), torch.rand(2, 2)
    state = {"a.weight": codes, "a.weight_scale": scale, "a.input_scale": torch.ones(1)}
    args = {"type": "float", "num_bits": 8, "block_structure": [4, 4]}
    config = {"config_groups": {"all": {"targets": ["Linear"], "weights": args}}}
    weight, note = dequantize_single_weight(state, config)
    blocks = scale[[0, 0, 0, 0, 1, 1]][:, [0, 0, 0, 0, 1, 1]]
    torch.testing.assert_close(weight, codes.float() * blocks)
    assert "FP8" in note
    with pytest.raises(UserError, match="block size"):
        dequantize_single_weight(state)


@pytest.mark.parametrize(
    "settings",
    [
        {"future_rotation": {"kind": "hadamard"}},
        {"sparsity_config": {"format": "sparse-24-bitmask"}},
        {"transform_config": {"config_groups": {"v": {"apply": [{"location": "input"}]}}}},
        {"config_groups": {"all": {"targets": ["re:("]}}},
    ],
)
def test_settings_that_change_the_weights_are_rejected(settings) -> None:
    config = {"quantization_config": {"quant_method": "compressed-tensors", **settings}}
    with pytest.raises(UserError, match="unsupported"):
        find_compressed_config(config, PATH)


def test_dequantize_rejects_unsupported_compressed_tensors_schemes() -> None:
    assert not is_compressed_tensors(
        {"a.weight": torch.ones(2, 2), "a.weight_scale": torch.ones(1)}
    )
    assert not is_compressed_tensors({"a.codes": random_codes(-7, 7, 2, 2)})
    three = {
        "a.weight_packed": torch.zeros(4, 3, dtype=torch.int32),
        "a.weight_scale": torch.ones(4, 1),
        "a.weight_shape": torch.tensor([4, 32]),
    }
    assert is_compressed_tensors(three)
    with pytest.raises(UserError, match="without its config"):
        dequantize_state_dict(three, PATH)
    with pytest.raises(UserError, match="without its config"):
        dequantize_state_dict({**three, "a.weight_global_scale": torch.ones(1)}, PATH)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_unpack_int32_words_matches_compressed_tensors_packing(bits: int) -> None:
    packer = pytest.importorskip("compressed_tensors.compressors.pack_quantized.helpers")
    codes = random_codes(-7, 7, 5, 21)
    assert torch.equal(unpack_int32_words(packer.pack_to_int32(codes, bits), bits)[:, :21], codes)


@pytest.mark.slow
@pytest.mark.parametrize(
    "presets",
    [
        "W4A16_ASYM W8A8", "W8A16 FP8_DYNAMIC", "FP8_BLOCK FP8", "MXFP8 MXFP8", "MXFP4 W4A16",
        "NVFP4A16 W3A16",
    ],
)  # fmt: skip
def test_loaded_weights_equal_those_of_compressed_tensors(presets, tmp_path, monkeypatch) -> None:
    library = pytest.importorskip("compressed_tensors.quantization")
    compressors = pytest.importorskip("compressed_tensors.compressors")
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 192 if "BLOCK" in presets else 256}
    model = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(**sizes, vocab_size=50, num_hidden_layers=1, num_attention_heads=2)
    )
    groups = {
        target: library.preset_name_to_scheme(preset, [target])
        for preset, target in zip(presets.split(), ("Linear", "re:.*self_attn.*proj"), strict=True)
    }
    config = library.QuantizationConfig(config_groups=groups, ignore=["lm_head"])
    library.apply_quantization_config(model, config)
    for name, param in model.named_parameters():
        if name.endswith("_scale"):
            param.data = (2.0 ** torch.randint(-9, -6, param.shape)).to(param.dtype)
        elif name.endswith("zero_point") and "ASYM" in presets and ".mlp." in name:
            param.data = torch.randint(-2, 3, param.shape).to(param.dtype)
    compressor = compressors.ModelCompressor.from_pretrained_model(model)
    compressor.compress_model(model)
    model.save_pretrained(tmp_path)
    compressor.update_config(tmp_path)
    compressor.decompress_model(model)
    expected = model.state_dict()

    def check(**options):
        for name, tensor in load_checkpoint(tmp_path, **options).model.state_dict().items():
            assert torch.equal(tensor, expected[name].float()), name

    check()
    check(max_eager_bytes=0)
    monkeypatch.setattr(dequantize, "find_spec", lambda name: None)
    if "MX" in presets or "NV" in presets:
        with pytest.raises(UserError, match="requires compressed-tensors"):
            check()
    else:
        check()
