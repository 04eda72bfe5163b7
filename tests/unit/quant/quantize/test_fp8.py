"""The fp8 export, compared with compressed-tensors, Transformers and the probe."""

import json
import shlex

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file

from mlscale.cli.main import run_command
from mlscale.core.errors import UserError, WorkFailed
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.consumers import ExportLoader
from mlscale.quant.quantize.verify import verify_export
from mlscale.quant.runtime.fp8 import Fp8Linear
from mlscale.quant.runtime.restore import load_quantized

LAYER = "model.layers.0.mlp.up_proj"


def test_weights_round_to_the_nearest_e4m3_value():
    # Steps are 32 above 256, 1/8 above 1 and 1/512 near zero. Ties go to the even mantissa.
    row = torch.tensor([448, 300, -272, 1.06, 1.07, 0.003, 0.0009])
    expected = torch.tensor([448, 288, -256, 1, 1.125, 2 / 512, 0])
    layer = Fp8Linear.from_float(torch.stack([row, row / 4, 0 * row]))
    assert torch.equal(layer.weight, torch.stack([expected, expected / 4, 0 * row]))


def test_casting_the_module_keeps_one_byte_per_weight():
    layer = Fp8Linear.from_float(torch.randn(4, 8), torch.zeros(4))
    codes = layer.codes.clone()
    assert layer.bfloat16()(torch.ones(2, 8, dtype=torch.bfloat16)).dtype == torch.bfloat16
    assert torch.equal(layer.float().codes, codes)


@pytest.mark.slow
def test_export_equals_fp8_dynamic_of_compressed_tensors(run_quantize, make_model, ids_file):
    quantization = pytest.importorskip("compressed_tensors.quantization")
    _, run = run_quantize(scheme="fp8", keep=("*.down_proj",))
    directory = run.path / "model"
    preset = quantization.preset_name_to_scheme("FP8_DYNAMIC", ["Linear"])
    config = json.loads((directory / "config.json").read_text())["quantization_config"]
    (group,) = config["config_groups"].values()
    scheme = quantization.QuantizationScheme(**group)
    assert (scheme.weights, scheme.input_activations) == (preset.weights, preset.input_activations)

    stored = load_file(directory / "model.safetensors")
    w_OI = make_model("llama").get_submodule(LAYER).weight.detach()
    extremes = (w_OI.amin(1, keepdim=True), w_OI.amax(1, keepdim=True))
    scale, zero_point = quantization.utils.calculate_qparams(*extremes, preset.weights)
    codes = quantization.quantize(w_OI, scale, zero_point, preset.weights, torch.float8_e4m3fn)
    assert torch.equal(stored[f"{LAYER}.weight_scale"], scale)
    assert stored[f"{LAYER}.weight"].dtype == codes.dtype
    assert torch.equal(stored[f"{LAYER}.weight"].float(), codes.float())
    assert stored["model.layers.0.mlp.down_proj.weight"].element_size() == 2

    ids = torch.from_numpy(np.load(ids_file))
    reloaded = transformers.AutoModelForCausalLM.from_pretrained(directory)
    with torch.no_grad():
        expected, actual = reloaded(ids).logits, load_quantized(directory)(ids).logits
    assert (actual - expected).norm(dim=-1).median() < 1e-5 * expected.norm(dim=-1).median()


@pytest.mark.slow
def test_probe_predicts_the_error_of_its_printed_command(make_model, ids_file, tmp_path, capsys):
    def run(arguments, name):
        assert run_command([*arguments, "--out", str(tmp_path / name)]) == 0
        return json.loads((tmp_path / name / "result.json").read_text())

    make_model("llama").save_pretrained(tmp_path / "model")
    inputs = ["--ckpt", str(tmp_path / "model"), "--text", str(ids_file), "--seq-len", "24"]
    probe = run(["quant", "probe", *inputs, "--full"], "probe")
    command = probe["protocol"]["scheme_commands"]["fp8"]
    assert command in capsys.readouterr().out.splitlines()
    arguments = shlex.split(command.replace("\\", "/"))[1:]
    export = run([*arguments, "--eval-offset", "0", "--num-eval-sequences", "4"], "fp8")
    (simulated,) = (row for row in probe["tables"]["model"] if row["scheme"] == "fp8")
    assert export["protocol"]["scheme"] == "fp8"
    assert export["tables"]["model"]["quantization_error"] == pytest.approx(
        simulated["quantization_error"], rel=0.05
    )


@pytest.mark.slow
def test_size_target_uses_fp8_for_its_8_bit_layers(run_quantize):
    result, run = run_quantize(scheme="fp8", target_mb=0.021)
    layers = json.loads((run.path / "model/mlscale_quant.json").read_text())["layers"]
    assert {layer["kind"] for layer in layers.values()} == {"fp8", "int4 grouped"}
    assert result.metrics["bytes"].value <= 21_000


def test_verification_finds_a_loader_that_computes_another_function(run_quantize, ids_file):
    _, run = run_quantize(scheme="fp8", format="mlscale", num_eval_sequences=0)

    def load_with_scaled_output(directory):
        model = load_quantized(directory)
        model.get_submodule(LAYER).register_forward_hook(lambda module, inputs, y: 1.3 * y)
        return model

    loader = ExportLoader("faulty", load_with_scaled_output)
    inputs = {"input_ids": torch.from_numpy(np.load(ids_file))}
    with pytest.raises(WorkFailed, match=f"the output of {LAYER}"):
        verify_export(run.path, load_quantized(run.path), [loader], inputs, print)


def test_gguf_rejects_fp8(tmp_path):
    with pytest.raises(UserError, match="does not support --scheme fp8"):
        QuantizeConfig(ckpt=tmp_path, scheme="fp8", format="gguf")
