"""`quant probe --model-factory` on modules that do not come from Transformers."""

import json
import runpy
import sys
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F

from mlscale.cli.main import run_command

SOURCE = """
import torch
from torch import nn


class ConvNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.features = nn.Sequential(
            nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(inplace=True),
            nn.Conv2d(8, 8, 3, stride=2), nn.ReLU(inplace=True), nn.Dropout(0.5),
        )
        self.fc = nn.Linear(8, 5)

    def forward(self, images):
        return self.fc(self.features(images.sub_(0.5)).mean(dim=(2, 3)))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.linear = nn.LayerNorm(16), nn.Linear(16, 16)

    def forward(self, x):
        return x + self.linear(self.norm(x))


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(20, 16)
        self.blocks = nn.Sequential(Block(), Block())

    def forward(self, ids, scale=1.0):
        return {"loss": torch.tensor(0.0), "hidden": scale * self.blocks(self.embed(ids))}


class Stateful(ConvNet):
    def forward(self, images):
        self.fc.bias.data += 1
        return super().forward(images)


IMAGES = torch.rand(10, 3, 8, 8, generator=torch.Generator().manual_seed(1))
IDS = torch.arange(40).reshape(4, 10) % 20


def conv():
    print("building the model")
    dataset = torch.utils.data.TensorDataset(IMAGES, torch.arange(10))
    return ConvNet(), torch.utils.data.DataLoader(dataset, batch_size=4)


def encoder():
    return Encoder(), ({"ids": ids, "scale": 2.0, "labels": ids} for ids in IDS.split(2))


def noisy(): return ConvNet(), [torch.rand(2, 3, 8, 8)]
def raises(): raise KeyError("missing dataset")
def exits(): raise SystemExit(0)
def no_pair(): return ConvNet()
def no_module(): return ConvNet, [IMAGES]
def no_batches(): return ConvNet(), []
def text_batches(): return ConvNet(), ["a sentence"]
def failing_batches(): return ConvNet(), (1 / 0 for _ in range(2))
def wrong_batches(): return ConvNet(), [IMAGES[:, :2]]
def other_module(): return Encoder(), [IDS]
def stateful(): return Stateful(), [IMAGES]
"""


@pytest.fixture(autouse=True)
def user_module(tmp_path, monkeypatch):
    """Write the user's file and a ConvNet checkpoint; return the file's globals."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("nets.py").write_text(SOURCE)
    Path("quick.json").write_text('{"report": false}')
    names = runpy.run_path("nets.py")
    torch.manual_seed(5)
    names["model"] = names["ConvNet"]()
    names["model"](names["IMAGES"].clone())  # updates the BatchNorm statistics
    torch.save(names["model"].eval().state_dict(), "model.pt")
    return names


def run_probe(capsys, function, *arguments):
    capsys.readouterr()
    command = ["quant", "probe", "--ckpt", "model.pt", "--config", "quick.json", "--json"]
    code = run_command([*command, "--model-factory", f"nets.py:{function}", *arguments])
    out, err = capsys.readouterr()
    errors = [line for line in err.splitlines() if line.startswith("error: ")]
    assert "Traceback" not in err
    assert (code, len(errors)) in ((0, 0), (2, 1)), err
    return errors[0] if code else json.loads(out)


@torch.no_grad()
def compute_weight_rounding_kl(model, images):
    """Round all weights to int8 per output channel, and return the mean KL divergence."""
    reference = model(images.clone()).log_softmax(dim=1)
    for layer in (model.features[0], model.features[3], model.fc):
        scale = layer.weight.flatten(1).abs().amax(dim=1, keepdim=True) / 127
        layer.weight.copy_(
            ((layer.weight.flatten(1) / scale).round() * scale).view_as(layer.weight)
        )
    quantized = model(images.clone()).double().log_softmax(dim=1)
    reference = reference.double().log_softmax(dim=1)
    return F.kl_div(quantized, reference, log_target=True, reduction="batchmean").item()


def test_model_factory_probe_matches_reference_quantization(capsys, user_module):
    user_module[
        "model"
    ].fc.weight.data *= 30  # confident predictions, so that the KL exceeds rounding
    state = {f"model.{name}": tensor for name, tensor in user_module["model"].state_dict().items()}
    torch.save({"state_dict": state | {"criterion.weight": torch.ones(5)}}, "model.pt")
    result = run_probe(capsys, "conv", "--full", "--sweep")
    assert [row["name"] for row in result["tables"]["layers"]] == ["features.0", "features.3", "fc"]
    assert result["protocol"]["tokens"]["num_sequences"] == result["metrics"]["kl"]["n"] == 10
    assert result["protocol"]["ranking"] == result["protocol"]["ranking_predicted"]
    (row,) = [row for row in result["tables"]["model"] if row["scheme"] == "w8"]
    expected = compute_weight_rounding_kl(user_module["model"], user_module["IMAGES"])
    assert row["kl"] == pytest.approx(expected, rel=0.05)


def test_model_factory_probe_finds_planted_outlier(capsys, user_module):
    model = user_module["Encoder"]()
    for block in model.blocks:
        block.norm.bias.data[7] = 20
    torch.save(model.state_dict(), "model.pt")
    result = run_probe(capsys, "encoder")
    assert [feature["feature"] for feature in result["tables"]["outliers"][0]["pooled"]] == [7]
    assert [row["site"] for row in result["tables"]["residual"]] == ["blocks.0", "blocks.1"]
    assert "hidden_sqnr" in result["metrics"]
    assert "score_error" in run_probe(capsys, "encoder", "--model-output", "scores")["metrics"]


def test_model_factory_supplies_the_class_of_a_script(capsys, user_module, monkeypatch):
    expected = run_probe(capsys, "conv")["metrics"]
    with monkeypatch.context() as patch:
        patch.setattr(user_module["ConvNet"], "__module__", "__main__")
        patch.setattr(sys.modules["__main__"], "ConvNet", user_module["ConvNet"], raising=False)
        torch.save(user_module["model"], "model.pt")
    assert run_command(["quant", "probe", "--ckpt", "model.pt", "--trust"]) == 2
    assert "--model-factory" in capsys.readouterr().err
    assert "would run code" in run_probe(capsys, "conv")
    assert run_probe(capsys, "conv", "--trust")["metrics"] == expected
    assert not hasattr(sys.modules["__main__"], "ConvNet")


def test_model_factory_random_batches_follow_seed(capsys):
    hashes = [run_probe(capsys, "noisy", "--seed", seed)["protocol"]["text"] for seed in "001"]
    assert hashes[0] == hashes[1] != hashes[2]


@pytest.mark.parametrize(
    ("function", "cause"),
    [
        ("absent", "no function 'absent'"),
        ("raises", "missing dataset"),
        ("exits", "SystemExit"),
        ("no_pair", "returned ConvNet, not a pair"),
        ("no_module", "returned type as its module"),
        ("no_batches", "no batches"),
        ("text_batches", "no tensor"),
        ("failing_batches", "ZeroDivisionError"),
        ("wrong_batches", "forward pass of ConvNet"),
        ("other_module", "missing keys: embed.weight"),
        ("stateful", "different outputs"),
    ],
)
def test_model_factory_failure_prints_one_error_line(capsys, function, cause):
    assert cause in run_probe(capsys, function)


@pytest.mark.parametrize(
    ("name", "tensor"),
    [
        ("fc.weight", torch.ones(6, 8)),
        ("fc.weight", torch.ones(5, 8, dtype=torch.int8)),
        ("fc.weight", torch.full((5, 8), torch.nan)),
        ("features.6.weight", torch.ones(8)),
        ("features.1.running_mean", None),
    ],
)
def test_model_factory_rejects_mismatched_checkpoint(capsys, user_module, name, tensor):
    state = user_module["model"].state_dict() | {name: tensor}
    torch.save({key: value for key, value in state.items() if value is not None}, "model.pt")
    assert name in run_probe(capsys, "conv")


def test_model_factory_rejects_broken_file_and_text_options(capsys):
    assert "--text cannot be combined" in run_probe(capsys, "conv", "--text", "notes.txt")
    Path("nets.py").write_text("def conv(:")
    assert "SyntaxError" in run_probe(capsys, "conv")
    Path("nets.py").unlink()
    assert "nets.py does not exist" in run_probe(capsys, "conv")


def test_model_factory_in_stored_run_requires_trust(capsys):
    run_probe(capsys, "conv", "--out", "run")
    result = json.loads(Path("run/result.json").read_text()) | {"status": "interrupted"}
    Path("run/result.json").write_text(json.dumps(result))
    assert run_command(["runs", "resume", "run"]) == 2
    assert "--trust" in capsys.readouterr().err
    assert run_command(["runs", "resume", "run", "--trust"]) == 0

    Path("run/nets.py").write_text(SOURCE)
    Path("run/other.json").write_text('{"ckpt": "model.pt", "model_factory": "run/nets.py:conv"}')
    assert run_command(["quant", "probe", "--config", "run/other.json"]) == 2
    assert "on the command line" in capsys.readouterr().err


def test_model_factory_stops_an_import_that_would_overwrite_the_checkpoint(capsys):
    trained = Path("model.pt").read_bytes()
    Path("nets.py").write_text(f"{SOURCE}\ntorch.save(ConvNet().state_dict(), 'model.pt')\n")
    assert "overwrite model.pt" in run_probe(capsys, "conv")
    assert Path("model.pt").read_bytes() == trained
