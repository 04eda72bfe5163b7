"""The layers that w8 leaves unquantized."""

from mlscale.quant.schemes.weight_only import LayerSize, select_unquantized


def test_select_unquantized_takes_depthwise_layers_and_then_the_smallest_within_the_budget():
    sizes = {
        "large": LayerSize(4096),
        "medium": LayerSize(3000),
        "small": LayerSize(1000),
        "depthwise": LayerSize(5000, is_depthwise=True),
    }
    assert select_unquantized(sizes, 10**6) == ["medium", "small", "depthwise"]
    # 6% are 6,600 weights, of which the depthwise layer leaves 1,600.
    assert select_unquantized(sizes, 110_000) == ["small", "depthwise"]
    assert select_unquantized(sizes, 13_096) == ["depthwise"]
