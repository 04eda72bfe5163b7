"""Tests that a module is replaced only if a plain linear layer preserves the model's output."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.core.runs.run import Run
from mlscale.quant.quantize import replacement
from mlscale.quant.quantize.config import QUANTIZE_PRESETS
from mlscale.quant.quantize.keep import REASON_FUSED_WITH_SKIPPED_LAYER, select_layers
from mlscale.quant.quantize.transforms import ReferenceOutput, bisect_failing_items

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.quant.analysis.prober import Prober

    MakeModel = Callable[[str], Any]
    MakeProber = Callable[[Any], Prober]


class MatmulLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return x @ self.weight.T + self.bias


class ScaledLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return 1.01 * super().forward(x)


class ClippedLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).clamp(-50, 50)


class Parent(nn.Module):
    def __init__(self, layer: nn.Module, compute: Callable[[Any, Tensor], Tensor]) -> None:
        super().__init__()
        self.layer, self.compute = layer, compute
        layer.custom_scale = 2.0

    def forward(self, x: Tensor) -> Tensor:
        return self.compute(self.layer, x)


CASES: dict[str, tuple[type[nn.Linear], Callable[[Any, Tensor], Tensor], str | None]] = {
    "plain subclass": (MatmulLinear, lambda layer, x: layer(x), None),
    "reads dtype": (nn.Linear, lambda layer, x: layer(x.to(layer.weight.dtype)), None),
    "scaled": (ScaledLinear, lambda layer, x: layer(x), replacement.REASON_CUSTOM_FORWARD),
    "clipped": (ClippedLinear, lambda layer, x: layer(x), replacement.REASON_CUSTOM_FORWARD),
    "never called": (
        nn.Linear,
        lambda layer, x: (layer.weight @ x.mT).mT,
        replacement.REASON_WEIGHT_READ_DIRECTLY,
    ),
    "einsum": (
        nn.Linear,
        lambda layer, x: torch.einsum("bti,oi->bto", x, layer.weight),
        replacement.REASON_OUTPUT_CHANGED,
    ),
    "called and read": (
        nn.Linear,
        lambda layer, x: layer(x) / layer.weight.norm(),
        replacement.REASON_OUTPUT_CHANGED,
    ),
    "attribute": (
        nn.Linear,
        lambda layer, x: layer(x) * layer.custom_scale,
        replacement.REASON_OUTPUT_CHANGED,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_find_irreplaceable_layers_reports_only_nonstandard_layer(
    case: str, make_model: MakeModel, make_prober: MakeProber
) -> None:
    layer_class, compute, reason = CASES[case]
    model = make_model("llama")
    model.model.layers[1].mlp = Parent(layer_class(32, 32), compute)
    modules = list(model.modules())
    prober = make_prober(model)
    skipped = replacement.find_irreplaceable_layers(prober, ReferenceOutput(prober))
    expected = {"model.layers.1.mlp.layer": reason} if reason else {}
    assert {layer.name: layer.reason for layer in skipped} == expected
    assert list(model.modules()) == modules


def test_select_layers_keeps_fused_group_of_irreplaceable_layer(
    make_model: MakeModel, make_prober: MakeProber
) -> None:
    model = make_model("llama")
    model.model.layers[0].self_attn.k_proj = ScaledLinear(32, 32)
    prober = make_prober(model)
    irreplaceable = replacement.find_irreplaceable_layers(prober, ReferenceOutput(prober))
    run = Run("quant.quantize", QUANTIZE_PRESETS["tiny"]())
    chosen, kept, skipped = select_layers(prober, ["*.0.self_attn.k_proj"], irreplaceable, run)
    assert kept == [f"model.layers.0.self_attn.{part}_proj" for part in "qkv"]
    assert [layer.reason for layer in skipped[1:]] == [REASON_FUSED_WITH_SKIPPED_LAYER] * 2
    assert len(chosen) == 11


@pytest.mark.parametrize("bad", [[], [0], [3, 4], list(range(7))])
def test_bisect_failing_items_returns_only_failing_items(bad: list[int]) -> None:
    assert bisect_failing_items(range(7), lambda items: not set(items) & set(bad)) == bad
