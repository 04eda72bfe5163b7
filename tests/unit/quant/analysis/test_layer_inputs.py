"""Tests of a convolution's patches against the convolution itself.

Shape letters: R rows; I input and O output features.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.core.streaming.files import ScratchFile
from mlscale.quant import probe_model
from mlscale.quant.analysis import layer_inputs
from mlscale.quant.analysis.forward import ForwardOutput
from mlscale.quant.analysis.gradients import estimate_sensitivity
from mlscale.quant.analysis.heatmaps import pool_activation_heatmap
from mlscale.quant.analysis.layer_inputs import ConvPatches
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.analysis.weight_cache import SimulatedInt8Weight
from mlscale.quant.in_memory.batches import build_calibration_data
from mlscale.quant.quantize.sequential import SequentialCalibrator
from mlscale.quant.streaming.offload import SpareMemory

GEOMETRIES = [
    ((2, 3, 9, 7), (3, 3), 1, 1, 1),
    ((2, 3, 11, 8), (3, 2), (2, 3), (0, 2), (2, 1)),
    ((1, 2, 6, 9), (4, 3), 1, "same", (1, 2)),
    ((7, 2, 4, 4), (2, 2), 2, "valid", 1),
    ((3, 2, 41), (5,), 3, 2, 2),
    ((2, 2, 7, 4, 5), (3, 2, 3), (2, 1, 2), (1, 0, 1), (1, 2, 1)),
]


@pytest.fixture(autouse=True)
def use_small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_inputs, "CPU_TILE_NUMEL", 1)
    monkeypatch.setattr(layer_inputs, "MIN_TILE_ROWS", 10)


def extract_patches(x: Tensor, kernel: tuple[int, ...], *options: Any) -> Tensor:
    """Return the patches (R, I) as the output of a convolution with the identity matrix."""
    identity = torch.eye(x.shape[1] * torch.Size(kernel).numel())
    convolve = getattr(torch, f"conv{len(kernel)}d")
    y = convolve(x, identity.view(len(identity), -1, *kernel), None, *options)
    return y.movedim(1, -1).flatten(0, -2)


@pytest.mark.filterwarnings("ignore:Using padding='same'")
@pytest.mark.parametrize("geometry", GEOMETRIES)
def test_conv_patches_match_unfolded_input(geometry: tuple[Any, ...]) -> None:
    shape, *options = geometry
    x = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    x_RI = extract_patches(x, *options)
    w_OI = x_RI[:4]
    patches = ConvPatches(x, *options)
    tiles = list(patches.iter_tiles())
    index = torch.tensor([0, 3, len(x_RI) - 1])

    assert len(patches) == len(x_RI)
    assert max(map(len, tiles)) <= 10
    torch.testing.assert_close(torch.cat(tiles), x_RI)
    torch.testing.assert_close(patches.select_rows(index), x_RI[index])
    torch.testing.assert_close(patches.maxima, x_RI.abs().amax(dim=0))
    for start, stop in ((0, 1), (1, len(x_RI) - 2), (5, 12), (len(x_RI) // 2 - 3, len(x_RI) + 4)):
        assert torch.equal(patches.compute_maxima(start, stop), x_RI[start:stop].abs().amax(dim=0))
    torch.testing.assert_close(patches.compute_row_norms(), x_RI.norm(dim=1))
    torch.testing.assert_close(patches.map_rows(lambda tile: tile @ w_OI.T), x_RI @ w_OI.T)
    torch.testing.assert_close(patches.convolve(x, w_OI), x_RI @ w_OI.T)
    assert pool_activation_heatmap(patches) == pool_activation_heatmap(patches.rows)
    torch.testing.assert_close(patches.rows, x_RI)


@pytest.mark.parametrize("shape", [(10, 2, 1), (2, 27, 3), (300, 577, 64), (7, 1, 5)])
def test_int8_weight_gives_the_same_product_for_column_major_rows(shape: tuple[int, ...]) -> None:
    num_rows, num_in, num_out = shape
    torch.manual_seed(0)
    weight = SimulatedInt8Weight(torch.randn(num_out, num_in))
    x_TI = torch.randn(num_in, num_rows).T
    assert torch.equal(weight.matmul(x_TI), weight.matmul(x_TI.contiguous()))


def test_probe_model_unfolds_only_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, 4, 5, stride=2))
    images = torch.randn(4, 3, 20, 20)
    images[0, 1, 2, 3] = 50  # an outlier for LLM.int8() in every tile of its call
    with monkeypatch.context() as patch:
        patch.setattr(ConvPatches, "values", property(lambda _: pytest.fail("it was unfolded")))
        tiled = probe_model(model, [images])
    monkeypatch.setattr(layer_inputs, "MIN_TILE_ROWS", 10_000)
    whole = probe_model(model, [images])

    for table, column in (("model", "quantization_error"), ("layers", "rank_score")):
        expected = [row[column] for row in whole.tables[table]]
        assert [row[column] for row in tiled.tables[table]] == pytest.approx(expected, rel=1e-3)


def make_cnn_prober(memory: SpareMemory | None = None) -> tuple[Prober, Tensor]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 8, 3), nn.ReLU(inplace=True), nn.Conv2d(8, 4, 3)).eval()
    images = torch.randn(2, 3, 24, 24)
    examples = build_calibration_data([images], model, None)

    def forward(_: Any) -> ForwardOutput:
        return ForwardOutput("hidden states", model(images).flatten(2).mT)

    return Prober(model, examples, forward=forward, memory=memory), images


def test_hessian_of_convolution_is_summed_over_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ConvPatches, "values", property(lambda _: pytest.fail("it was unfolded")))
    prober, images = make_cnn_prober()
    calibrator = SequentialCalibrator(prober, prober.list_batches())

    hessian_II = calibrator.compute_hessians("", [prober.linears["0"]])["0"]

    x_RI = extract_patches(images, (3, 3), 1, 0, 1)
    torch.testing.assert_close(hessian_II, x_RI.T @ x_RI, rtol=1e-4, atol=1e-3)


def test_backward_pass_offloads_feature_maps_only_without_spare_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    offloaded: list[torch.Size] = []
    offload = ScratchFile.offload

    def record(file: ScratchFile, tensor: Tensor) -> Tensor:
        offloaded.append(tensor.shape)
        return offload(file, tensor)

    monkeypatch.setattr(ScratchFile, "offload", record)
    expected = estimate_sensitivity(make_cnn_prober()[0])
    assert not offloaded

    scores = estimate_sensitivity(make_cnn_prober(SpareMemory(activation_bytes=10_000))[0])

    assert (2, 8, 22, 22) in offloaded
    assert scores == pytest.approx(expected, rel=1e-5)
