"""Tests for sequential GPTQ calibration, with and without cached block outputs."""

from __future__ import annotations

import itertools
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import torch
from quantized_models import quantize_layer

from mlscale.quant.analysis.blockwise import find_standalone_blocks
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.calibration.decoder_targets import add_generated_targets
from mlscale.quant.calibration.sequences import load_sequences
from mlscale.quant.quantize import sequential
from mlscale.quant.quantize.layers import make_gptq_linear
from mlscale.quant.schemes.gptq import factor_hessian
from mlscale.quant.schemes.int4 import compute_absmax_scales, quantize_int4

if TYPE_CHECKING:
    from collections.abc import Callable


def build_prober(model: Any) -> Prober:
    examples = load_sequences("", tokenizer=None, vocabulary=40, seq_len=20, num_sequences=4)
    if model.config.is_encoder_decoder:
        examples = add_generated_targets(examples, model)
    return Prober(model, examples)


def collect_hessians(
    model: Any, *, use_cache: bool, monkeypatch: pytest.MonkeyPatch
) -> dict[str, torch.Tensor]:
    """Quantize a model with GPTQ and return each layer's Hessian."""
    if not use_cache:
        monkeypatch.setattr(Prober, "replayable_stacks", [])
    hessians: dict[str, torch.Tensor] = {}
    prober = build_prober(model)
    linears = prober.coverage.linears
    calibrator = sequential.SequentialCalibrator(prober, list(prober.examples.batches(40)))
    for block in sequential.split_into_blocks(prober, linears, uses_hessians=True):
        for part in block.parts:
            hessians |= calibrator.compute_hessians(block.name, part)
        for linear in itertools.chain(*block.parts):
            factor = factor_hessian(hessians[linear.name])
            (quantized,) = quantize_int4([compute_absmax_scales(linear.weight, factor, 4)])
            quantize_layer(model, linear, partial(make_gptq_linear, quantized=quantized))
        calibrator.finish_block(block.name)
    return hessians


@pytest.mark.parametrize("name", ["llama", "gpt2", "bert", "t5"])
def test_sequential_calibrator_output_caching_does_not_change_hessians(
    name: str, make_model: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    cached = collect_hessians(make_model(name), use_cache=True, monkeypatch=monkeypatch)
    uncached = collect_hessians(make_model(name), use_cache=False, monkeypatch=monkeypatch)
    assert cached.keys() == uncached.keys()
    for key, hessian_II in uncached.items():
        torch.testing.assert_close(cached[key], hessian_II)


def test_sequential_calibrator_builds_hessians_from_quantized_block_outputs(
    make_model: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make_model("llama")
    prober = build_prober(model)
    name = "model.layers.1.self_attn.q_proj"
    hessian_II = collect_hessians(model, use_cache=True, monkeypatch=monkeypatch)[name]
    inputs = []
    model.get_submodule(name).register_forward_pre_hook(lambda _, x: inputs.append(x[0]))
    for batch in prober.examples.batches(40):
        prober.forward(batch.inputs)
    x_TI = torch.cat(inputs).flatten(0, 1)
    torch.testing.assert_close(hessian_II, x_TI.T @ x_TI, rtol=1e-4, atol=1e-3)


def test_sequential_calibrator_does_not_rerun_finished_blocks(
    make_model: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make_model("llama")
    runs: list[int] = []
    for number, layer in enumerate(model.model.layers):
        norm = layer.input_layernorm
        norm.register_forward_hook(lambda *_, number=number: runs.append(number))
    prober = build_prober(model)
    assert prober.replayable_stacks
    runs.clear()
    linears = prober.coverage.linears
    calibrator = sequential.SequentialCalibrator(prober, list(prober.examples.batches(99)))
    for block in sequential.split_into_blocks(prober, linears, uses_hessians=True):
        calibrator.compute_hessians(block.name, block.parts[0])
        calibrator.finish_block(block.name)
    assert runs == [0, 0, 1]
    assert all("forward" not in vars(module) for module in model.modules())


def test_splitting_blocks_into_parts_does_not_change_hessians(
    make_model: Callable[[str], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = collect_hessians(make_model("llama"), use_cache=True, monkeypatch=monkeypatch)
    monkeypatch.setattr(sequential, "MAX_PART_BYTES", 6_500)
    prober = build_prober(make_model("llama"))
    blocks = sequential.split_into_blocks(prober, prober.coverage.linears, uses_hessians=True)
    # q and k share a Hessian of 4,096 bytes, and have 1,024 weights each.
    assert [len(part) for part in blocks[0].parts] == [2, 1, 1, 1, 1, 1]
    split = collect_hessians(make_model("llama"), use_cache=True, monkeypatch=monkeypatch)
    torch.testing.assert_close(split, whole, rtol=0, atol=0)


def test_find_standalone_blocks_returns_modules_outside_stacks() -> None:
    names = [
        "model.backbone.stem.conv",
        "model.backbone.stage.0",
        "model.encoder.layers.0.fc1",
        "model.encoder.out",
        "classifier",
        "boxes.layers.0",
    ]
    linears: Any = [SimpleNamespace(module_name=name) for name in names]
    stacks = [("model.encoder.layers.0", "model.encoder.layers.1")]
    assert find_standalone_blocks(stacks, linears) == ["model.backbone", "boxes"]


def test_sequential_calibrator_sections_equal_those_of_the_whole_hessian(
    make_model: Callable[[str], Any],
) -> None:
    prober = build_prober(make_model("gpt2"))
    block = sequential.split_into_blocks(prober, prober.coverage.linears, uses_hessians=True)[0]
    linear = block.parts[0][0]
    whole_II, sections_IS = (
        sequential.SequentialCalibrator(
            prober, prober.list_batches(), max_values=max_values
        ).compute_hessians(block.name, [linear])[linear.name]
        for max_values in (None, 4 * linear.weight.shape[1])
    )
    squares = [whole_II[i : i + 4, i : i + 4] for i in range(0, len(whole_II), 4)]
    torch.testing.assert_close(sections_IS, torch.cat(squares))
