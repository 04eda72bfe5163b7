"""The scheme w8 and the default choice of schemes, on hand-built graphs."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx  # noqa: E402
import onnx_ir as ir  # noqa: E402

from mlscale.core.errors import UserError  # noqa: E402
from mlscale.quant.equivalence import relative_error  # noqa: E402
from mlscale.quant.quantize.choice_wording import describe_scheme_choice  # noqa: E402
from mlscale.quant.quantize.onnx.convert import quantize_graph  # noqa: E402
from mlscale.quant.quantize.onnx.graph import FloatGraph, GraphEditor  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402


class Builder:
    """Builds a chain of layers on the input x."""

    def __init__(self, *shape):
        torch.manual_seed(0)
        self.shape = shape
        self.y = ir.val("x", ir.DataType.FLOAT, ["batch", *shape])
        graph = ir.Graph([self.y], [], nodes=[], opset_imports={"": 21}, name="chain")
        self.editor = GraphEditor(ir.Model(graph, ir_version=10))
        self.names = {}

    def add(self, op_type, *inputs, **attributes):
        self.y = self.editor.op(op_type, self.y, *map(self.editor.constant, inputs), **attributes)
        return self

    def layer(self, name, op_type, weight, **attributes):
        self.names[name] = (name,)
        self.y = self.editor.op(op_type, self.y, self.editor.constant(weight, name), **attributes)
        return self

    def conv(self, name, num_in, num_out, size=3, group=1):
        weight = torch.randn(num_out, num_in // group, size, size)
        weight *= (2 / weight[0].numel()) ** 0.5
        return self.layer(name, "Conv", weight, group=group, pads=[size // 2] * 4)

    def linear(self, name, num_in, num_out):
        return self.layer(name, "MatMul", torch.randn(num_in, num_out) / num_in**0.5)

    def finish(self):
        self.y.dtype = ir.DataType.FLOAT
        self.editor.graph.outputs.append(self.y)
        self.batches = [{"x": torch.randn(8, *self.shape)} for _ in range(2)]
        self.graph = FloatGraph(self.editor.model, self.names, ())
        return self

    def quantize(self, **options):
        return quantize_graph(self.graph, self.batches, **options)

    def measure_error(self, quantized):
        sessions = Session(quantized.content), Session.from_graph(self.graph.model)
        feeds = {"x": torch.randn(8, *self.shape)}
        return relative_error(*(session.run(feeds)[self.y.name] for session in sessions))


def make_wide_network():
    return Builder(64, 8, 8).conv("a", 64, 96).add("Relu").conv("b", 96, 96).finish()


def make_mobile_network():
    net = Builder(16, 8, 8).conv("expand", 16, 320, 1).add("HardSwish")
    net.conv("depthwise", 320, 320, group=320).add("HardSwish").conv("project", 320, 160, 1)
    return net.add("HardSwish").conv("narrow", 160, 2, 1).finish()


def list_kernels(quantized, tmp_path):
    Session(quantized.content, optimized_path=tmp_path / "optimized.onnx")
    return [node.op_type for node in onnx.load(tmp_path / "optimized.onnx").graph.node]


def test_wide_convolutions_get_integers_only_with_the_users_examples(tmp_path):
    net = make_wide_network()
    own = net.quantize()
    assert own.schemes == {"a": "w8a8", "b": "w8a8"}
    assert list_kernels(own, tmp_path).count("QLinearConv") == 2
    assert own.content == net.quantize(scheme="w8a8").content
    for other in (net.quantize(has_own_data=False), quantize_graph(net.graph, [])):
        assert other.choice["weight_only"] == {"needs own data": ["a", "b"]}
        assert not other.has_static_scales
        assert "--images" in describe_scheme_choice(other.choice)
        assert 1e-4 < net.measure_error(other) < net.measure_error(own) / 2
    assert net.quantize(scheme="w8a8", has_own_data=False).content == own.content
    with pytest.raises(UserError, match="needs examples"):
        quantize_graph(net.graph, [], scheme="w8a8")


def test_mobile_network_runs_the_float32_kernels(tmp_path):
    net = make_mobile_network()
    quantized = net.quantize()
    assert quantized.choice["weight_only"] == {"not faster": list(net.names)}
    assert quantized.float_layers == {"small or depthwise": ["depthwise", "narrow"]}
    assert quantized.content == net.quantize(scheme="w8").content
    original = quantized._replace(content=ir.to_proto(net.graph.model).SerializeToString())
    assert list_kernels(quantized, tmp_path) == list_kernels(original, tmp_path)
    assert len(quantized.content) < len(original.content) / 3
    assert 1e-4 < net.measure_error(quantized) < 0.02


def test_only_wide_linear_layers_get_integers_even_without_examples():
    net = Builder(5, 32).linear("up", 32, 256).linear("wide", 256, 256).linear("down", 256, 32)
    net.finish()
    expected = {"up": "w8", "wide": "w8a8", "down": "w8"}
    assert net.quantize(has_own_data=False).schemes == expected
    uncalibrated = quantize_graph(net.graph, [])
    assert uncalibrated.schemes == expected
    assert uncalibrated.choice["calibration_error"] is None
    assert 1e-4 < net.measure_error(uncalibrated) < 0.04


def test_layer_that_integers_degrade_gets_w8_and_the_others_keep_them():
    # The last layer ignores a direction whose large values would set the scale of each token.
    net = Builder(200, 384).linear("a", 384, 384).linear("b", 384, 384)
    direction = F.normalize(torch.randn(384), dim=0)
    projection = torch.outer(direction, direction)
    net.add("MatMul", torch.eye(384) + 500 * projection)
    net.layer("c", "MatMul", (torch.eye(384) - projection) @ torch.randn(384, 384)).finish()
    forced = net.measure_error(net.quantize(scheme="w8a8"))
    quantized = net.quantize()
    assert quantized.schemes == {"a": "w8a8", "b": "w8a8", "c": "w8"}
    assert quantized.choice["weight_only"] == {"too inaccurate": ["c"]}
    assert net.measure_error(quantized) < 0.1 < forced


def test_logits_are_judged_by_their_kl_divergence():
    net = Builder(5, 256).linear("a", 256, 256).add("Mul", np.float32(100)).finish()
    assert net.quantize().schemes == {"a": "w8a8"}
    error = net.quantize(logits=[net.y.name]).choice["calibration_error"]
    sessions = Session(net.quantize(scheme="w8a8").content), Session.from_graph(net.graph.model)
    feeds = {"x": torch.cat([batch["x"] for batch in net.batches])}
    log_q, log_p = (s.run(feeds)[net.y.name].double().log_softmax(-1) for s in sessions)
    expected = F.kl_div(log_q, log_p, reduction="sum", log_target=True) / (16 * 5)
    assert error["metric"] == "KL divergence"
    assert error["limit"] < error["value"] == pytest.approx(float(expected), rel=1e-3)


def test_weights_without_an_integer_kernel_have_a_scale_for_each_output_channel():
    weight = torch.randn(8, 6, 2, 2) * torch.logspace(-3, 3, 6)[:, None, None]
    net = Builder(8, 4, 4).layer("up", "ConvTranspose", weight).finish()
    quantized = net.quantize()
    assert quantized.choice["weight_only"] == {"no integer kernel": ["up"]}
    x = net.batches[0]["x"]
    (actual,) = Session(quantized.content).run({"x": x}).values()
    expected = F.conv_transpose2d(x, weight)
    assert all(0 < relative_error(actual[:, c], expected[:, c]) < 0.01 for c in range(6))


def test_calibration_lowers_the_error_of_w8_on_correlated_inputs():
    net = Builder(40, 4).add("MatMul", torch.randn(4, 64)).linear("a", 64, 64).finish()
    nearest = quantize_graph(net.graph, [], scheme="w8")
    assert net.measure_error(net.quantize(scheme="w8")) < net.measure_error(nearest) / 2


def test_range_of_a_map_ignores_negative_values_that_its_activation_discards():
    bias = torch.zeros(96).index_fill(0, torch.tensor([0]), -500)
    net = Builder(64, 4, 4).conv("a", 64, 96)
    conv = net.y.producer()
    conv.resize_inputs(3)
    conv.replace_input_with(2, net.editor.constant(bias))
    net.add("HardSwish").finish()
    assert net.measure_error(net.quantize(scheme="w8a8")) < 0.04
