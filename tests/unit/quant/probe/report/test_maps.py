"""Tests for the layout of layers in the report's heatmaps."""

from __future__ import annotations

import pytest

from mlscale.quant.probe.report.maps import (
    OUTSIDE_BLOCKS_COLUMN,
    build_heatmap_layout,
    natural_sort_key,
    split_layer_name,
)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("model.layers.3.mlp.down_proj", ("model.layers.3", "mlp.down_proj")),
        ("blocks.0.experts.11.w1", ("blocks.0", "experts.11.w1")),
        ("layer1.conv", ("layer1", "conv")),
        ("pooler.dense", ("pooler.dense", OUTSIDE_BLOCKS_COLUMN)),
    ],
)
def test_split_layer_name_ends_row_at_block_index(name: str, expected: tuple[str, str]) -> None:
    assert split_layer_name(name) == expected


def test_heatmap_layout_puts_layers_outside_blocks_last() -> None:
    layout = build_heatmap_layout(["first", "layers.0.b", "layers.0.a", "layers.1.b"])
    assert layout.rows == ("first", "layers.0", "layers.1")
    assert layout.columns == ("b", "a", OUTSIDE_BLOCKS_COLUMN)


def test_heatmap_layout_merges_many_experts_into_one_cell() -> None:
    names = [f"layers.0.experts.{n}.w1" for n in range(30)]
    assert build_heatmap_layout(names).names == {("layers.0", "experts.*.w1"): names}
    assert len(build_heatmap_layout(names[:5]).columns) == 5


def test_natural_sort_key_orders_layer_10_after_9() -> None:
    names = ["layers.10.a", "layers.9.a", "layers.9.b"]
    assert sorted(names, key=natural_sort_key) == ["layers.9.a", "layers.9.b", "layers.10.a"]
