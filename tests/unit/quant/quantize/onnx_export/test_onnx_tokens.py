"""Compare graphs that skip tokens with the same graphs that compute all of them."""

from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx  # noqa: E402
import onnx_ir as ir  # noqa: E402
import transformers  # noqa: E402

from mlscale.quant.custom.batches import ForwardArguments  # noqa: E402
from mlscale.quant.quantize.onnx import convert  # noqa: E402
from mlscale.quant.quantize.onnx.graph import GraphEditor  # noqa: E402
from mlscale.quant.quantize.onnx.heads import MeanPooling  # noqa: E402
from mlscale.quant.quantize.onnx.interface import ModuleInterface  # noqa: E402
from mlscale.quant.quantize.onnx.session import Session  # noqa: E402
from mlscale.quant.quantize.onnx.tokens import passes  # noqa: E402
from mlscale.quant.quantize.onnx.tokens.passes import APPLIED, skip_unused_tokens  # noqa: E402
from mlscale.quant.quantize.onnx.trace import trace_model  # noqa: E402

MASK = "attention_mask"
WIDTH = 16
SIZES = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "pad_token_id": 1,
}


def make_feeds(length=21, dtype=torch.int64):
    """Return rows with right, left, both and no padding, random holes, and only padding."""
    rng = torch.Generator().manual_seed(length)
    positions = torch.arange(length)
    rows = [positions < 6, positions >= length - 4, (positions > 2) & (positions < 9)]
    rows += [positions >= 0, torch.rand(length, generator=rng) > 0.5, positions < 0]
    mask = torch.stack(rows)
    ids = torch.randint(3, 64, mask.shape, generator=rng)
    ids[:3][~mask[:3]] = SIZES["pad_token_id"]
    return {"input_ids": ids, MASK: mask.to(dtype)}


def split_rows(feeds):
    return [{name: x[i : i + 1] for name, x in feeds.items()} for i in range(len(feeds[MASK]))]


def assert_same_outputs(model, plain, batches, token_outputs=(), num_first=0):
    sessions = Session.from_graph(model), Session.from_graph(plain)
    assert sessions[0].input_shapes == sessions[1].input_shapes
    assert sessions[0].output_names == sessions[1].output_names
    for feeds in batches:
        actual, expected = (session.run(feeds) for session in sessions)
        for name, tensor in expected.items():
            assert actual[name].shape == tensor.shape
            assert actual[name].isfinite().all()
            is_read = ...
            if name in token_outputs:
                is_read = feeds[MASK] != 0
                is_read[:, :num_first] = True
            torch.testing.assert_close(actual[name][is_read], tensor[is_read], rtol=1e-4, atol=1e-5)


def count_rows(model, feeds):
    """Return the number of tokens that each linear layer computes."""
    matrices = (node for node in model.graph if node.op_type in ("MatMul", "Gemm"))
    pairs = [(node.inputs[1].name, node.outputs[0].name) for node in matrices]
    constants = model.graph.initializers
    names = [name for pair in pairs for name in pair if name not in constants]
    values = Session.from_graph(model, names).run(feeds)
    return [
        values[y].shape[:-1].numel() for w, y in pairs if w in constants or values[w].dim() == 2
    ]


def build_encoder(head, *, mask_name=MASK, dtype=ir.DataType.INT64, shape=("batch", "sequence")):
    """Write a layer of attention as older exporters do, with int8 weights and no shapes.

    `head` takes the editor, the hidden states and the mask (B, N, 1), and returns the output.
    """
    ids = ir.val("input_ids", ir.DataType.INT64, ir.Shape(shape))
    mask = ir.val(mask_name, dtype, ir.Shape(shape))
    graph = ir.Graph([ids, mask], [], nodes=[], opset_imports={"": 21}, name="encoder")
    editor = GraphEditor(ir.Model(graph, ir_version=10))
    op, constant = editor.op, editor.constant
    rng = np.random.default_rng(0)

    def linear(x):
        codes = constant(rng.integers(-64, 64, (WIDTH, WIDTH), np.int8))
        weight = op("Mul", op("Cast", codes, to=ir.DataType.FLOAT), constant(np.float32(0.005)))
        return op("Add", op("MatMul", x, weight), constant(rng.random(WIDTH, np.float32)))

    def reshape(x, features):
        leading = op("Gather", op("Shape", x), constant([0, 1]))
        return op("Reshape", x, op("Concat", leading, constant(features), axis=0))

    def split_heads(x, perm):
        return op("Transpose", reshape(linear(x), [2, WIDTH // 2]), perm=perm)

    x = op("Gather", constant(rng.standard_normal((64, WIDTH), np.float32)), ids)
    weights = op("Cast", mask, to=ir.DataType.FLOAT)
    bias = op("Mul", op("Sub", weights, constant(np.float32(1))), constant(np.float32(1e4)))
    scores = op("MatMul", split_heads(x, [0, 2, 1, 3]), split_heads(x, [0, 2, 3, 1]))
    scores = op("Softmax", op("Add", scores, op("Unsqueeze", bias, constant([1, 2]))))
    mixed = op("Transpose", op("MatMul", scores, split_heads(x, [0, 2, 1, 3])), perm=[0, 2, 1, 3])
    x = op("Add", x, linear(reshape(mixed, [WIDTH])))
    x = op("Sub", x, op("ReduceMean", x, constant([-1])))
    output = head(editor, op("Tanh", linear(x)), op("Unsqueeze", weights, constant([2])))
    output.name, output.type = "output", ir.TensorType(ir.DataType.FLOAT)
    graph.outputs.append(output)
    editor.finish()
    return editor.model


def keep_tokens(editor, x, mask):
    return x


def take(index):
    return lambda editor, x, mask: editor.op("Gather", x, editor.constant(index), axis=1)


def reduce(op_type, *, uses_mask):
    def head(editor, x, mask):
        x = editor.op("Relu", editor.op("Mul", x, mask)) if uses_mask else x
        return editor.op(op_type, x, editor.constant([1]), keepdims=0)

    return head


def leak_slightly(editor, x, mask):
    small = editor.op("Mul", x, editor.constant(np.float32(1e-5)))
    return editor.op("Add", x, editor.op("ReduceMean", small, editor.constant([1])))


def normalize(editor, x, mask):
    return editor.op("Div", x, editor.op("ReduceL2", x, editor.constant([-1])))


def take_by_count(editor, x, mask):
    """Take the last token, but only if the padding is on the right."""
    counts = editor.op("ReduceSum", mask, editor.constant([1]), keepdims=0)
    index = editor.op("Sub", editor.op("Cast", counts, to=ir.DataType.INT64), editor.constant(1))
    return editor.op("GatherND", x, index, batch_dims=1)


def take_largest_id(editor, x, mask):
    index = editor.op("ArgMax", editor.graph.inputs[0], axis=1)
    return editor.op("GatherND", x, index, batch_dims=1)


@pytest.mark.parametrize(
    ("head", "outcome"),
    [
        pytest.param(keep_tokens, APPLIED, id="tokens"),
        pytest.param(take(0), APPLIED, id="first"),
        pytest.param(take(-1), APPLIED, id="last"),
        pytest.param(reduce("ReduceSum", uses_mask=True), APPLIED, id="masked-sum"),
        pytest.param(reduce("ReduceMax", uses_mask=True), APPLIED, id="masked-max"),
        pytest.param(take(2), passes.REASON_LEAK, id="third"),
        pytest.param(reduce("ReduceMean", uses_mask=False), passes.REASON_LEAK, id="mean"),
        pytest.param(reduce("ReduceMax", uses_mask=False), passes.REASON_LEAK, id="max"),
        pytest.param(leak_slightly, passes.REASON_LEAK, id="slight-leak"),
        pytest.param(take_by_count, passes.REASON_LEAK, id="by-count"),
        pytest.param(take_largest_id, passes.REASON_SELECTION, id="selection"),
        pytest.param(normalize, passes.REASON_MULTI_VECTOR, id="multi-vector"),
    ],
)
@pytest.mark.parametrize("has_examples", [True, False])
def test_skip_padding_keeps_what_the_outputs_read(head, outcome, has_examples):
    plain, feeds = build_encoder(head), make_feeds()
    model, result = skip_unused_tokens(plain, split_rows(feeds)[3:4] if has_examples else [])
    assert result.skip_padding == outcome
    token_outputs = ["output"] if head is keep_tokens else []
    assert_same_outputs(model, plain, [feeds, *split_rows(feeds)], token_outputs, num_first=1)
    assert (max(count_rows(model, feeds)) < 0.7 * 6 * 21) == (outcome == APPLIED)


def test_skip_padding_computes_the_query_expansion():
    plain, feeds = build_encoder(normalize), make_feeds()
    model, _ = skip_unused_tokens(plain, [feeds], num_read_positions=8)
    assert_same_outputs(model, plain, [feeds], ["output"], num_first=8)
    assert count_rows(model, split_rows(feeds)[0]) == [8] * 5


@pytest.mark.parametrize("dtype", [torch.bool, torch.int32, torch.float32])
def test_skip_padding_takes_any_type_of_mask(dtype):
    feeds = make_feeds(dtype=dtype)
    plain = build_encoder(keep_tokens, dtype=ir.tensor(feeds[MASK].numpy()).dtype)
    model, _ = skip_unused_tokens(plain, [feeds])
    assert_same_outputs(model, plain, [feeds], ["output"])
    assert count_rows(model, split_rows(feeds)[0]) == [6] * 5


@pytest.mark.parametrize("shape", [(1, "sequence"), ("batch", WIDTH), (1, WIDTH), (2, WIDTH)])
def test_skip_padding_takes_fixed_axes(shape):
    rows = split_rows(make_feeds(WIDTH))
    if shape[0] == 2:
        rows = [{name: torch.cat([x, rows[0][name]]) for name, x in row.items()} for row in rows]
    plain = build_encoder(take(0), shape=shape)
    model, result = skip_unused_tokens(plain, rows[3:4])
    assert result == (APPLIED, APPLIED)
    assert_same_outputs(model, plain, rows)


def test_first_token_alone_passes_the_layers_after_attention():
    plain = build_encoder(take(0), mask_name="visible")
    feeds = make_feeds()
    feeds["visible"] = feeds[MASK]
    model, result = skip_unused_tokens(plain, [feeds])
    assert result == (APPLIED, passes.REASON_NO_MASK)
    assert count_rows(model, feeds) == [6 * 21] * 3 + [6] * 2
    assert_same_outputs(model, plain, [feeds, *split_rows(feeds)])


def test_rewrite_with_other_outputs_is_rejected():
    plain = build_encoder(take(0))

    def take_second_token(self, value):
        return self.editor.op("Gather", value, self.integers([1]), axis=1)

    target = "mlscale.quant.quantize.onnx.tokens.first_token._FirstTokenRewriter.select"
    with mock.patch(target, take_second_token):
        model, result = skip_unused_tokens(plain, [make_feeds()])
    assert result == (passes.REASON_MISMATCH, APPLIED)
    assert_same_outputs(model, plain, [make_feeds()])


def export(module, calls, head=None, takes_text=False, scheme="w8a8"):
    """Return a module's int8 graph with and without the passes, and their outcome."""
    interface = ModuleInterface(
        module.eval(), ForwardArguments((), calls[0]), head, takes_text=takes_text
    )
    feeds = [interface.to_feeds((), call) for call in calls]
    graph = trace_model(interface, feeds).graph
    with mock.patch.object(convert, "skip_unused_tokens", wraps=skip_unused_tokens) as spy:
        quantized = convert.quantize_graph(graph, feeds, scheme=scheme)
    assert not quantized.unfused
    proto = onnx.load_from_string(quantized.content)
    onnx.checker.check_model(proto, full_check=True)
    return ir.from_proto(proto), spy.call_args.args[0], quantized.token_passes


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly, id=values[0])


CAUSAL = {"num_key_value_heads": 1, "head_dim": 16, "use_cache": False}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
EXPERTS |= {"experts_implementation": "batched_mm"}
MODERN = {"local_attention": 128, "bos_token_id": 0, "eos_token_id": 2}
MODERN |= {"cls_token_id": 0, "sep_token_id": 2}
RELATIVE = {"relative_attention": True, "pos_att_type": ["p2c", "c2p"], "position_buckets": 8}


@pytest.mark.parametrize(
    ("class_name", "settings", "prunes", "outcome"),
    [
        ("BertForSequenceClassification", {}, True, APPLIED),
        nightly("BertForQuestionAnswering", {}, False, APPLIED),
        nightly("DistilBertForTokenClassification", {"hidden_dim": 64}, False, APPLIED),
        nightly("RobertaForSequenceClassification", {}, True, APPLIED),
        nightly("AlbertModel", {"embedding_size": 16}, False, APPLIED),
        nightly("MPNetModel", {}, False, APPLIED),
        nightly("DebertaV2ForSequenceClassification", RELATIVE, True, APPLIED),
        nightly("ModernBertForSequenceClassification", MODERN, True, APPLIED),
        nightly("T5EncoderModel", {"d_ff": 64, "d_kv": 16}, False, APPLIED),
        nightly("Qwen3Model", CAUSAL, False, APPLIED),
        nightly("Qwen3MoeModel", CAUSAL | EXPERTS, False, APPLIED),
        nightly("GPT2Model", {"use_cache": False}, False, APPLIED),
        nightly("Qwen3ForSequenceClassification", CAUSAL, False, passes.REASON_SELECTION),
        nightly("ConvBertForSequenceClassification", {}, True, passes.REASON_LEAK),
    ],
)
def test_architecture_has_the_same_outputs(class_name, settings, prunes, outcome):
    torch.manual_seed(0)
    model_class = getattr(transformers, class_name)
    module = model_class(model_class.config_class(**SIZES, **settings, attn_implementation="eager"))
    ids = [torch.randint(3, 64, (4, length)) for length in (12, 17)]
    calls = [{"input_ids": x, MASK: torch.ones_like(x)} for x in ids]
    head = MeanPooling() if class_name.endswith("Model") else None
    model, plain, result = export(module, calls, head, takes_text=True)
    assert (result.first_token == APPLIED, result.skip_padding) == (prunes, outcome)
    token_outputs = ["last_hidden_state", "start_logits", "end_logits"]
    token_outputs += ["logits"] if "Token" in class_name else []
    feeds = make_feeds()
    batches = [feeds, *split_rows(feeds), make_feeds(200)]
    assert_same_outputs(model, plain, batches, token_outputs, num_first=1)
    if outcome == APPLIED:  # DeBERTa also projects its 16 relative positions
        assert set(count_rows(model, split_rows(feeds)[0])) - {1, 16} == {6}


@pytest.mark.nightly
def test_vit_computes_only_its_class_token_after_the_last_attention():
    torch.manual_seed(0)
    config = transformers.ViTConfig(image_size=16, patch_size=4, **SIZES)
    calls = [{"pixel_values": torch.randn(3, 3, 16, 16)} for _ in range(2)]
    model, plain, _ = export(transformers.ViTForImageClassification(config), calls, scheme="w8")
    assert count_rows(model, calls[0]) == [3 * 17] * 9 + [3] * 4
    assert_same_outputs(model, plain, [calls[1], {"pixel_values": torch.randn(1, 3, 16, 16)}])


class TorchEncoder(nn.Module):
    """Has PyTorch's attention, whose mask is true for padding, and may truncate its input."""

    def __init__(self, is_inverted=False, max_length=None):
        super().__init__()
        self.is_inverted, self.max_length = is_inverted, max_length
        self.embedding = nn.Embedding(64, 32)
        self.attention = nn.MultiheadAttention(32, 2, batch_first=True)
        self.up, self.down = nn.Linear(32, 64), nn.Linear(64, 32)

    def forward(self, input_ids, attention_mask):
        x = self.embedding(input_ids[:, : self.max_length])
        is_padding = attention_mask[:, : self.max_length] == int(self.is_inverted)
        x = x + self.attention(x, x, x, key_padding_mask=-1e4 * is_padding)[0]
        return (self.down(F.gelu(self.up(x))) * ~is_padding[..., None]).sum(1)


@pytest.mark.nightly
@pytest.mark.parametrize("settings", [{}, {"is_inverted": True}, {"max_length": 300}])
def test_custom_module_has_the_same_outputs(settings):
    torch.manual_seed(0)
    model, plain, result = export(TorchEncoder(**settings), [make_feeds(12), make_feeds(17)])
    assert (result.skip_padding == APPLIED) == (not settings)
    assert_same_outputs(model, plain, [make_feeds(), *split_rows(make_feeds()), make_feeds(400)])
