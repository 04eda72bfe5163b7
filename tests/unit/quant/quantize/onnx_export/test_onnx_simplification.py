"""Simplifying a graph keeps its function, and finds the weights of recurrent layers."""

import numpy as np
import pytest
import torch
from torch import nn

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx_ir as ir  # noqa: E402

from mlscale.quant.custom.batches import ForwardArguments  # noqa: E402
from mlscale.quant.equivalence import relative_error  # noqa: E402
from mlscale.quant.quantize.onnx.convert import quantize_graph  # noqa: E402
from mlscale.quant.quantize.onnx.interface import ModuleInterface  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402
from mlscale.quant.quantize.onnx.source.normalize import normalize_graph  # noqa: E402
from mlscale.quant.quantize.onnx.trace import trace_model  # noqa: E402
from tests.support.onnx_files import make_model  # noqa: E402

NEAR_ONE = 1 - 2e-6


def simplify(nodes, inputs="", **constants):
    text = f"(float[batch, 4] x{inputs}) => (float[batch, 4] y) {{ {nodes} }}"
    model = make_model(text, {name: np.float32(value) for name, value in constants.items()})
    return Session(model.SerializeToString()), normalize_graph(ir.from_proto(model))[0].model


@pytest.mark.parametrize(
    ("nodes", "constant"),
    [
        ("y = Mul(x, c)", NEAR_ONE),
        ("y = Mul(c, x)", 2 - NEAR_ONE),
        ("y = Div(x, c)", NEAR_ONE),
        ("y = Add(c, x)", 1e-10),
        ("y = Sub(x, c)", 1e-10),
        ("root = Sqrt(c) y = Mul(x, root)", NEAR_ONE),
    ],
)
def test_constants_near_zero_and_one_are_kept(nodes, constant):
    original, simplified = simplify(nodes, c=constant)
    feeds = {"x": torch.tensor([[0, 1e-12, 1, 3]])}
    expected = original.run(feeds)["y"]
    assert not torch.equal(expected, feeds["x"])
    assert torch.equal(Session.from_graph(simplified).run(feeds)["y"], expected)


def test_exact_identities_are_removed_unless_they_are_defaults_of_inputs():
    nodes = "a = Mul(one, x) b = Add(a, zero) c = Div(b, one) d = Sub(c, zero) y = Mul(d, gain)"
    _, simplified = simplify(nodes, ", float gain", one=1, zero=0, gain=1)
    assert [[x.name for x in node.inputs] for node in simplified.graph] == [["x", "gain"]]


def test_power_near_two_is_no_layer_norm():
    nodes = """axis = Constant <value_ints = [-1]> ()
        m = ReduceMean(x, axis) d = Sub(x, m) p = Pow(d, power) v = ReduceMean(p, axis)
        e = Add(v, epsilon) s = Sqrt(e) n = Div(d, s) g = Mul(n, gain) y = Add(g, gain)"""
    for power in (2, 2.00001):
        _, simplified = simplify(nodes, power=power, epsilon=1e-5, gain=[1, 2, 3, 4])
        assert (simplified.graph[0].op_type == "LayerNormalization") == (power == 2)


def test_weights_that_are_sliced_by_the_shape_of_the_state_are_layers():
    text = """(float[5, batch, 8] x) => (float[5, 1, batch, 8] y) {
        count = Shape <start = 1, end = 2> (x)
        sizes = Concat <axis = 0> (one, count, eight)
        state = Expand(zero, sizes)
        width = Shape <start = 2> (state)
        end = Mul(width, three)
        gates = Slice(w, start, end, one)
        [gru] y = GRU <hidden_size = 8> (x, gates, gates, , , state)
    }"""
    integers = {"start": [0], "one": [1], "three": [3], "eight": [8]}
    weights = {name: np.int64(value) for name, value in integers.items()}
    model = make_model(text, weights | {"zero": np.float32(0), "w": (1, 32, 8)})
    graph, _ = normalize_graph(ir.from_proto(model))
    assert [(layer.names, layer.shape) for layer in graph.find_layers()] == [(("gru",), (1, 24, 8))]


class Forecaster(nn.Module):
    def __init__(self, recurrent):
        super().__init__()
        self.recurrent = recurrent

    def forward(self, x, state=None):
        return self.recurrent(x, state)[0]


@pytest.mark.skipif(torch.__version__ < "2.11", reason="torch 2.10 fixes the sequence length")
@pytest.mark.parametrize(
    ("make_layer", "make_state"),
    [
        pytest.param(lambda: nn.GRU(4, 96, 2), lambda n: torch.randn(2, n, 96), id="GRU"),
        pytest.param(
            lambda: nn.LSTM(4, 64, 2, bidirectional=True),
            lambda n: None,
            id="bidirectional LSTM",
            marks=pytest.mark.nightly,
        ),
        pytest.param(
            lambda: nn.LSTM(96, 96, bias=False),
            lambda n: tuple(torch.randn(2, 1, n, 96)),
            id="LSTM with a state",
            marks=pytest.mark.nightly,
        ),
    ],
)
@torch.no_grad()
def test_recurrent_layers_take_at_most_a_third(make_layer, make_state):
    torch.manual_seed(0)
    module = Forecaster(make_layer()).eval()
    size = module.recurrent.input_size
    example, other = ((torch.randn(t, n, size), make_state(n)) for t, n in ((5, 8), (9, 3)))
    interface = ModuleInterface(module, ForwardArguments(example, {}))
    batches = [interface.to_feeds(example, {})]
    quantized = quantize_graph(trace_model(interface, batches).graph, batches)
    assert len(quantized.content) <= sum(x.nbytes for x in module.parameters()) / 3
    actual = Session(quantized.content).run(interface.to_feeds(other, {}))["output"]
    assert 1e-4 < relative_error(actual, module(*other)) < 0.01
