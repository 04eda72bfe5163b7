"""Exports of sentence-transformers models, with the library's own outputs as the oracle."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from matrix import nightly
from onnx_cases import make_texts
from sentence_cases import Cases, save_case
from sentence_transformers import CrossEncoder, MultiVectorEncoder, SentenceTransformer

import mlscale
from mlscale.core.errors import UserError
from mlscale.quant.loading.sentence_model import SentenceModel

pytestmark = pytest.mark.slow
FORMATS = ("onnx", "compressed-tensors", "mlscale", "gguf")
TEXTS = [" W1 w2 , w3 . ", "w9", " ".join(make_texts(9, seed=1)), *make_texts(13, seed=2)]
REFUSED = {
    "static": "StaticEmbedding",
    "bag_of_words": "BoW",
    "recurrent": "WordEmbeddings",
    "recurrent_head": "LSTM",
    "sparse_static": "SparseStaticEmbedding",
    "inference_free": "Router",
    ("token_pooling", "onnx"): "HierarchicalTokenPooling",
    ("t5", "mlscale"): "Transformer.*T5EncoderModel",
    ("unused_head", "gguf"): "max",
    ("causal_reranker", "gguf"): "LogitScore",
}
IN_CI = {
    ("matryoshka", "onnx"),
    ("colbert", "onnx"),
    ("splade", "compressed-tensors"),
    ("modular_reranker", "mlscale"),
    ("unused_head", "mlscale"),
    ("inference_free", "onnx"),
    ("static", "mlscale"),
}
MATRIX = [
    (pytest.param if (case, name) in IN_CI else nightly)(case, name)
    for case in vars(Cases)
    if not case.startswith("_")
    for name in FORMATS
]
CUSTOM_MODULE = """
from pathlib import Path
from sentence_transformers.base.modules import Normalize
Path({marker!r}).touch()

class Negate(Normalize):
    def forward(self, features):
        return features | {{"sentence_embedding": -features["sentence_embedding"]}}
"""


@pytest.fixture(autouse=True)
def _work_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "code")
    )
    Path("texts.txt").write_text("\n".join(make_texts(150)))


def quantize(export_format, ckpt="ckpt", **options):
    if export_format == "onnx":
        pytest.importorskip("onnxscript")
    elif export_format == "compressed-tensors":
        pytest.importorskip("compressed_tensors")
    options = {"text": "texts.txt", "seq_len": 48, "report": False, "quiet": True} | options
    return mlscale.run("quant.quantize", ckpt=ckpt, format=export_format, out="run", **options)


def run_library(model, texts, mode):
    if mode in ("query", "document") and not isinstance(model, CrossEncoder):
        rows = getattr(model, f"encode_{mode}")(texts)
    else:
        method = model.predict if isinstance(model, CrossEncoder) else model.encode
        rows = method(texts, prompt_name=mode)
    return [torch.as_tensor(row).to_dense().float().numpy() for row in rows]


def load_export(export_format, model_class, **options):
    """Return the function from texts and a mode to the outputs, as a user would get them."""
    if export_format == "onnx":
        return runpy.run_path("run/model/usage.py")["Model"](Path("run/model"))
    options = {"trust_remote_code": export_format == "mlscale"} | options
    model = model_class("run/model", device="cpu", local_files_only=True, **options)
    return lambda texts, mode: run_library(model, texts, mode)


def join(rows):
    return np.concatenate([np.ravel(row) for row in rows])


def compute_error(actual, expected):
    assert [row.size for row in actual] == [row.size for row in expected]
    return np.linalg.norm(join(actual) - join(expected)) / np.linalg.norm(join(expected))


def write_task(original, texts):
    """Write the examples of `--task`, and return them with their labels."""
    if not isinstance(original, CrossEncoder):
        Path("task.txt").write_text("\n".join(texts))
        return "task.txt", texts, None
    pairs = list(zip(texts[::-1], texts, strict=True))
    labels = [index % 3 for index in range(len(pairs))]
    rows = (
        {"sentence1": first, "sentence2": second, "label": label}
        for (first, second), label in zip(pairs, labels, strict=True)
    )
    Path("task.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return "task.jsonl", pairs, labels


def check_export(export_format, model_class, ckpt, texts, tolerance, **options):
    original = model_class(str(ckpt), device="cpu", local_files_only=True)
    task, inputs, labels = write_task(original, texts)
    result = quantize(export_format, ckpt, task=task, **options)
    exported = load_export(export_format, model_class)
    is_clustered = "HierarchicalTokenPooling" in str(original)  # rounding can move a token
    for mode in (None, *original.prompts):
        actual, expected = exported(inputs, mode), run_library(original, inputs, mode)
        assert is_clustered or 0 < compute_error(actual, expected) < tolerance, mode

    mode = "document" if model_class is MultiVectorEncoder else None
    actual, expected = exported(inputs, mode), run_library(original, inputs, mode)
    table = result.tables["task"]
    if labels is None and not is_clustered:
        pairs = zip(map(torch.tensor, actual), map(torch.tensor, expected), strict=True)
        cosine = np.mean([torch.cosine_similarity(x, y, dim=-1).mean() for x, y in pairs])
        # Only ONNX Runtime rounds the activations as the evaluation does.
        assert 1 - cosine < (1.2 if export_format == "onnx" else 2) * (1 - table["after"]) + 1e-6
        assert 1 - table["after"] < tolerance**2
    elif labels and original.num_labels == 1:
        assert table["before"] == pytest.approx(np.corrcoef(join(expected), labels)[0, 1], abs=1e-4)
    elif labels:
        assert table["before"] == pytest.approx(np.mean(np.argmax(expected, axis=1) == labels))
    if export_format == "onnx":
        assert result.tables["onnx"]["token_passes"]["skip_padding"] == "applied"
    if export_format == "onnx" and labels is None:  # the held-out error is that of the embeddings
        reported = 10 ** (-result.tables["model"]["hidden_sqnr_db"] / 20)
        assert compute_error(actual, expected) < 3 * reported
    elif export_format != "onnx":
        row = result.tables["verification"]["loaders"][-1]
        assert (row["loader"], row["status"]) == ("sentence-transformers", "passed")
    return result


@pytest.mark.parametrize(("case", "export_format"), MATRIX)
def test_export_matches_the_library_or_is_refused(case, export_format, tmp_path):
    model_class = save_case(case, tmp_path / "ckpt")
    reason = REFUSED.get(case) or REFUSED.get((case, export_format))
    if reason or export_format == "gguf":  # GGUF holds none of these models
        with pytest.raises(UserError, match=reason or "GGUF"):
            quantize(export_format)
        assert not Path("run/model").exists()
    else:
        check_export(export_format, model_class, "ckpt", TEXTS, 0.08)


@pytest.mark.nightly
@pytest.mark.parametrize("export_format", FORMATS[:3])
@pytest.mark.parametrize(
    ("name", "model_class"),
    [
        ("sentence-transformers/all-MiniLM-L6-v2", SentenceTransformer),
        ("cross-encoder/ms-marco-MiniLM-L6-v2", CrossEncoder),
        ("cross-encoder/ms-marco-MiniLM-L6-v2", MultiVectorEncoder),
    ],
)
def test_pretrained_export_matches_the_library(name, model_class, export_format, pretrained):
    torch.manual_seed(0)
    model = model_class(str(pretrained(name)), device="cpu", local_files_only=True)
    model.save("ckpt", create_model_card=False)
    things = ("Berlin", "a cat", "the Nile", "bread")
    forms = ("Where is {}?", "People have written about {}, often.", "I saw {} today.", "{}")
    texts = [form.format(thing) for thing in things for form in forms]
    check_export(export_format, model_class, "ckpt", texts, 0.15, text="")


@pytest.mark.parametrize("export_format", ["mlscale", nightly("onnx")])
def test_custom_module_runs_only_with_trust(export_format, tmp_path):
    save_case("matryoshka", tmp_path / "ckpt")
    expected = [-row for row in run_library(SentenceTransformer("ckpt"), TEXTS, None)]
    marker = tmp_path / "has_run"
    Path("ckpt/custom.py").write_text(CUSTOM_MODULE.format(marker=str(marker)))
    Path("ckpt/train.py").write_text("")
    modules = json.loads(Path("ckpt/modules.json").read_text())
    modules.append({"name": "6", "path": modules[-1]["path"], "type": "custom.Negate"})
    Path("ckpt/modules.json").write_text(json.dumps(modules))
    with pytest.raises(UserError, match=r"custom\.Negate") as caught:
        quantize(export_format)
    assert "--trust" in caught.value.hint
    assert not marker.exists()

    quantize(export_format, trust=True, overwrite=True)
    assert (
        compute_error(load_export(export_format, SentenceTransformer)(TEXTS, None), expected) < 0.08
    )
    assert not Path("run/model/train.py").exists()


@pytest.mark.parametrize(
    ("file", "changes", "message"),
    [
        ("2_Dense/config.json", {"activation_function": "custom.Swish"}, r"2_Dense.*custom\.Swish"),
        ("2_Dense/config.json", {"out_features": 5}, "module Dense"),
        nightly("config_sentence_transformers.json", {"model_type": "Other"}, "'Other'"),
    ],
)
def test_invalid_module_is_named(file, changes, message, tmp_path):
    save_case("matryoshka", tmp_path / "ckpt")
    path = Path("ckpt", file)
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    with pytest.raises(UserError, match=message):
        quantize("mlscale")


@pytest.mark.nightly
def test_graph_that_differs_from_encode_is_refused(tmp_path, monkeypatch):
    save_case("matryoshka", tmp_path / "ckpt")
    encode = SentenceModel.encode
    monkeypatch.setattr(SentenceModel, "encode", lambda *args: [2 * x for x in encode(*args)])
    with pytest.raises(UserError, match=r"does not reproduce.*sentence_embedding"):
        quantize("onnx")
