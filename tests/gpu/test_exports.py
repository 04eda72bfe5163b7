"""Models that were quantized or trained on a GPU load and generate there without mlscale."""

import json

import pytest
import standalone_on_gpu
import torch
from runner import run_mlscale, run_python
from transformers import AutoModelForCausalLM

from mlscale import load_model

MAX_ERRORS = {
    "w8a8": 0.03,
    "w8": 0.02,
    "llm-int8": 0.03,
    "smoothquant": 0.03,
    "fp8": 0.1,
    "w4-group": 0.3,
    "gptq": 0.3,
}
"""The relative error of the logits that each scheme may cause. Wrong weights give about 1.4."""
TRAIN = "batch train --model ./chat --data text.txt --seq-len 8 --max-train-samples 64 --epochs 1"


def run_command(arguments, folder):
    completed = run_mlscale(*arguments.split(), "--out", "run", "--json", cwd=folder)
    assert completed.returncode == 0, completed.stderr
    assert json.loads(completed.stdout)["environment"]["device"].startswith("cuda")


def compute_error(actual, expected):
    return float((torch.as_tensor(actual) - expected).norm() / expected.norm())


def check_export(folder, reference, max_error):
    """Compare the export on the GPU with itself on the CPU, and with a reference model."""
    completed = run_python(standalone_on_gpu.__file__, folder / "run" / "model")
    assert completed.returncode == 0, completed.stderr
    outputs = json.loads(completed.stdout.splitlines()[-1])
    with torch.no_grad():
        expected = reference(torch.arange(24)[None] % 7 + 1).logits[0]
    on_gpu, on_cpu = outputs["cuda"], outputs["cpu"]
    assert compute_error(on_gpu["logits"], expected) < max_error
    # An activation near the middle of two levels may be rounded to the other one.
    assert compute_error(on_gpu["logits"], torch.tensor(on_cpu["logits"])) < max_error / 2
    assert len(on_gpu["tokens"]) == standalone_on_gpu.NUM_NEW_TOKENS
    assert on_gpu["tokens"] == on_cpu["tokens"]


@pytest.mark.parametrize(
    ("scheme", "export_format"),
    [
        (scheme, export_format)
        for scheme in MAX_ERRORS
        for export_format in ("compressed-tensors", "mlscale")
        if export_format == "mlscale" or scheme not in ("w8", "llm-int8")
    ],
)
def test_quantized_export_generates_on_gpu(scheme, export_format, inputs):
    if export_format == "compressed-tensors":
        pytest.importorskip("compressed_tensors")
    options = f"--scheme {scheme} --format {export_format} --num-sequences 4 --seq-len 32"
    run_command(f"quant quantize --ckpt chat --text text.txt {options}", inputs)
    check_export(inputs, AutoModelForCausalLM.from_pretrained(inputs / "chat"), MAX_ERRORS[scheme])


@pytest.mark.parametrize("options", ["", "--lora-rank 2"], ids=["full", "lora"])
def test_fine_tuned_export_generates_on_gpu(options, inputs):
    if options:
        pytest.importorskip("peft")
    run_command(f"{TRAIN} --dtype float32 --batch-size 16 --lr 0.01 {options}", inputs)
    trained = load_model(inputs / "run")
    check_export(inputs, trained, 1e-3)
    base = AutoModelForCausalLM.from_pretrained(inputs / "chat")
    ids = torch.arange(8)[None]
    assert compute_error(trained(ids).logits.detach(), base(ids).logits.detach()) > 0.01
