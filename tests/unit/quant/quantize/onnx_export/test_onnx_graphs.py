"""Export and quantize small modules, and compare ONNX Runtime's results with PyTorch's."""

import shutil
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx  # noqa: E402
import onnx_ir as ir  # noqa: E402

from mlscale.core.errors import UserError  # noqa: E402
from mlscale.quant.custom.batches import ForwardArguments  # noqa: E402
from mlscale.quant.equivalence import relative_error  # noqa: E402
from mlscale.quant.quantize.onnx import calibration, convert  # noqa: E402
from mlscale.quant.quantize.onnx.convolution import sample_patches  # noqa: E402
from mlscale.quant.quantize.onnx.interface import ModuleInterface  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402
from mlscale.quant.quantize.onnx.trace import trace_model  # noqa: E402


class Mlp(nn.Module):
    """Has a `MatMul`, a `Gemm`, a shared layer, and a layer without a bias."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(32, 64)
        self.shared = nn.Linear(64, 64, bias=False)
        self.head = nn.Linear(64, 8)

    def forward(self, x):
        return self.head(self.shared(self.shared(F.gelu(self.first(x))).tanh()).mean(1))


class ConvNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Conv2d(3, 16, 3, padding=1, bias=False)
        self.norm = nn.BatchNorm2d(16)
        self.norm.weight.data = torch.logspace(-1, 0.5, 16)
        self.norm.weight.data[0] = 1e-12  # a channel that training has turned off
        self.norm.bias.data.fill_(0.1)
        self.block = nn.Conv2d(16, 16, 3, padding=2, dilation=2, groups=2)
        self.middle = nn.Conv2d(16, 16, 1)
        self.depthwise = nn.Conv2d(16, 16, 3, padding=1, groups=16)
        self.last = nn.Conv2d(32, 8, 3, stride=2)
        self.up = nn.ConvTranspose2d(8, 4, 2)

    def forward(self, x):
        x = F.max_pool2d(self.norm(self.stem(x)).relu(), 2)
        x = self.middle((x + self.block(x)).relu()).relu()
        return self.up(self.last(torch.cat([x, F.relu6(self.depthwise(x))], 1)))


def trace(module, batches):
    interface = ModuleInterface(module.eval(), ForwardArguments((batches[0],), {}))
    feeds = [interface.to_feeds((x,), {}) for x in batches]
    return trace_model(interface, feeds).graph, feeds


def run(content, x):
    session = Session(content)
    (output,) = session.run(dict.fromkeys(session.input_shapes, x)).values()
    return output


@torch.no_grad()
def measure_error(content, module, x):
    return relative_error(run(content, x), module(x))


def count_kernels(content, tmp_path):
    Session(content, optimized_path=tmp_path / "optimized.onnx")
    return [node.op_type for node in onnx.load(tmp_path / "optimized.onnx").graph.node].count


def make_tokens(*shape):
    """Return tokens with a constant outlier feature, and one that varies widely."""
    x = torch.randn(*shape, 32)
    x[..., 0] += 60
    x[..., 1] *= 30
    return x


@pytest.fixture(scope="module")
def mlp():
    torch.manual_seed(0)
    module = Mlp()
    module.first.weight.data[:, :2] /= 30
    graph, feeds = trace(module, [make_tokens(8, 20) for _ in range(4)])
    return module, graph, feeds, convert.quantize_graph(graph, feeds, scheme="w8a8")


@pytest.fixture(scope="module")
def conv_net():
    torch.manual_seed(0)
    module = ConvNet()
    graph, feeds = trace(module, [torch.randn(8, 3, 24, 24) for _ in range(4)])
    return module, graph, feeds, convert.quantize_graph(graph, feeds, scheme="w8a8")


def test_linear_layers_use_integer_kernels(mlp, tmp_path):
    module, _, _, quantized = mlp
    assert [record.name for record in quantized.records] == ["first", "shared", "head"]
    assert count_kernels(quantized.content, tmp_path)("MatMulIntegerToFloat") == 4
    # Without the shift and the divisors, a step of 60 / 127 would be half a standard deviation.
    assert 1e-4 < measure_error(quantized.content, module, make_tokens(5, 1)) < 0.025


def test_linear_layers_take_a_vector():
    class Bag(Mlp):
        def forward(self, x):
            return self.head(self.shared(self.shared(self.first(x).mean(0))))

    module = Bag()
    graph, feeds = trace(module, [torch.randn(2 + index % 3, 32) for index in range(24)])
    quantized = convert.quantize_graph(graph, feeds, scheme="w8a8")
    assert len(quantized.records) == 3
    assert 1e-4 < measure_error(quantized.content, module, torch.randn(3, 32)) < 0.05


def test_result_does_not_depend_on_the_batch(mlp):
    x = make_tokens(3, 7)
    x[1] *= 1000
    x[2] = 0
    together = run(mlp[3].content, x)
    assert together.isfinite().all()
    torch.testing.assert_close(together[:1], run(mlp[3].content, x[:1]), rtol=1e-6, atol=1e-7)


def test_calibration_in_several_passes_gives_the_same_file(mlp, monkeypatch):
    _, graph, feeds, quantized = mlp
    monkeypatch.setattr(calibration, "MAX_HESSIAN_BYTES", 1)
    assert convert.quantize_graph(graph, feeds, scheme="w8a8").content == quantized.content


@pytest.mark.parametrize("name", ["mlp", "conv_net"])
def test_file_has_standard_operators_and_cannot_saturate(name, request):
    model = onnx.load_from_string(request.getfixturevalue(name)[3].content)
    onnx.checker.check_model(model, full_check=True)
    assert {node.domain for node in model.graph.node} == {""}
    arrays = map(onnx.numpy_helper.to_array, model.graph.initializer)
    largest = max(np.abs(x.astype(int)).max() for x in arrays if x.dtype == np.int8)
    assert 2 * 255 * largest <= 32_767 < 2 * 255 * (largest + 1)


def test_convolutions_and_the_operators_between_them_use_integer_kernels(conv_net, tmp_path):
    module, _, _, quantized = conv_net
    count = count_kernels(quantized.content, tmp_path)
    names = ("QLinearConv", "QLinearAdd", "QLinearConcat", "QuantizeLinear")
    assert list(map(count, names)) == [5, 1, 1, 1]
    assert quantized.float_layers == {"no integer kernel": ["up"]}
    assert quantized.unfused == []
    assert 1e-4 < measure_error(quantized.content, module, torch.randn(3, 3, 24, 24)) < 0.03


def test_kept_convolution_between_integer_ones_is_not_quantized_on_loading(conv_net, tmp_path):
    module, graph, feeds, _ = conv_net
    quantized = convert.quantize_graph(graph, feeds, scheme="w8a8", kept={"middle"})
    assert count_kernels(quantized.content, tmp_path)("QLinearConv") == 4
    assert measure_error(quantized.content, module, torch.randn(3, 3, 24, 24)) < 0.03


def test_patches_equal_those_of_unfold():
    x = torch.randn(2, 3, 9, 8)
    attributes = {"strides": [2, 1], "dilations": [1, 2], "pads": [1, 0, 1, 0]}
    patches = sample_patches(x, ir.node("Conv", [], attributes), (3, 2), torch.Generator())
    expected = F.unfold(x, (3, 2), (1, 2), (1, 0), (2, 1)).mT.flatten(0, 1)
    assert sorted(patches.tolist()) == sorted(expected.tolist())


def test_graph_that_is_wrong_for_other_shapes_is_rejected():
    class Branching(nn.Linear):
        def forward(self, x):
            return super().forward(x) * (2 if x.shape[0] > 4 else 1)

    with pytest.raises(UserError, match=r"for x \[1, 6\].* differs from the original"):
        trace(Branching(6, 3), [torch.randn(8, 6)])


def test_call_with_another_constant_is_rejected():
    class Scaled(nn.Linear):
        def forward(self, x, scale=1.0, mask=None):
            return super().forward(x) * scale

    x = torch.randn(2, 3)
    interface = ModuleInterface(Scaled(3, 2), ForwardArguments((x,), {"scale": 2.0}))
    assert interface.to_feeds((x, 2.0), {"mask": None}).keys() == {"x"}
    with pytest.raises(UserError, match=r"scale is 1\.0, but was 2\.0"):
        interface.to_feeds((x,), {})
    with pytest.raises(UserError, match="no input mask"):
        interface.to_feeds((x, 2.0, x), {})


@pytest.mark.nightly
def test_attention_recurrent_and_normalized_weights_have_the_names_of_the_probe():
    class Sequence(nn.Module):
        def __init__(self):
            super().__init__()
            self.conv = nn.utils.parametrizations.weight_norm(nn.Conv1d(8, 16, 5))
            self.block = nn.TransformerEncoderLayer(16, 2, 32, batch_first=True)
            self.lstm = nn.LSTM(16, 8, batch_first=True)

        def forward(self, x):
            return self.lstm(self.block(self.conv(x).mT))[0]

    torch.manual_seed(0)
    module = Sequence()
    quantized = convert.quantize_graph(*trace(module, [torch.randn(8, 8, 12)] * 2), scheme="w8a8")
    assert [record.name for record in quantized.records] == [
        "conv",
        "block.self_attn.q, block.self_attn.k, block.self_attn.v",
        *("block.self_attn.out_proj", "block.linear1", "block.linear2"),
    ]
    recurrent = ["lstm.weight_ih_l0", "lstm.weight_hh_l0"]
    assert quantized.float_layers == {"no integer kernel": recurrent}
    assert measure_error(quantized.content, module, torch.randn(3, 8, 12) / 2) < 0.06


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("valgrind"), reason="valgrind is not installed")
def test_results_are_equal_without_vnni(mlp, conv_net, tmp_path):
    """Valgrind hides AVX-512 and VNNI from the program that it runs."""
    cases = {"mlp": (mlp, make_tokens(4, 9)), "conv": (conv_net, torch.randn(2, 3, 24, 24))}
    for name, (case, x) in cases.items():
        (tmp_path / f"{name}.onnx").write_bytes(case[3].content)
        np.save(tmp_path / f"{name}.npy", x.numpy())
    script = (
        "import numpy as np, onnxruntime as ort\n"
        "for name in ('mlp', 'conv'):\n"
        "    session = ort.InferenceSession(name + '.onnx')\n"
        "    np.save(name, session.run(None, {'x': np.load(name + '.npy')})[0])"
    )
    command = ["valgrind", "--quiet", "--tool=none", sys.executable, "-c", script]
    subprocess.run(command, cwd=tmp_path, check=True)
    for name, (case, x) in cases.items():
        emulated = torch.from_numpy(np.load(tmp_path / f"{name}.npy"))
        error = measure_error(case[3].content, case[0], x)
        assert relative_error(emulated, run(case[3].content, x)) < 0.05 * error
