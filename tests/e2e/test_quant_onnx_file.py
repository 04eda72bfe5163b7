"""`quant quantize` and `quant probe` on ONNX files, with ONNX Runtime as the oracle."""

import json
import shlex
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
from matrix import nightly
from onnx_cases import make_texts, save_bert, save_images

from mlscale.cli.main import run_command

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

import onnx  # noqa: E402
from onnx_files import MLP, MLP_WEIGHTS, make_model, save_arrays, save_model  # noqa: E402

from mlscale.quant.quantize.onnx.session import onnxruntime  # noqa: E402

SOURCE = "mlscale.quant.quantize.onnx.source"
ONES = np.ones(64, np.float32)
CONVOLUTIONS = {"c1": (64, 3, 3, 3), "c2": (64, 64, 3, 3)}
TEXT_GRAPH = """(int32[batch, length] input_ids, int64[batch, length] attention_mask)
    => (float[batch, length, 64] last_hidden_state) {
    [embed] x = Gather(table, input_ids)
    [fc1] a = MatMul(x, w1)
    [fc2] last_hidden_state = MatMul(a, w2)
}"""
TEXT_WEIGHTS = {"table": (80, 64), **MLP_WEIGHTS}
GRAPHS = {
    "opset 7 with Gemm": make_model(
        """(float[N, 64] x) => (float[N, 64] y) {
            a = Gemm <transB = 1, alpha = 0.5, beta = 2.0> (x, w1, b1)
            b = Clip <min = -1.0, max = 1.0> (a)
            c = Gemm(b, w2, b2)
            y = Softmax(c)
        }""",
        {"w1": (128, 64), "b1": (128,), "w2": (128, 64), "b2": (64,)},
        opset=7,
    ),
    "batch norm and Upsample": make_model(
        """(float[1, 3, 8, 8] x) => (float[1, 64, 12, 12] y) {
            a = Conv(x, c1)
            b = BatchNormalization(a, gain, bias, mean, gain)
            c = Upsample <mode = "linear"> (b, scales)
            y = Conv <pads = [1, 1, 1, 1]> (c, c2)
        }""",
        CONVOLUTIONS
        | {"gain": ONES * 2, "bias": (64,), "mean": (64,), "scales": np.float32([1, 1, 2, 2])},
        opset=9,
    ),
    **{
        f"{mode} Resize of opset 10 by {factor}": make_model(
            f"""(float[1, 3, 12, 12] x) => (float[1, 64, H, W] y) {{
                a = Conv(x, c1)
                b = Resize <mode = "{mode}"> (a, scales)
                y = Conv(b, c2)
            }}""",
            CONVOLUTIONS | {"scales": np.float32([1, 1, factor, factor])},
            opset=10,
        )
        for mode, factor in (("linear", 2), ("nearest", 1.5))
    },
    "channels last": make_model(
        """(float[unk__1, 8, 8, 3] x) => (float[unk__2, 4, 4, 64] y) {
            a = Transpose <perm = [0, 3, 1, 2]> (x)
            b = Conv(a, c1)
            c = Conv(b, c2)
            d = Softmax <axis = 1> (c)
            y = Transpose <perm = [0, 2, 3, 1]> (d)
        }""",
        CONVOLUTIONS,
        opset=11,
    ),
    "tied, shared and transposed weights": make_model(
        """(int64[batch, 5] x) => (float[batch, 5, 80] y, int64[batch, 5] copy) {
            [same] a = Gather(table, x)
            [same] b = MatMul(a, w)
            c = MatMul(b, w)
            t = Transpose(table)
            y = MatMul(c, t)
            copy = Identity(x)
        }""",
        {"table": (80, 64), "w": (64, 64)},
        opset=23,
        ir_version=11,
    ),
    "decomposed layer norm": make_model(
        """(float[batch, 3, 64] x) => (float[batch, 3, 64] y) {
            a = MatMul(x, w)
            mean = ReduceMean <axes = [-1]> (a)
            d = Sub(a, mean)
            two = Constant <value = float {2}> ()
            squares = Pow(d, two)
            variance = ReduceMean <axes = [-1]> (squares)
            epsilon = Constant <value = float {1e-12}> ()
            shifted = Add(variance, epsilon)
            std = Sqrt(shifted)
            z = Div(d, std)
            scaled = Mul(z, gain)
            y = Add(scaled, bias)
        }""",
        {"w": (64, 64), "gain": (64,), "bias": (64,)},
        opset=11,
    ),
    "epsilon": make_model(
        """(float[batch, 64] x) => (float[batch, 64] y) {
            a = Relu(x)
            b = Add(a, epsilon)
            c = Log(b)
            y = MatMul(c, w)
        }""",
        {"w": (64, 64), "epsilon": np.array(1e-10, np.float32)},
    ),
    "operators of ONNX Runtime": make_model(
        """(float[batch, 3, 64] x) => (float[batch, 3, 64] y) {
            a = com.microsoft.Attention <num_heads = 2> (x, qkv, bias)
            b = LayerNormalization(a, gain)
            c = MatMul(b, w1)
            y = com.microsoft.FusedMatMul <alpha = 0.5> (c, w2)
        }""",
        MLP_WEIGHTS | {"qkv": (64, 192), "bias": (192,), "gain": ONES},
        opset=14,
    ),
    "condition and function": make_model(
        """(float[batch, 64] x, bool flag) => (float[batch, 64] y) {
            a = local.Dense(x, w1)
            y = If (flag) <
                then_branch = first () => (float[batch, 64] p) { p = MatMul(a, w2) },
                else_branch = second () => (float[batch, 64] q) { q = Neg(x) }
            >
        }
        <domain: "local", opset_import: ["" : 15]>
        Dense (x, w) => (y) { y = MatMul(x, w) }""",
        opset=15,
    ),
    "scikit-learn": make_model(
        """(float[?, 64] x) => (string[?] label, seq(map(int64, float)) probabilities) {
            a = MatMul(x, w1)
            b = MatMul(a, w2)
            p = Softmax(b)
            index = ArgMax <axis = 1, keepdims = 0> (p)
            label = Cast <to = 8> (index)
            probabilities = ai.onnx.ml.ZipMap <classlabels_int64s = [0, 1, 2]> (p)
        }""",
        {"w1": (64, 128), "w2": (128, 3)},
        opset=13,
    ),
    "negative axis and a default": make_model(
        """(float[-1, 64] x, float[1] gain) => (float[-1, 64] y) {
            a = MatMul(x, w)
            y = Mul(a, gain)
        }""",
        {"w": (64, 64), "gain": np.float32([2])},
    ),
}


def list_weights_as_inputs(model):
    model.ir_version = 3
    model.graph.input.extend(
        onnx.helper.make_tensor_value_info(x.name, x.data_type, x.dims)
        for x in model.graph.initializer
    )
    return model


def turn_weights_into_nodes(model):
    for x in model.graph.initializer:
        model.graph.node.insert(0, onnx.helper.make_node("Constant", [], [x.name], value=x))
    model.graph.ClearField("initializer")
    return model


GRAPHS["weights as inputs"] = list_weights_as_inputs(make_model(opset=8))
GRAPHS["weights as nodes"] = turn_weights_into_nodes(make_model(opset=13))


def run(command, path, *options, out="run"):
    directory = path.parent / out
    arguments = ["quant", command, "--ckpt", path, "--out", directory, *options]
    assert run_command([str(argument) for argument in arguments]) == 0
    return json.loads((directory / "result.json").read_text(encoding="utf-8"))


def fail(capsys, path, *options, command="quantize"):
    arguments = ["quant", command, "--ckpt", path, "--out", path.parent / "run", *options]
    assert run_command([str(argument) for argument in arguments]) == 2
    assert not (path.parent / "run" / "model").exists()
    return " ".join(capsys.readouterr().err.split())


def compute(model, feeds):
    model = onnx.load(model) if not isinstance(model, onnx.ModelProto) else model
    outputs = onnxruntime.InferenceSession(model.SerializeToString()).run(None, feeds)
    if isinstance(outputs[-1], list):
        return np.array([list(row.values()) for row in outputs[-1]])
    return outputs[0]


def measure_error(original, quantized, feeds):
    expected, actual = compute(original, feeds), compute(quantized, feeds)
    return np.linalg.norm(actual - expected) / np.linalg.norm(expected)


def test_quantize_keeps_interface_and_metadata_and_reports_the_held_out_error(tmp_path):
    model = make_model(opset=11)
    model.producer_name, model.producer_version, model.model_version = "maker", "1.2", 7
    model.doc_string, model.graph.doc_string, model.domain = "A model", "A graph", "org.example"
    onnx.helper.set_model_props(model, {"names": "{0: 'café'}"})
    path = save_model(tmp_path / "模型" / "net.onnx", model, save_as_external_data=True)
    inputs = save_arrays(tmp_path / "inputs.npz", x=(48, 64))
    (tmp_path / "task.py").write_text(
        "import numpy as np\n"
        "def score(model):\n"
        "    x = np.ones((2, 64), np.float32)\n"
        "    (y,) = model.run(None, {model.get_inputs()[0].name: x})\n"
        "    assert (model(x)['y'].numpy() == y).all()\n"
        "    return float(y[0, 0])\n"
    )
    task = ["--task", f"{tmp_path / 'task.py'}:score", "--require", "hidden_sqnr_db>20"]
    result = run("quantize", path, "--inputs", inputs, "--sampling", "start", *task)
    written = path.parent / "run/model/model.onnx"
    quantized = onnx.load(written)
    onnx.checker.check_model(quantized, full_check=True)
    for field in ("producer_name", "producer_version", "model_version", "doc_string", "domain"):
        assert getattr(quantized, field) == getattr(model, field)
    for field in ("name", "doc_string", "input", "output"):
        assert getattr(quantized.graph, field) == getattr(model.graph, field)
    assert quantized.metadata_props == model.metadata_props
    metrics = {name: metric["value"] for name, metric in result["metrics"].items()}
    assert metrics["size_ratio"] < 0.35
    error = measure_error(path, written, {"x": np.load(inputs)["x"][16:]})
    assert metrics["hidden_sqnr_db"] == pytest.approx(-20 * np.log10(error), abs=0.05)
    scores = [compute(x, {"x": ONES[None]})[0, 0] for x in (path, written)]
    assert [result["tables"]["task"][key] for key in ("before", "after")] == pytest.approx(scores)


@pytest.mark.parametrize("name", GRAPHS)
@pytest.mark.parametrize("has_examples", [False, nightly(True)])
def test_quantize_reproduces_the_graphs_of_exporters(name, has_examples, tmp_path):
    model = GRAPHS[name]
    path = save_model(tmp_path / "net.onnx", model)
    runnable = onnx.load(path)
    for node in runnable.graph.node:
        node.name = ""
    session = onnxruntime.InferenceSession(runnable.SerializeToString())
    rng = np.random.default_rng(2)
    arrays = {}
    for item in session.get_inputs():
        shape = [48, *(size if isinstance(size, int) else 1 for size in item.shape)]
        dtype = item.type[7:-1].replace("float", "float32")
        arrays[item.name] = rng.uniform(*((-1, 1) if "float" in dtype else (1, 80)), shape)
        arrays[item.name] = arrays[item.name].astype(dtype)
    options = ["--inputs", save_arrays(tmp_path / "x.npz", **arrays)] if has_examples else []
    result = run("quantize", path, *options)
    quantized = onnx.load(tmp_path / "run/model/model.onnx")
    feeds = {name: array[0, ...] for name, array in arrays.items()}
    assert 0 < measure_error(runnable, quantized, feeds) < 0.06
    inputs = [x for x in model.graph.input if x.name not in MLP_WEIGHTS]
    assert (list(quantized.graph.input), quantized.graph.output) == (inputs, model.graph.output)
    assert ("error was not measured" in result["answer"]) != has_examples
    assert (result["protocol"]["calibration"] is not None) == has_examples


@pytest.mark.parametrize("keep", ["fc2", "w2", "*2", "act,fc2"])
def test_keep_takes_node_and_weight_names(keep, tmp_path):
    result = run("quantize", save_model(tmp_path / "net.onnx"), "--keep", keep)
    assert result["tables"]["kept"] == ["fc2"]
    initializers = onnx.load(tmp_path / "run/model/model.onnx").graph.initializer
    types = {tuple(x.dims): x.data_type for x in initializers}
    assert (types[64, 128], types[128, 64]) == (onnx.TensorProto.INT8, onnx.TensorProto.FLOAT)


def test_probe_ranks_by_the_error_of_real_exports_and_its_command_reproduces_it(tmp_path):
    weights = {"w1": (64, 1024), "w2": (1024, 64), "w3": (64, 64), "gain": ONES.copy()}
    weights["gain"][:4] = 300  # the last layer gets outliers, which it then ignores
    text = MLP.replace("y = MatMul(b, w2)", "c = MatMul(b, w2) d = Mul(c, gain) y = MatMul(d, w3)")
    weights["w3"] = np.float32(np.random.default_rng(3).standard_normal((64, 64)))
    weights["w3"] /= weights["gain"][:, None]
    path = save_model(tmp_path / "net.onnx", make_model(text, weights))
    data = ["--inputs", save_arrays(tmp_path / "x.npz", x=(80, 64)), "--sampling", "start"]
    result = run("probe", path, *data, out="probe")
    rows = result["tables"]["layers"]
    assert rows[0]["name"] == "w3"
    assert json.loads((tmp_path / "probe/advice/keep.json").read_text()) == {"keep": ["w3"]}
    assert "w3" in (tmp_path / "probe/report.html").read_text(encoding="utf-8")
    run("quantize", path, *data, "--keep", "fc1,fc2", "--scheme", rows[0]["scheme"])
    feeds = {"x": np.load(tmp_path / "x.npz")["x"][16:48]}
    error = measure_error(path, tmp_path / "run/model/model.onnx", feeds)
    assert rows[0]["rank_score"] == pytest.approx(error**2, rel=0.02)
    command = shlex.split(result["protocol"]["quantize_command"])[1:]
    assert run_command([*command, "--out", str(tmp_path / "best")]) == 0
    best = json.loads((tmp_path / "best/result.json").read_text())["tables"]
    assert best["kept"] == ["w3"]
    expected = result["tables"]["model"][1]["quantization_error"]
    assert best["model"]["quantization_error"] == pytest.approx(expected)
    assert run_command(["quant", "diff", *[str(tmp_path / "probe")] * 2]) == 0


def test_probe_without_examples_gives_the_weight_tables(tmp_path):
    model = make_model()
    rows = run("probe", save_model(tmp_path / "net.onnx", model))["tables"]["weights"]
    assert [(x["name"], x["features_in"]) for x in rows] == [("fc1", 64), ("fc2", 128)]
    w_IO = onnx.numpy_helper.to_array(model.graph.initializer[0])
    scale_O = np.abs(w_IO).max(axis=0) / 127
    noise = np.square(np.round(w_IO / scale_O) * scale_O - w_IO).sum()
    expected = 10 * np.log10(np.square(w_IO).sum() / noise)
    assert rows[0]["weight_sqnr_db"]["w8"] == pytest.approx(expected, abs=0.01)


def test_text_uses_the_tokenizer_in_the_parent_directory(tmp_path):
    save_bert(tmp_path / "repo", "BertModel")
    path = save_model(tmp_path / "repo/onnx/model.onnx", make_model(TEXT_GRAPH, TEXT_WEIGHTS))
    (tmp_path / "texts.txt").write_text("\n".join(make_texts(120)))
    result = run("quantize", path, "--text", tmp_path / "texts.txt", "--seq-len", 32)
    assert result["protocol"]["calibration"]["num_tokens"] == 16 * 32
    assert "On 128 tokens" in result["answer"]
    assert result["metrics"]["hidden_sqnr_db"]["value"] > 25


def test_padded_positions_of_arrays_are_not_compared(tmp_path):
    path = save_model(tmp_path / "net.onnx", make_model(TEXT_GRAPH, TEXT_WEIGHTS))
    ids = np.random.default_rng(0).integers(80, size=(32, 12))
    mask = np.broadcast_to(np.arange(12) < 7, ids.shape).astype(int)
    inputs = save_arrays(tmp_path / "x.npz", input_ids=ids, attention_mask=mask)
    result = run("quantize", path, "--inputs", inputs, "--sampling", "start")
    feeds = {"input_ids": np.int32(ids[16:, :7]), "attention_mask": mask[16:, :7]}
    error = measure_error(path, tmp_path / "run/model/model.onnx", feeds)
    assert result["tables"]["model"]["quantization_error"] == pytest.approx(error**2, rel=0.02)


def test_arrays_are_split_along_the_batch_axis_or_shared(tmp_path):
    text = """(float[2, batch, 64] x, float[batch, past, 64] cache, float[3] gains, int64 count)
        => (float[batch, length, 64] y) {
        a = Transpose <perm = [1, 0, 2]> (x)
        b = Concat <axis = 1> (cache, a)
        y = MatMul(b, w)
    }"""
    path = save_model(tmp_path / "net.onnx", make_model(text, {"w": (64, 64)}))
    arrays = {"x": (2, 40, 64), "cache": (40, 0, 64), "gains": [1.0, 2, 3], "count": np.int8(1)}
    result = run("quantize", path, "--inputs", save_arrays(tmp_path / "x.npz", **arrays))
    assert result["metrics"]["hidden_sqnr_db"]["value"] > 25


def test_incorrect_conversion_is_rejected_without_examples(tmp_path, capsys, monkeypatch):
    def convert(model):
        model.graph.node("act").op_type = "Tanh"

    monkeypatch.setattr(f"{SOURCE}.normalize._convert_opset", convert)
    assert "does not reproduce" in fail(capsys, save_model(tmp_path / "net.onnx"))


def test_images_are_preprocessed_in_the_layout_of_the_graph(tmp_path):
    path = save_model(tmp_path / "net.onnx", GRAPHS["channels last"])
    config = {"image_processor_type": "ViTImageProcessor", "size": 8}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(config))
    save_images(tmp_path / "photos", 10)
    result = run("quantize", path, "--images", tmp_path / "photos")
    assert "On 5 images" in result["answer"]


def test_repeated_calibration_examples_are_not_evaluated(tmp_path):
    x = np.random.default_rng(0).standard_normal((20, 64))
    inputs = save_arrays(tmp_path / "x.npz", x=np.concatenate([x, x[:16]]))
    options = ["--inputs", inputs, "--sampling", "start"]
    result = run("quantize", save_model(tmp_path / "net.onnx"), *options)
    assert result["protocol"]["compared_on"]["examples"] == 4


@pytest.mark.parametrize("command", ["quantize", "probe"])
def test_detections_after_nms_are_not_compared(command, tmp_path):
    text = """(float[1, 9, 64] x, float[1, 9, 4] boxes) => (float[N, 3] y) {
        a = MatMul(x, w)
        scores = Transpose <perm = [0, 2, 1]> (a)
        limit = Constant <value = int64[1] {3}> ()
        selected = NonMaxSuppression(boxes, scores, limit)
        y = Cast <to = 1> (selected)
    }"""
    path = save_model(tmp_path / "net.onnx", make_model(text, {"w": (64, 64)}))
    inputs = save_arrays(tmp_path / "x.npz", x=(8, 9, 64), boxes=(1, 9, 4))
    result = run(command, path, "--inputs", inputs)
    assert not result["tables"].get("model")
    assert any("--task" in note for note in result["notes"])


def save_quantized(path):
    run("quantize", save_model(path), out="first")
    (path.parent / "first/model/model.onnx").replace(path)


def save_external(path, location="weights", dims=None):
    model = make_model()
    save_model(path, model, save_as_external_data=True, location="weights")
    (path.parent.parent / "weights").write_bytes((path.parent / "weights").read_bytes())
    for x in model.graph.initializer:
        x.external_data[0].value = location
        x.dims[:] = dims or list(x.dims)
    path.write_bytes(model.SerializeToString())


def save_variant(old, new, **weights):
    return lambda path: save_model(path, make_model(MLP.replace(old, new), MLP_WEIGHTS | weights))


HALF = {name: np.ones(shape, np.float16) for name, shape in MLP_WEIGHTS.items()}
REJECTED_FILES = {
    "already quantized": save_quantized,
    "truncated": lambda path: path.write_bytes(make_model().SerializeToString()[:5000]),
    "cannot load": save_variant("Relu", "Unknown"),
    "float16 weights": save_variant("float", "float16", **HALF),
    "NaN": save_variant("", "", w2=np.full((128, 64), np.nan, np.float32)),
    "no layer": lambda path: save_model(
        path, make_model("(float[2] x) => (float[2] y) { y = Neg(x) }", {})
    ),
    "external data": lambda path: save_external(path, "../weights"),
    "too large": lambda path: save_external(path, dims=[50_000, 50_000]),
}


@pytest.mark.parametrize("reason", REJECTED_FILES)
def test_unsupported_file_is_rejected(reason, tmp_path, capsys):
    path = tmp_path / "files" / "net.onnx"
    path.parent.mkdir()
    REJECTED_FILES[reason](path)
    capsys.readouterr()
    assert reason in fail(capsys, path)


@pytest.mark.parametrize(
    ("arrays", "words"),
    [
        ({"z": (8, 64)}, "lacks x and has z"),
        ({"x": (8, 63)}, "[8, 63]"),
        ({"x": np.ones((8, 64), np.uint8)}, "type uint8"),
        ({"x": np.array([{}], object)}, "cannot read the array x"),
        ({"x": np.full((8, 64), np.nan)}, "NaN"),
        ({"x": (0, 64)}, "[0, 64]"),
    ],
)
def test_invalid_array_is_named(arrays, words, tmp_path, capsys):
    inputs = save_arrays(tmp_path / "x.npz", **arrays)
    assert words in fail(capsys, save_model(tmp_path / "net.onnx"), "--inputs", inputs)


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("quantize", ["--format", "gguf"]),
        ("quantize", ["--scheme", "gptq"]),
        ("quantize", ["--target-mb", 1]),
        ("quantize", ["--keep", "fc3"]),
        ("quantize", ["--images", "."]),
        ("probe", ["--num-heads", 2]),
        ("probe", ["--full"]),
    ],
)
def test_inapplicable_option_is_rejected(command, options, tmp_path, capsys):
    assert options[0] in fail(capsys, save_model(tmp_path / "net.onnx"), *options, command=command)


def test_inputs_require_an_onnx_file(tmp_path, capsys):
    save_bert(tmp_path / "ckpt", "BertModel")
    inputs = save_arrays(tmp_path / "x.npz", x=(8, 64))
    assert "--inputs requires" in fail(capsys, tmp_path / "ckpt", "--inputs", inputs)


@pytest.mark.parametrize("is_earlier_run", [False, True])
def test_export_never_replaces_its_input(is_earlier_run, tmp_path):
    if is_earlier_run:
        run("quantize", save_model(tmp_path / "net.onnx"))
    path = save_model(tmp_path / "run/model/model.onnx")
    content = path.read_bytes()
    arguments = ["--ckpt", str(path), "--out", str(tmp_path / "run"), "--overwrite"]
    assert run_command(["quant", "quantize", *arguments]) == 2
    assert path.read_bytes() == content


def test_overwrite_needs_room_for_the_layers_that_it_keeps(tmp_path, capsys, monkeypatch):
    path = save_model(tmp_path / "net.onnx")
    run("quantize", path)
    earlier = (tmp_path / "run/model/model.onnx").read_bytes()
    # That is room for the same export again, but not for one with a float32 layer.
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(earlier)))
    arguments = ["--ckpt", str(path), "--out", str(tmp_path / "run"), "--overwrite", "-q"]
    assert run_command(["quant", "quantize", *arguments, "--keep", "fc1"]) == 2
    assert "not enough disk space" in capsys.readouterr().err
    assert (tmp_path / "run/model/model.onnx").read_bytes() == earlier
    assert run_command(["quant", "quantize", *arguments]) == 0
