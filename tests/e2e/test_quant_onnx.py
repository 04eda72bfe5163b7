"""`quant quantize --format onnx` on small models, with PyTorch as the oracle."""

import json
import os
import runpy
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from onnx_cases import SIZES, add_pooling, make_texts, save_bert, save_image_model, save_images
from PIL import Image

from mlscale.cli.main import run_command

pytestmark = pytest.mark.slow
pytest.importorskip("onnxscript")
TEXTS = ["w1 w2 w3", "w9 w8 w7 w6 w5 w4 w3 w2 w1 w20 w21"]
SERVING_PACKAGES = ("onnxruntime", "tokenizers", "pillow", "numpy")
NEWEST_TOKENIZERS = Path(__file__).parents[2] / "build" / "tokenizers"
"""`.ci/release nightly` installs version 1.x here, because Transformers does not support it."""
FACTORY = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(20, 16)
        self.mix = nn.Linear(16, 16)
        self.head = nn.Linear(16, 4)

    def forward(self, ids, extra, scale=1.0):
        hidden = self.mix(self.table(ids)).relu().mean(1) + extra["offset"]
        if BRANCHES and hidden.sum() > 0:
            hidden = -hidden
        return {"logits": scale * self.head(hidden), "more": (hidden, None)}

def make_batch(length):
    return {"ids": torch.randint(20, (8, length)), "extra": {"offset": torch.randn(8, 16)}}

def build():
    torch.manual_seed(0)
    return Net(), [make_batch(5 + index % 3) for index in range(8)]

def score(model):
    model.eval().to(next(model.parameters()).device)
    batch = make_batch(9)
    result = model(batch["ids"], extra=batch["extra"], scale=1.0)
    assert result["more"][0].shape == (8, 16) and result["more"][1] is None
    return {"logit": result["logits"][:, 0], "is_torch": float(hasattr(model, "head"))}
"""


def quantize(tmp_path, *options, ckpt="ckpt"):
    arguments = ["--ckpt", tmp_path / ckpt, "--format", "onnx", "--out", tmp_path / "run", *options]
    assert run_command(["quant", "quantize", *map(str, arguments)]) == 0
    return json.loads((tmp_path / "run" / "result.json").read_text())


def write_texts(tmp_path):
    path = tmp_path / "texts.txt"
    path.write_text("\n".join(make_texts(120)))
    return ["--text", path, "--seq-len", 32]


def write_factory(tmp_path, *, branches=False):
    path = tmp_path / "net.py"
    path.write_text(f"BRANCHES = {branches}\n{FACTORY}")
    torch.save(runpy.run_path(str(path))["build"]()[0].state_dict(), tmp_path / "net.pt")
    return path


def relative_error(actual, expected):
    return np.linalg.norm(np.subtract(actual, expected)) / np.linalg.norm(expected)


@pytest.fixture(scope="module")
def run_usage(tmp_path_factory):
    """Run an export's example in an interpreter that sees only the four serving packages."""
    site = tmp_path_factory.mktemp("site-packages")
    for package in map(distribution, SERVING_PACKAGES):
        for name in {file.parts[0] for file in package.files} - {".."}:
            (site / name).symlink_to(Path(package.locate_file(name)))
    start = (
        f"import runpy, sys; sys.path.append({str(site)!r}); del sys.argv[0]; "
        "runpy.run_path(sys.argv[0], run_name='__main__')"
    )

    def run(tmp_path, *arguments):
        script = tmp_path / "run" / "model" / "usage.py"
        command = [sys.executable, "-I", "-S", "-c", start, script, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    return run


def test_embedding_model_is_served_with_its_pooling(tmp_path, run_usage, capsys):
    # As in all-mpnet-base-v2, the config names a head that the embeddings do not use.
    model = save_bert(tmp_path / "ckpt", "BertForMaskedLM")
    add_pooling(tmp_path / "ckpt", "mean")
    kept = "encoder.layer.0.output.dense"
    (tmp_path / "keep.json").write_text(json.dumps({"keep": [f"bert.{kept}"]}))
    options = ["--task", tmp_path / "texts.txt", "--keep", tmp_path / "keep.json"]
    result = quantize(tmp_path, *write_texts(tmp_path), *options, "--measure-speed")

    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "ckpt")
    with torch.no_grad():
        means = [model.bert(**tokenizer(t, return_tensors="pt"))[0][0].mean(0) for t in TEXTS]
    expected = torch.nn.functional.normalize(torch.stack(means)).numpy()
    padded = [row["sentence_embedding"] for row in run_usage(tmp_path, *TEXTS)]
    assert 1e-4 < relative_error(padded, expected) < 0.03
    (alone,) = run_usage(tmp_path, TEXTS[0])
    assert relative_error(alone["sentence_embedding"], padded[0]) < 1e-5

    metrics = {name: metric["value"] for name, metric in result["metrics"].items()}
    assert 0.999 < metrics["task_cosine_similarity"] < 1
    assert metrics["output_bytes"] == (tmp_path / "run/model/model.onnx").stat().st_size
    assert {"latency_ms", "latency_ms_before", "latency_ms_onnx_float32"} <= metrics.keys()
    table = result["tables"]["onnx"]
    assert kept in table["float_layers"]["kept"]
    assert table["token_passes"]["skip_padding"] == "applied"
    assert table["inputs"]["input_ids"] == ["batch", "sequence"]
    assert result["tables"]["float_compute"] == []
    listed = ", ".join(table["float_layers"]["kept"])
    assert f"in float32 (kept): {listed}" in " ".join(capsys.readouterr().out.split())
    assert str(tmp_path).encode() not in (tmp_path / "run/model/model.onnx").read_bytes()


@pytest.mark.parametrize("architecture", ["resnet", pytest.param("vit", marks=pytest.mark.nightly)])
def test_image_model_is_served_with_its_preprocessing(architecture, tmp_path, run_usage):
    model = save_image_model(tmp_path / "ckpt", architecture)
    paths = save_images(tmp_path / "images", 24)
    result = quantize(tmp_path, "--images", tmp_path / "images", "--scheme", "w8a8")

    processor = transformers.AutoImageProcessor.from_pretrained(tmp_path / "ckpt")
    pixels = processor([Image.open(path).copy() for path in paths[:3]], return_tensors="pt")
    with torch.no_grad():
        expected = model(**pixels).logits.numpy()
    rows = [dict(*row.values()) for row in run_usage(tmp_path, *paths[:3])]
    actual = [[row[label] for label in ("ant", "bee", "cat")] for row in rows]
    assert 1e-4 < relative_error(actual, expected) < 0.06
    gray = np.asarray(Image.open(paths[0]).convert("L"))
    Image.fromarray(gray).save(tmp_path / "8.png")
    Image.fromarray(gray.astype(np.uint16) * 257).save(tmp_path / "16.png")
    narrow, wide = run_usage(tmp_path, tmp_path / "8.png", tmp_path / "16.png")
    assert [*narrow.values()] == [*wide.values()]
    assert result["tables"]["float_compute"] == []
    assert result["tables"]["onnx"]["float_layers"] == {}
    assert result["tables"]["scheme_choice"] is None


def test_factory_module_keeps_its_inputs_and_outputs(tmp_path, run_usage):
    path = write_factory(tmp_path)
    options = ["--model-factory", f"{path}:build", "--task", f"{path}:score"]
    result = quantize(tmp_path, *options, ckpt="net.pt")

    assert result["metrics"]["task_is_torch_change"]["value"] == -1
    assert 0 < abs(result["metrics"]["task_logit_change"]["value"]) < 0.01
    assert {row["name"] for row in result["tables"]["layers"]} == {"table", "mix", "head"}
    ids, offset = torch.randint(20, (3, 40)), torch.randn(3, 16)
    np.savez(tmp_path / "inputs.npz", ids=ids.numpy(), extra_offset=offset.numpy())
    logits, hidden = run_usage(tmp_path, tmp_path / "inputs.npz")
    with torch.no_grad():
        expected = runpy.run_path(str(path))["build"]()[0](ids, {"offset": offset})
    assert relative_error(logits["logits"], expected["logits"].numpy()) < 0.03
    assert relative_error(hidden["more_0"], expected["more"][0].numpy()) < 0.03


def test_example_prints_both_outputs_of_question_answering(tmp_path, run_usage):
    model = save_bert(tmp_path / "ckpt", "BertForQuestionAnswering")
    quantize(tmp_path, *write_texts(tmp_path))
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "ckpt")
    for text, row in zip(TEXTS, run_usage(tmp_path, "--pair", "w5 w6", *TEXTS), strict=True):
        with torch.no_grad():
            expected = model(**tokenizer("w5 w6", text, return_tensors="pt"))
        assert list(row) == ["start_logits", "end_logits"]
        assert all(relative_error(x, expected[name][0].numpy()) < 0.05 for name, x in row.items())


@pytest.mark.nightly
@pytest.mark.parametrize("processor_name", ["DetrImageProcessor", "YolosImageProcessor"])
def test_example_of_a_detector_takes_images_of_any_shape(processor_name, tmp_path, capsys):
    torch.manual_seed(0)
    config = transformers.YolosConfig(
        image_size=[32, 48], num_detection_tokens=5, use_mid_position_embeddings=False, **SIZES
    )
    model = transformers.YolosForObjectDetection(config).eval()
    model.save_pretrained(tmp_path / "ckpt")
    size = {"shortest_edge": 48, "longest_edge": 80}
    processor = getattr(transformers, processor_name)(size=size)
    processor.save_pretrained(tmp_path / "ckpt")
    paths = save_images(tmp_path / "images", 24)
    quantize(tmp_path, "--images", tmp_path / "images", "--scheme", "w8")
    # Pillow alone does not reproduce how YOLOS rounds the size to whole patches.
    has_settings = (tmp_path / "run/model/preprocessing.json").exists()
    assert has_settings == (processor_name == "DetrImageProcessor")
    assert has_settings != ("needs Transformers" in " ".join(capsys.readouterr().err.split()))
    Image.open(paths[0]).resize((151, 60)).save(paths[0])
    command = [sys.executable, tmp_path / "run/model/usage.py", *paths[:2]]
    for path, line in zip(paths[:2], subprocess.check_output(command).splitlines(), strict=True):
        row = json.loads(line)[str(path)]
        with torch.no_grad():
            expected = model(processor(Image.open(path), return_tensors="pt")["pixel_values"])
        assert row.pop("last_hidden_state") == {"shape": [*expected.last_hidden_state.shape[1:]]}
        assert list(row) == ["logits", "pred_boxes"]
        assert all(relative_error(x, expected[name][0].numpy()) < 0.05 for name, x in row.items())


@pytest.mark.nightly
def test_reranker_takes_pairs(tmp_path, run_usage):
    model = save_bert(tmp_path / "ckpt", "BertForSequenceClassification", num_labels=1)
    quantize(tmp_path, *write_texts(tmp_path))
    texts = make_texts(8, seed=1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "ckpt")
    with torch.no_grad():
        expected = model(**tokenizer(["w5 w6"] * 8, texts, padding=True, return_tensors="pt"))
    actual = [row["logits"]["LABEL_0"] for row in run_usage(tmp_path, "--pair", "w5 w6", *texts)]
    assert relative_error(actual, expected.logits[:, 0].numpy()) < 0.06


@pytest.mark.nightly
@pytest.mark.skipif(not NEWEST_TOKENIZERS.is_dir(), reason="needs tokenizers 1.x in build/")
@pytest.mark.parametrize("pair", [[], ["--pair", "w5 w6"]])
def test_example_prints_the_same_with_both_major_versions_of_tokenizers(pair, tmp_path, run_usage):
    save_bert(tmp_path / "ckpt", "BertForTokenClassification")
    quantize(tmp_path, *write_texts(tmp_path))
    arguments = [*pair, *TEXTS, "w7 " * 200]
    expected = run_usage(tmp_path, *arguments)
    assert [token for token, _ in expected[0]["logits"]] == " ".join([*pair[1:], TEXTS[0]]).split()
    command = [sys.executable, tmp_path / "run/model/usage.py", *arguments]
    env = os.environ | {"PYTHONPATH": str(NEWEST_TOKENIZERS)}
    lines = subprocess.check_output(command, env=env, text=True).splitlines()
    assert list(map(json.loads, lines)) == expected


@pytest.mark.nightly
def test_masked_language_model_with_a_tied_head_is_exported(tmp_path):
    save_bert(tmp_path / "ckpt", "BertForMaskedLM")
    result = quantize(tmp_path, *write_texts(tmp_path))
    names = {row["name"] for row in result["tables"]["layers"]}
    assert {"cls.predictions.decoder", "bert.embeddings.word_embeddings"} <= names
    assert 0 < result["metrics"]["kl"]["value"] < 0.001


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("class_name", "settings"),
    [
        ("DebertaV2ForTokenClassification", {"relative_attention": True, "position_buckets": 8}),
        ("ModernBertModel", {"num_hidden_layers": 2, "local_attention": 8, "cls_token_id": 2}),
        ("MPNetModel", {}),
        ("Qwen3ForSequenceClassification", {"num_key_value_heads": 1, "head_dim": 16}),
    ],
)
def test_other_architecture_is_exported_with_its_padding(class_name, settings, tmp_path, run_usage):
    save_bert(tmp_path / "ckpt", "BertModel")  # for its tokenizer
    model_class = getattr(transformers, class_name)
    config = model_class.config_class(vocab_size=65, pad_token_id=0, **SIZES | settings)
    model_class(config).save_pretrained(tmp_path / "ckpt")
    result = quantize(tmp_path, *write_texts(tmp_path))
    assert 0 < result["tables"]["model"]["quantization_error"] < 0.002
    (alone,) = run_usage(tmp_path, TEXTS[0])
    is_exact = class_name.endswith("TokenClassification")
    assert run_usage(tmp_path, *TEXTS)[0] == {
        name: row if is_exact or "hidden_state" in name else pytest.approx(row, abs=0.02)
        for name, row in alone.items()
    }


def test_export_error_quotes_the_cause(tmp_path, capsys):
    path = write_factory(tmp_path, branches=True)
    arguments = ["--ckpt", str(tmp_path / "net.pt"), "--model-factory", f"{path}:build"]
    arguments += ["--format", "onnx", "--out", str(tmp_path / "run")]
    assert run_command(["quant", "quantize", *arguments]) == 2
    message = " ".join(capsys.readouterr().err.split())
    assert "torch.onnx.export cannot export Net" in message
    assert "data-dependent" in message
    lines = enumerate(path.read_text(encoding="utf-8").splitlines(), start=1)
    assert any(f"{path.name}:{n}, `{line.strip()}`" in message for n, line in lines)
    assert "dequantize.py" in message
    assert not (tmp_path / "run" / "model").exists()


def test_generative_model_is_rejected_with_the_next_step(tmp_path, capsys):
    config = transformers.GPT2Config(vocab_size=40, n_embd=16, n_layer=1, n_head=2)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "ckpt")
    arguments = ["--ckpt", str(tmp_path / "ckpt"), "--out", str(tmp_path / "run")]
    assert run_command(["quant", "quantize", *arguments, "--format", "onnx"]) == 2
    assert "--format gguf" in " ".join(capsys.readouterr().err.split())
