"""Every output in `quant diff`, the export and the probe, against NumPy."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from matrix import nightly

from mlscale.cli.main import run_command
from mlscale.quant import load_quantized

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")

from onnx_files import make_model, save_arrays, save_model  # noqa: E402

from mlscale.quant.quantize.onnx.session import onnxruntime  # noqa: E402

HEADS = {
    "features": ("float[batch, 6]", "{y} = Mul({z}, {y}_scale)"),
    "logits": ("float[batch, 6]", "{y} = Identity({z})"),
    "actions": ("int64[batch]", "{y} = ArgMax <axis = 1, keepdims = 0> ({z})"),
    "mask": ("bool[batch, 6]", "{y} = Greater({z}, zero)"),
    "probabilities": ("float[batch, 6]", "{y} = Softmax({z})"),
    "mixed": ("float[batch, 6]", "{y} = Mul({z}, mixed_scales)"),
}
TABULAR_SCALE = np.where(np.arange(128) < 16, 1000, 1).astype(np.float32)
TABULAR_SOURCE = """
import torch
from torch import nn

SCALE = torch.where(torch.arange(128) < 16, 1000.0, 1.0)


class Policy(nn.Module):
    def __init__(self):
        super().__init__()
        sizes = [(128, 64), (64, 64), (64, 64), (64, 6)]
        self.layers = nn.Sequential(*(nn.Linear(*size, bias=False) for size in sizes))
        self.layers[0].weight.data /= SCALE

    def forward(self, x):
        return {"norm": x.norm(dim=1), "actions": self.layers(x).argmax(1)}


def build():
    return Policy(), list(torch.randn(24, 16, 128) * SCALE)
"""


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.fixture
def run(capsys):
    def run(command, code=0):
        capsys.readouterr()
        assert run_command(["quant", *command.split(), "--json"]) == code
        out, err = capsys.readouterr()
        return " ".join(err.split()) if code == 2 else json.loads(out)

    return run


def save_random_graph(seed):
    """Save a trunk with some heads as model.onnx, and with noisy weights as noisy.onnx."""
    rng = np.random.default_rng(seed)
    names = [str(name) for name in rng.permutation(list(HEADS))[: rng.integers(3, 6)]]
    matrices = {"trunk": (64, 128), **{f"{name}_w": (128, 6) for name in names}}
    weights = {name: rng.standard_normal(x) / x[0] ** 0.5 for name, x in matrices.items()}
    constants = {
        "zero": np.zeros(1),
        "features_scale": 10 ** rng.uniform(-4, 4, 1),
        "mixed_scales": np.repeat([1e3, 1e-1], 3),
    }
    outputs = ", ".join(f"{HEADS[name][0]} {name}" for name in names)
    heads = "\n".join(
        f"{y}_z = MatMul(h, {y}_w) {HEADS[y][1].format(y=y, z=f'{y}_z')}" for y in names
    )
    text = f"(float[batch, 64] x) => ({outputs}) {{ a = MatMul(x, trunk) h = Tanh(a) {heads} }}"
    noisy = {
        name: w * (1 + 10 ** rng.uniform(-2.5, -1) * rng.standard_normal(w.shape))
        for name, w in weights.items()
    }
    for file, values in (("model.onnx", weights), ("noisy.onnx", noisy)):
        arrays = {name: np.float32(x) for name, x in (values | constants).items() if name in text}
        save_model(Path(file), make_model(text, arrays))
    return np.load(save_arrays(Path("x.npz"), x=(120, 64)))["x"].astype(np.float32)


def compute_outputs(path, x):
    session = onnxruntime.InferenceSession(path)
    names = [output.name for output in session.get_outputs()]
    return dict(zip(names, session.run(None, {"x": x}), strict=True))


def compare_in_numpy(path, x):
    """Return the metrics of each output and group of channels."""
    before, after = compute_outputs("model.onnx", x), compute_outputs(path, x)
    if "mixed" in before:
        for outputs in (before, after):
            outputs["mixed[:, 0:3]"], outputs["mixed[:, 3:6]"] = np.split(outputs["mixed"], 2, 1)
    rows = {}
    for name, p in before.items():
        q = after[name]
        rows[name] = row = {}
        if p.dtype.kind != "f":
            row["top1"] = (p == q).mean()
            continue
        p, q = np.float64(p), np.float64(q)
        if name in ("logits", "probabilities"):
            row["top1"] = (p.argmax(1) == q.argmax(1)).mean()
        if name == "logits":
            log_p, log_q = (z - np.log(np.exp(z).sum(1, keepdims=True)) for z in (p, q))
            row["kl"] = (np.exp(log_p) * (log_p - log_q)).sum(1).mean()
        else:
            row["hidden_sqnr_db"] = 10 * np.log10(np.square(p).sum() / np.square(p - q).sum())
    return rows


def assert_matches_numpy(result, expected):
    rows = {row["name"]: row for row in result["tables"]["model"]["outputs"]}
    assert rows.keys() == expected.keys()
    for metric, worst in (("top1", min), ("kl", max), ("hidden_sqnr_db", min)):
        values = {name: row[metric] for name, row in expected.items() if metric in row}
        actual = {name: row[metric] for name, row in rows.items() if row[metric] is not None}
        assert actual == pytest.approx(values, rel=2e-3)
        if values:
            reported = result["metrics"][metric]
            assert reported["value"] == pytest.approx(worst(values.values()), rel=2e-3)
            assert actual[reported["unit"].split(", for ")[1]] == reported["value"]

    def measure_multiple_of_limit(name):
        row = expected[name]
        return max(
            row.get("kl", 0) / 0.005,
            10 ** ((30 - row.get("hidden_sqnr_db", np.inf)) / 10),
            ((1 - row.get("top1", 1)) / 0.02) ** 2,
        )

    # Outputs tie if as many of their predictions change.
    (named,) = (name for name in expected if f"worst output is {name}:" in result["answer"])
    assert measure_multiple_of_limit(named) == max(map(measure_multiple_of_limit, expected))


@pytest.mark.parametrize("seed", [0, 1, 2, *map(nightly, range(3, 20))])
def test_diff_and_export_match_numpy_on_random_graphs(seed, run):
    x = save_random_graph(seed)
    data = "--inputs x.npz --sampling start"
    result = run(f"diff model.onnx noisy.onnx {data}")
    assert_matches_numpy(result, compare_in_numpy("noisy.onnx", x))
    exported = run(f"quantize --ckpt model.onnx {data} --num-sequences 16 --scheme w8 --out run")
    assert_matches_numpy(exported, compare_in_numpy("run/model/model.onnx", x[16:]))
    result = run(f"diff model.onnx run/model/model.onnx {data} --eval-offset 16")
    assert result["tables"]["model"] == exported["tables"]["model"]
    for name in ("original_bytes", "output_bytes"):
        assert result["metrics"][name] == exported["metrics"][name]


def test_diff_measures_a_file_of_onnx_runtime_with_task_speed_and_gates(run):
    from onnxruntime.quantization import quantize_dynamic

    save_model(Path("model.onnx"))
    quantize_dynamic("model.onnx", "int8.onnx")
    x = np.load(save_arrays(Path("x.npz"), x=(40, 64)))["x"].astype(np.float32)
    Path("task.py").write_text(
        "import numpy as np\n"
        "def score(model): return model.run(None, {'x': np.ones((1, 64), 'f4')})[0][0, 0]"
    )
    command = "diff model.onnx int8.onnx --inputs x.npz --task task.py:score --measure-speed"
    result = run(f"{command} --require hidden_sqnr_db>20 --require task_score_change<1")
    p, q = (
        np.concatenate([compute_outputs(path, row[None])["y"] for row in [*x, x[0] * 0 + 1]])
        for path in ("model.onnx", "int8.onnx")
    )
    values = {name: metric["value"] for name, metric in result["metrics"].items()}
    sqnr = 10 * np.log10(np.square(p[:-1]).sum() / np.square(p - q)[:-1].sum())
    assert values["hidden_sqnr_db"] == pytest.approx(sqnr, abs=0.01)
    assert values["task_score_change"] == pytest.approx(q[-1, 0] - p[-1, 0])
    assert values["output_bytes"] == Path("int8.onnx").stat().st_size
    assert values["latency_ms"] > 0 < values["latency_ms_before"]
    run("diff model.onnx int8.onnx --inputs x.npz --require hidden_sqnr_db>90", 3)
    run("diff model.onnx model.onnx --inputs x.npz --require hidden_sqnr_db>90")


def test_diff_rejects_other_files_and_options(run):
    save_random_graph(0)
    save_model(Path("other.onnx"))
    torch.save({"w": torch.ones(2, 2)}, "model.pt")
    assert "lacks the output" in run("diff model.onnx other.onnx", 2)
    assert "model.pt, which is not an ONNX file" in run("diff model.pt model.onnx", 2)
    assert "--inputs requires" in run("diff model.pt model.pt --inputs x.npz", 2)
    assert "--dtype" in run("diff model.onnx noisy.onnx --dtype bfloat16", 2)


def save_tabular_graph():
    text = """(float[batch, 128] x) => (float[batch, 6] y) {
        [first] a = MatMul(x, w1) [second] b = MatMul(a, w2) [last] c = MatMul(b, w3) y = Softmax(c)
    }"""
    rng = np.random.default_rng(0)
    w1 = np.float32(rng.standard_normal((128, 64))) / 11 / TABULAR_SCALE[:, None]
    save_model(Path("model.onnx"), make_model(text, {"w1": w1, "w2": (64, 64), "w3": (64, 6)}))
    x = np.float32(rng.standard_normal((900, 128))) * TABULAR_SCALE
    np.savez("x.npz", x=x[:300])
    return x[300:]


def test_default_export_of_a_file_keeps_the_layer_that_would_degrade_it(run):
    x = save_tabular_graph()
    changed = []
    for name, flags in (("forced", "--scheme w8"), ("default", "")):
        result = run(f"quantize --ckpt model.onnx --inputs x.npz --out {name} {flags}")
        assert bool(result["tables"]["severe_degradation"]) == bool(flags)
        p, q = (compute_outputs(p, x)["y"] for p in ("model.onnx", f"{name}/model/model.onnx"))
        changed.append((p.argmax(1) != q.argmax(1)).mean())
    assert changed[1] < 0.03 < 0.2 < changed[0]
    assert result["tables"]["kept"] == ["first"]
    weight_only = result["tables"]["scheme_choice"]["weight_only"]
    assert sum(map(len, weight_only.values())) == len(result["tables"]["layers"])
    answer = run("probe --ckpt model.onnx --inputs x.npz --out probe")["answer"]
    assert "layer is first, which is not kept because it would add" in answer


@pytest.mark.parametrize("export_format", ["mlscale", nightly("onnx")])
def test_default_export_of_a_module_keeps_the_layer_that_would_degrade_it(export_format, run):
    Path("policy.py").write_text(TABULAR_SOURCE)
    build = runpy.run_path("policy.py")["build"]
    torch.manual_seed(1)
    model, batches = build()
    torch.save(model.state_dict(), "model.pt")
    command = f"quantize --ckpt model.pt --model-factory policy.py:build --format {export_format}"
    assert "actions" in run(f"{command} --scheme w8 --out w8")["tables"]["severe_degradation"][0]
    result = run(f"{command} --out run")
    assert not result["tables"]["severe_degradation"]
    assert "layers.0" in result["tables"]["kept"]
    x = torch.cat(batches)
    if export_format == "onnx":
        actions = compute_outputs("run/model/model.onnx", x.numpy())["actions"]
    else:
        actions = load_quantized("run", build()[0])(x)["actions"].numpy()
    assert (actions != model(x)["actions"].numpy()).mean() < 0.05


def test_array_that_may_have_examples_on_an_unnamed_axis_is_not_shared(run):
    text = """(float[?, 64] x, float[2, ?, 64] state) => (float[2, ?, 64] y) {
        a = MatMul(x, w) y = Add(a, state)
    }"""
    save_model(Path("model.onnx"), make_model(text, {"w": (64, 64)}))
    command = "diff model.onnx model.onnx --inputs x.npz"
    save_arrays(Path("x.npz"), x=(40, 64), state=(2, 40, 64))
    assert "array state of x.npz is ambiguous" in run(command, 2)
    for shape in ((40, 2, 1, 64), (1, 2, 40, 64), (2, 3, 64)):
        save_arrays(Path("x.npz"), x=(40, 64), state=shape)
        assert run(command)["protocol"]["compared_on"]["examples"] == 32
