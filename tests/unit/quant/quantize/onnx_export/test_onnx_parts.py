"""The probe's chain of sessions, compared with one session of the whole graph."""

import numpy as np
import pytest
import torch

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx  # noqa: E402
import onnx_ir as ir  # noqa: E402

from mlscale.quant.quantize.onnx import parts, session  # noqa: E402
from mlscale.quant.quantize.onnx.convert import quantize_graph  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402
from mlscale.quant.quantize.onnx.source.normalize import normalize_graph  # noqa: E402
from tests.support.onnx_files import make_model  # noqa: E402

# Layers whose ReLU or bias comes late, one that is called twice, an operator that onnx cannot
# infer, a sequence that outlives a layer, a condition, and outputs of every origin.
TANGLED = """(float[batch, 8, 4, 4] x, bool flag)
    => (float[batch, 8, 4, 4] early, float[batch, 128] y, int64[batch, 1] best, float[128] bias) {
    [conv1] a = Conv <pads = [1, 1, 1, 1]> (x, k1)
    [conv2] b = Conv <pads = [1, 1, 1, 1]> (x, k2)
    c = Relu(a)
    early = Add(b, c)
    d = Flatten(early)
    [query] q = MatMul(d, w1)
    [key] k = MatMul(d, w2)
    e = Add(q, bias)
    f = com.microsoft.QuickGelu(e)
    [twice] g = MatMul(f, w3)
    h = Tanh(g)
    [between] i = MatMul(h, w4)
    list = SequenceConstruct(i, k)
    j = MatMul(i, w3)
    [inside] l = MatMul(j, w5)
    m = ConcatFromSequence <axis = 1> (list)
    [wide] n = MatMul(m, w6)
    o = If(flag) <
        then_branch = yes () => (float[batch, 128] p) { [branch] p = MatMul(l, w7) },
        else_branch = no () => (float[batch, 128] r) { r = Neg(d) }
    >
    s = Sum(n, o, d)
    [head] y = MatMul(s, w8)
    best = ArgMax <axis = 1> (y)
}"""
TANGLED_WEIGHTS = {
    **{f"w{index}": (128, 128) for index in range(1, 9)},
    **{"k1": (8, 8, 3, 3), "k2": (8, 8, 3, 3), "w6": (256, 128), "bias": (128,)},
}


def prepare(model, batches, scheme):
    graph, _ = normalize_graph(ir.from_proto(model))
    return graph, quantize_graph(graph, batches, scheme=scheme), Session(model.SerializeToString())


@pytest.mark.parametrize(("scheme", "cached_bytes"), [("w8", 20_000), ("w8a8", 10**9)])
def test_variants_equal_sessions_of_the_whole_graph(scheme, cached_bytes, monkeypatch):
    monkeypatch.setattr(parts, "MAX_CACHED_BYTES", cached_bytes)
    monkeypatch.setattr(parts, "LAYER_CALLS_PER_PART", 1)
    torch.manual_seed(0)
    batches = [{"x": torch.randn(8, 8, 4, 4), "flag": torch.tensor(True)} for _ in range(3)]
    graph, quantized, whole = prepare(make_model(TANGLED, TANGLED_WEIGHTS), batches[1:], scheme)
    split = parts.SplitGraph(graph, whole)
    assert len(quantized.records) >= 8
    for record in (*quantized.records, quantized.records[2]):
        variant = split.open_variant(record.name, quantized.isolate)
        reference = Session.from_graph(quantized.isolate({record.name}, graph))
        for feeds in batches:
            actual, expected = variant.run(feeds), reference.run(feeds)
            assert list(actual) == list(expected)
            torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-5)
            assert (actual["y"] - whole.run(feeds)["y"]).abs().max() > 1e-3


@pytest.mark.parametrize("scheme", ["w8", "w8a8"])
def test_isolating_all_layers_gives_the_export(scheme):
    torch.manual_seed(0)
    feeds = {"x": torch.randn(8, 8, 4, 4), "flag": torch.tensor(True)}
    graph, quantized, _ = prepare(make_model(TANGLED, TANGLED_WEIGHTS), [feeds], scheme)
    names = {record.name for record in quantized.records}
    actual = Session.from_graph(quantized.isolate(names, graph)).run(feeds)
    torch.testing.assert_close(actual, Session(quantized.content).run(feeds), rtol=1e-5, atol=1e-5)


def test_size_of_all_sessions_is_linear_in_the_layers(monkeypatch):
    sizes = []
    open_session = session.onnxruntime.InferenceSession

    def count_nodes(content, *args):
        sizes.append(len(onnx.load_from_string(content).graph.node))
        return open_session(content, *args)

    def measure(count):
        steps = " ".join(f"m{i} = MatMul(h{i}, w{i}) h{i + 1} = Tanh(m{i})" for i in range(count))
        text = f"(float[batch, 16] h0) => (float[batch, 16] h{count}) {{ {steps} }}"
        weights = {f"w{i}": np.eye(16, dtype=np.float32) / (i + 1) for i in range(count)}
        graph, quantized, whole = prepare(make_model(text, weights), [], "w8")
        sizes.clear()
        split = parts.SplitGraph(graph, whole)
        for record in quantized.records:
            split.open_variant(record.name, quantized.isolate)
        return sum(sizes)

    monkeypatch.setattr(session.onnxruntime, "InferenceSession", count_nodes)
    assert measure(60) <= 5 * measure(12)
