"""Tests of a convolution's patches against the convolution itself.

Shape letters: R rows; I input and O output features.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from mlscale.quant import probe_model
from mlscale.quant.analysis import layer_inputs
from mlscale.quant.analysis.heatmaps import pool_activation_heatmap
from mlscale.quant.analysis.layer_inputs import ConvPatches

GEOMETRIES = [
    ((2, 3, 9, 7), (3, 3), 1, 1, 1),
    ((2, 3, 11, 8), (3, 2), (2, 3), (0, 2), (2, 1)),
    ((1, 2, 6, 9), (4, 3), 1, "same", (1, 2)),
    ((7, 2, 4, 4), (2, 2), 2, "valid", 1),
    ((3, 2, 41), (5,), 3, 2, 2),
]


@pytest.fixture(autouse=True)
def use_small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_inputs, "CPU_TILE_NUMEL", 1)
    monkeypatch.setattr(layer_inputs, "MIN_TILE_ROWS", 10)


def extract_patches(x: Tensor, kernel: tuple[int, ...], *options: Any) -> Tensor:
    """Return the patches (R, I) as the output of a convolution with the identity matrix."""
    identity = torch.eye(x.shape[1] * torch.Size(kernel).numel())
    convolve = torch.conv1d if len(kernel) == 1 else torch.conv2d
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
    torch.testing.assert_close(patches.compute_row_norms(), x_RI.norm(dim=1))
    torch.testing.assert_close(patches.map_rows(lambda tile: tile @ w_OI.T), x_RI @ w_OI.T)
    torch.testing.assert_close(patches.convolve(x, w_OI), x_RI @ w_OI.T)
    assert pool_activation_heatmap(patches) == pool_activation_heatmap(patches.rows)
    torch.testing.assert_close(patches.rows, x_RI)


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
