"""Tests for the examples on which `quant quantize` compares a classifier with the original."""

import json
import runpy
import shlex
from pathlib import Path

import pytest
import torch
from task_models import (
    make_texts,
    make_tokenizer,
    preprocess_images,
    quantize,
    save_text_model,
    save_vit,
    write_images,
)

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.trees import list_tensors
from mlscale.quant import load_quantized
from mlscale.quant.probe import passes
from mlscale.quant.quantize import run as quantize_run

NET = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

X = torch.randn(2000, 8, generator=torch.Generator().manual_seed(0))
X[:, 0] = torch.arange(2000)

def net(): return nn.Sequential(nn.Linear(8, 256), nn.ReLU(), nn.Linear(256, 64))
def listed(): return net(), list(X.split(8))
def loader(): return net(), DataLoader(TensorDataset(X), batch_size=8)
def generator(): return net(), iter(X.split(8))
"""


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def seen(monkeypatch):
    """Record the calibration data and the compared examples of the last run."""
    data = {}
    evaluator = quantize_run.Evaluator

    def record(prober, held_out, compared, batch_tokens):
        data.update(calibration=prober.examples, compared=compared)
        return evaluator(prober, held_out, compared, batch_tokens)

    monkeypatch.setattr(quantize_run, "Evaluator", record)
    return data


def test_plain_int8_is_compared_on_all_images_and_smoothquant_on_the_unused():
    original = save_vit(["a", "b", "c"])
    paths = write_images("val", ["a", "b"], 25)
    for scheme, used in (("w4-group", paths), ("smoothquant", paths[:4] + paths[20:])):
        result = quantize(images="val", scheme=scheme, out=scheme)
        with torch.no_grad():
            before, after = (
                model(preprocess_images(used)).logits.log_softmax(dim=1).double()
                for model in (original, load_quantized(scheme))
            )
        kl = float((before.exp() * (before - after)).sum(dim=1).mean())
        assert result.metrics["kl"].value == pytest.approx(kl, rel=0.02)
        assert f"On {len(used)} images" in result.answer
        assert "too few" not in result.answer
    few = quantize(images="val", scheme="smoothquant", num_eval_sequences=4)
    assert "On 4 images" in few.answer
    assert "too few" in few.answer
    weights = [Path(run, "model/quantised.safetensors").read_bytes() for run in ("run", scheme)]
    assert weights[0] == weights[1]


@pytest.mark.parametrize("sampling", ["auto", "spread"])
def test_rows_that_calibrate_a_classifier_are_not_compared(seen, sampling):
    save_text_model("BertForSequenceClassification", num_labels=3)
    texts = make_texts(280)
    Path("rows.csv").write_text("\n".join(["text", *texts]))
    result = quantize(text="rows.csv", scheme="smoothquant", seq_len=32, sampling=sampling)
    tokenizer = make_tokenizer()
    packed = tokenizer.decode(torch.cat(seen["calibration"].ids))
    compared = {tokenizer.decode(ids) for ids in seen["compared"].ids}
    assert compared <= set(texts)
    assert 190 < len(compared) < 230
    assert not any(text in packed for text in compared)
    assert f"On {len(compared)} texts" in result.answer


@pytest.mark.parametrize("factory", ["listed", "loader", "generator"])
def test_batches_of_a_factory_come_from_all_over_its_data(seen, factory):
    Path("net.py").write_text(NET)
    model = runpy.run_path("net.py")["net"]()
    optimizer_state = [torch.ones(100_000)]
    torch.save({"state_dict": model.state_dict(), "optimizer_states": optimizer_state}, "last.ckpt")
    result = quantize("last.ckpt", model_factory=f"net.py:{factory}", scheme="smoothquant")
    calibration, compared = (
        {int(row[0]) for inputs in data.inputs for row in data.get_call(inputs).args[0]}
        for data in seen.values()
    )
    assert len(compared) == result.metrics["hidden_sqnr_db"].n == 256
    assert not calibration & compared
    assert (max(compared) > 1900) != any("from its start" in note for note in result.notes)
    num_bytes = sum(tensor.nbytes for tensor in model.parameters())
    assert result.metrics["size_ratio"].value == result.metrics["output_bytes"].value / num_bytes


def test_command_of_the_probe_evaluates_the_probes_examples(seen, monkeypatch):
    save_vit(["a", "b", "c"])
    write_images("val", ["a", "b"], 10)
    select = passes.select_evaluation_data

    def record(*args):
        data = select(*args)
        seen["probe"] = [data.examples.inputs[index] for index in data.indices]
        return data

    monkeypatch.setattr(passes, "select_evaluation_data", record)
    probe = mlscale.run("quant.probe", ckpt="model", images="val", out="probe", quiet=True)
    assert run_command([*shlex.split(probe.protocol["quantize_command"])[1:], "--out", "run"]) == 0
    kl = json.loads(Path("run/result.json").read_text())["metrics"]["kl"]
    table = probe.tables["recommendation"]
    assert kl["n"] == table["examples"] == 4
    actual, expected = (list_tensors(items) for items in (seen["compared"].inputs, seen["probe"]))
    assert torch.equal(torch.cat(actual), torch.cat(expected))
