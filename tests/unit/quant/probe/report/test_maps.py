"""Where matrices stand in a map, by their names."""

from __future__ import annotations

import pytest

from mlscale.quant.probe.report.maps import (
    OUTSIDE_BLOCKS_COLUMN,
    build_heatmap_layout,
    natural_sort_key,
    split_layer_name,
)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("model.layers.3.mlp.down_proj", ("model.layers.3", "mlp.down_proj")),
        ("blocks.0.experts.11.w1", ("blocks.0", "experts.11.w1")),
        ("layer1.conv", ("layer1", "conv")),
        ("pooler.dense", ("pooler.dense", OUTSIDE_BLOCKS_COLUMN)),
    ],
)
def test_rows_end_with_the_layers_number(name: str, place: tuple[str, str]) -> None:
    assert split_layer_name(name) == place


def test_what_is_outside_of_layers_comes_last() -> None:
    found = build_heatmap_layout(["first", "layers.0.b", "layers.0.a", "layers.1.b"])
    assert found.rows == ("first", "layers.0", "layers.1")
    assert found.columns == ("b", "a", OUTSIDE_BLOCKS_COLUMN)


def test_many_experts_share_a_cell() -> None:
    names = [f"layers.0.experts.{n}.w1" for n in range(30)]
    assert build_heatmap_layout(names).names == {("layers.0", "experts.*.w1"): names}
    assert len(build_heatmap_layout(names[:5]).columns) == 5


def test_layer_ten_comes_after_layer_nine() -> None:
    names = ["layers.10.a", "layers.9.a", "layers.9.b"]
    assert sorted(names, key=natural_sort_key) == ["layers.9.a", "layers.9.b", "layers.10.a"]
