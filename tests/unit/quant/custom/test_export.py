"""From `quant probe --model-factory` through its printed command to a reloaded int8 module."""

import json
import runpy
import sys
from pathlib import Path

import pytest
import torch

from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.quant import load_quantized

SOURCE = """
import torch
from torch import nn


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(300, 64, padding_idx=0)
        self.lstm = nn.LSTM(64, 64, batch_first=True, bidirectional=True)
        self.fc = nn.Linear(128, 3)

    def forward(self, ids):
        hidden = self.lstm(self.embedding(ids))[1][0]
        return 30 * self.fc(hidden.transpose(0, 1).flatten(1))


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(300, 64)
        self.position = nn.Parameter(torch.randn(6, 64))
        self.block = nn.TransformerEncoderLayer(64, 2, 128, batch_first=True)
        self.lm_head = nn.Linear(64, 300, bias=False)
        self.lm_head.weight = self.embed.weight

    def forward(self, ids):
        return self.lm_head(self.block(self.embed(ids) + self.position)) / 20


class DeviceAware(nn.Sequential):
    def forward(self, x):
        return super().forward(x.to(next(self.parameters()).device))


class Dense(nn.Module):
    def __init__(self, shape, function):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(shape) / 8)
        self.function = function

    def forward(self, x):
        return self.function(x, self.weight)


def make_images(): return list(torch.randn(4, 10, 3, 6, 6))
def make_ids(): return list(torch.randint(300, (4, 10, 6)))
def make_rows(size=10): return list(torch.randn(4, size, 64))


def convolutional():
    return nn.Sequential(
        nn.Conv2d(3, 64, 3, padding=1, padding_mode="reflect"), nn.BatchNorm2d(64), nn.ReLU(),
        nn.Conv2d(64, 64, 3, groups=2), nn.utils.parametrizations.weight_norm(nn.Conv2d(64, 64, 3)),
        nn.ConvTranspose2d(64, 16, 2), nn.Flatten(), nn.LazyLinear(5), nn.LogSoftmax(1),
    ), make_images()


def regressor(width=128):
    return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 1)), make_rows()


def own_class():
    layers = Dense((128, 64), nn.functional.linear), nn.ReLU(), Dense((128, 80), torch.matmul)
    return nn.Sequential(*layers), make_rows()


def volumetric():
    return nn.Sequential(
        nn.Conv3d(2, 32, 3), nn.ReLU(), nn.utils.parametrizations.weight_norm(nn.Conv3d(32, 64, 2)),
        nn.ConvTranspose3d(64, 16, 2),
    ), list(torch.randn(4, 10, 2, 5, 4, 4))


def denoiser():
    layers = nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 1, 3)
    return nn.Sequential(*layers), list(torch.randn(24, 3, 1, 8, 8))


def mobile():
    return nn.Sequential(
        nn.Conv2d(3, 64, 1), nn.ReLU(), nn.Conv2d(64, 64, 3, groups=64), nn.Conv2d(64, 256, 1),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 32),
    ), make_images()


def recurrent(): return Recurrent(), make_ids()
def tied(): return Tied(), make_ids()
def single_rows(): return regressor()[0], make_rows(1)
def device_aware(): return DeviceAware(*regressor()[0]), make_rows()
def linear(): return nn.Linear(64, 64), make_rows()

SHARED = regressor()
def global_module(): return SHARED
"""
MODULES = [
    "convolutional",
    "recurrent",
    "regressor",
    "tied",
    "single_rows",
    "linear",
    "device_aware",
    "own_class",
    "volumetric",
]


@pytest.fixture
def build(tmp_path, monkeypatch):
    """Return a function that saves a module, and returns it with the batches that mlscale reads."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("nets.py").write_text(SOURCE, encoding="utf-8")
    Path("quick.json").write_text('{"report": false}', encoding="utf-8")
    factories = runpy.run_path("nets.py")

    def build(name, seed=1, **options):
        torch.manual_seed(0)
        batches = factories[name]()[1]
        torch.manual_seed(seed)
        model = factories[name](**options)[0].eval()
        if seed == 1:
            model(batches[0])  # initializes lazy layers
            torch.save(model.state_dict(), "model.pt")
        return model, batches

    return build


def run(command, out="out"):
    assert run_command([*command.split()[1:], "--out", out, "--config", "quick.json"]) == 0
    return json.loads(Path(out, "result.json").read_bytes())


def quantize(name, flags=""):
    return run(f"mlscale quant quantize --ckpt model.pt --model-factory nets.py:{name} {flags}")


@torch.no_grad()
def compute_error(original, quantized, batches, is_kl):
    p, q = (torch.cat([model(x) for x in batches]).double() for model in (original, quantized))
    if is_kl:
        return float((p.softmax(-1) * (p.log_softmax(-1) - q.log_softmax(-1))).sum(-1).mean())
    return float((q - p).square().sum() / p.square().sum())


@pytest.mark.parametrize("name", MODULES)
def test_printed_command_writes_a_module_with_the_probed_size_and_error(name, build):
    original, batches = build(name)
    probe = run(f"mlscale quant probe --ckpt model.pt --model-factory nets.py:{name}", "probe")
    expected = probe["tables"]["recommendation"]["models"]["recommended"]
    result = run(probe["protocol"]["row_commands"]["recommended"])
    assert result["tables"]["verification"]["loaders"][0]["status"] == "passed"
    assert result["metrics"]["bytes"]["value"] == expected["bytes"]
    assert result["metrics"]["output_bytes"]["value"] < 0.36 * Path("model.pt").stat().st_size

    reloaded = load_quantized("out", build(name, seed=2)[0])
    error = compute_error(original, reloaded, batches[2:], "kl" in probe["metrics"])
    assert error == pytest.approx(expected["error"], rel=0.02, abs=1e-7)
    assert error == pytest.approx(
        result["tables"]["model"]["quantization_error"], rel=0.02, abs=1e-7
    )
    assert 0 < error < 0.01


@pytest.mark.parametrize(
    ("name", "scheme"),
    [
        ("tied", "w8a8"),
        ("recurrent", "smoothquant"),
        ("regressor", "llm-int8"),
        ("global_module", "gptq"),
        ("tied", "fp8"),
    ],
)
def test_exported_script_loads_the_same_weights_without_mlscale(name, scheme, build):
    build(name)
    quantize(name, f"--scheme {scheme}")
    assert "import mlscale" not in Path("out/model/dequantize.py").read_text().split('"""', 2)[2]
    name = name.replace("global_module", "regressor")
    plain = build(name, seed=2)[0]
    plain.load_state_dict(
        runpy.run_path("out/model/dequantize.py")["dequantize_state_dict"]("out/model")
    )
    reloaded = load_quantized("out", build(name, seed=3)[0])
    for key, tensor in plain.state_dict().items():
        owner, _, attribute = key.rpartition(".")
        torch.testing.assert_close(getattr(reloaded.get_submodule(owner), attribute), tensor)


@pytest.mark.parametrize("scheme", ["", "w8", "w8a8"])
def test_convolutions_round_their_inputs_only_on_request(scheme, build):
    batches = build("mobile")[1]
    result = quantize("mobile", scheme and f"--scheme {scheme}")
    schemes = {row["name"]: row["scheme"] for row in result["tables"]["layers"]}
    if scheme == "w8a8":
        assert schemes == {"0": "w8a8", "2.weight": "w8", "3": "w8a8", "6": "w8a8"}
    else:
        assert schemes == {"3": "w8", "6": scheme or "w8a8"}
        assert result["tables"]["kept"] == ["0", "2"]
    assert ("computes in floating point (w8)" in result["answer"]) == (not scheme)
    plain = build("mobile", seed=2)[0]
    plain.load_state_dict(
        runpy.run_path("out/model/dequantize.py")["dequantize_state_dict"]("out/model")
    )
    reloaded = load_quantized("out", build("mobile", seed=3)[0])
    is_exact = [
        compute_error(plain[:end], reloaded[:end], batches, False) < 1e-12 for end in (6, 7)
    ]
    assert is_exact == [scheme != "w8a8", scheme == "w8"]


def test_probe_recommends_w8_for_convolutions_but_not_for_linear_layers(build):
    for name, has_w8 in (("denoiser", True), ("regressor", False)):
        build(name)
        probe = run(f"mlscale quant probe --ckpt model.pt --model-factory nets.py:{name}", name)
        table = probe["tables"]["recommendation"]
        assert ("w8" in table["models"], table["best"] == "w8") == (has_w8, has_w8)
        result = run(probe["protocol"]["quantize_command"], f"{name}-export")
        error = result["tables"]["model"]["quantization_error"]
        assert error == pytest.approx(table["models"][table["best"]]["error"], rel=0.02)


def test_linear_layers_of_an_unknown_class_compute_in_int8_and_keep_their_layout(build):
    original = build("own_class")[0]
    assert not quantize("own_class")["tables"]["float_compute"]
    state = runpy.run_path("out/model/dequantize.py")["dequantize_state_dict"]("out/model")
    torch.testing.assert_close(state, original.state_dict(), atol=0.003, rtol=0)


def test_probe_says_what_is_weight_only_and_measures_other_schemes_as_exported(build, capsys):
    original, batches = build("volumetric")
    probe = run("mlscale quant probe --ckpt model.pt --model-factory nets.py:volumetric", "probe")
    output = " ".join(capsys.readouterr().out.split())
    assert [row["name"] for row in probe["tables"]["layers"]] == ["0", "2"]
    assert "with floating-point activations for 31% of the weights" in output  # 8,192 of 26,304
    assert "only the measured layers quantized: 68.9% of the matmul weights" in output
    assert "not quantized" not in output
    run(probe["protocol"]["row_commands"]["llm-int8"])
    reloaded = load_quantized("out", build("volumetric", seed=2)[0])
    assert probe["tables"]["recommendation"]["models"]["llm-int8"]["error"] == pytest.approx(
        compute_error(original, reloaded, batches[2:], False), rel=1e-3
    )


def test_load_quantized_restores_a_weight_that_the_export_stores_parametrized(build, monkeypatch):
    original, batches = build("volumetric")
    with monkeypatch.context() as patch:
        patch.setattr("mlscale.quant.custom.factory.store_computed_weights", lambda model: None)
        quantize("volumetric")
    reloaded = load_quantized("out", build("volumetric", seed=2)[0])
    assert torch.nn.utils.parametrize.is_parametrized(reloaded[2])
    assert compute_error(original, reloaded, batches, False) < 1e-3


def test_evaluation_reads_enough_batches_of_the_factory_for_a_verdict(build):
    original, batches = build("denoiser")
    probe = run("mlscale quant probe --ckpt model.pt --model-factory nets.py:denoiser", "probe")
    table = probe["tables"]["recommendation"]
    assert probe["protocol"]["tokens"]["num_sequences"] == 24
    assert (table["examples"], table["is_held_out"]) == (33, True)
    assert table["verdict"]["status"] != "withheld"
    printed = run(probe["protocol"]["quantize_command"], "printed")
    error = compute_error(
        original, load_quantized("printed", build("denoiser", seed=2)[0]), batches[2:13], False
    )
    assert table["models"][table["best"]]["error"] == pytest.approx(error, rel=0.02)
    for result in (printed, quantize("denoiser")):
        compared = result["protocol"]["compared_on"]
        assert (compared["examples"], compared["weak_evidence"] or "") == (33, "")


def test_keep_selects_layers_without_an_integer_kernel(build, capsys):
    original = build("recurrent")[0]
    result = quantize("recurrent", "--keep embedding,lstm.*_reverse")
    assert result["tables"]["float_compute"] == ["lstm.weight_ih_l0", "lstm.weight_hh_l0"]
    assert "compute in floating point" in capsys.readouterr().out
    reloaded = load_quantized("out", build("recurrent", seed=2)[0])
    assert torch.equal(reloaded.embedding.weight, original.embedding.weight.half().float())
    steps = reloaded.lstm.weight_hh_l0 / (original.lstm.weight_hh_l0.abs().amax(1, True) / 127)
    torch.testing.assert_close(steps, steps.round(), atol=1e-4, rtol=0)
    assert run_command(["quant", "diff", "model.pt", "out", "--json"]) == 0


def test_load_quantized_rejects_a_missing_or_different_module(build):
    build("regressor")
    quantize("regressor")
    with pytest.raises(UserError, match="but not its code"):
        load_quantized("out")
    with pytest.raises(UserError, match=r"has shape \[64, 64\] instead of \[128, 64\]"):
        load_quantized("out", build("regressor", seed=2, width=64)[0])
    with pytest.raises(UserError, match=r"it lacks 0\.weight"):
        load_quantized("out", load_quantized("out", build("regressor", seed=2)[0]))


def test_lightning_export_loads_into_the_wrapper_and_keeps_the_other_head(build):
    model, batches = build("regressor")
    state = {f"model.{name}": tensor for name, tensor in model.state_dict().items()}
    torch.save({"state_dict": state | {"decoder.weight": torch.ones(65, 128)}}, "model.pt")
    probe = run("mlscale quant probe --ckpt model.pt --model-factory nets.py:regressor", "probe")
    assert probe["metrics"]["coverage"]["value"] == 0.5
    assert quantize("regressor")["tables"]["unused_tensors"]["names"] == ["decoder.weight"]
    assert Path("out/model/unused_tensors/tensors.safetensors").is_file()
    wrapper = torch.nn.ModuleDict({"model": build("regressor", seed=2)[0]})
    assert compute_error(model, load_quantized("out", wrapper).model, batches, False) < 1e-3


@pytest.mark.parametrize("flags", ["--format compressed-tensors", "--target-mb 1", "--text a.txt"])
def test_quantize_rejects_options_that_need_a_transformers_model(flags, build, capsys):
    build("regressor")
    command = f"quant quantize --ckpt model.pt --model-factory nets.py:regressor {flags}"
    assert run_command(command.split()) == 2
    assert f"error: {flags.split()[0]}" in capsys.readouterr().err


def test_measure_speed_reports_a_slower_export(build, monkeypatch, capsys):
    from mlscale.quant.quantize import speed
    from mlscale.quant.runtime.layers import Int8Linear

    class Clock:
        now = 0.0

        def perf_counter(self):
            self.now += 0.25
            return self.now

    def forward_slowly(layer, x, forward=Int8Linear.forward):
        clock.now += 0.25
        return forward(layer, x)

    clock = Clock()
    monkeypatch.setattr(speed, "time", clock)
    monkeypatch.setattr(Int8Linear, "forward", forward_slowly)
    build("regressor")
    metrics = quantize("regressor", "--measure-speed")["metrics"]
    assert (metrics["latency_ms_before"]["value"], metrics["latency_ms"]["value"]) == (250, 750)
    assert "takes 3.00 times as long" in capsys.readouterr().out
