"""Where `quant` keeps its tensors on a GPU, with the device of tests/support/wrapped_gpu.py."""

import json
from pathlib import Path

import pytest
import torch
from matrix import nightly
from runner import run_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="needs a CUDA build of torch"),
]
DIRECTORY = Path(__file__).parents[1] / "support"


def run_check(directory, *arguments):
    completed = run_python(DIRECTORY / "gpu_export_checks.py", *arguments, cwd=directory)
    assert completed.returncode == 0, completed.stderr


@pytest.mark.parametrize(
    "case",
    [
        "llama w8a8 auto loaded",
        "llama w4-group auto held",
        nightly("llama llm-int8 mlscale loaded"),
        nightly("llama fp8 auto held"),
        nightly("llama w8a8 gguf loaded"),
        nightly("llama w8a8 gguf held"),
        nightly("mixtral w8a8 auto held"),
        nightly("mixtral w4-group auto loaded"),
    ],
)
def test_export_on_gpu_equals_cpu_export_without_host_copy(case, tmp_path):
    pytest.importorskip("gguf" if "gguf" in case else "compressed_tensors")
    run_check(tmp_path, "export", *case.split())


def test_verification_on_gpu_detects_a_changed_code(tmp_path):
    pytest.importorskip("compressed_tensors")
    run_check(tmp_path, "changed_file")


def test_standalone_loader_rounds_activations_on_gpu_as_on_cpu(tmp_path):
    run_check(tmp_path, "standalone_activations")


def test_gguf_block_factors_are_rounded_on_gpu_as_on_cpu(tmp_path):
    run_check(tmp_path, "gguf_factors")


@pytest.mark.nightly
def test_generated_calibration_data_does_not_depend_on_device(tmp_path):
    run_check(tmp_path, "generated_data")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "command",
    [
        "probe",
        "quantize --scheme w8a8",
        "quantize --scheme fp8",
        "quantize --scheme gptq",
        "quantize --format gguf --gguf-size Q4_K_M",
    ],
)
def test_8b_model_fits_24_gb_gpu_and_32_gb_host(command, tmp_path, monkeypatch):
    pytest.importorskip("gguf" if "gguf" in command else "compressed_tensors")
    monkeypatch.setattr("runner.TIMEOUT_S", 3600)
    script = DIRECTORY / "large_model_run.py"
    completed = run_python(script, 32, *command.split(), cwd=tmp_path, fresh=True)
    assert completed.returncode == 0, completed.stderr  # the GPU rejects more than its memory
    assert "ranked by output SQNR" not in completed.stdout  # the backward pass has run
    measurements = json.loads(completed.stdout.splitlines()[-1])
    assert measurements["host_gb"] < 16
    assert measurements["checkpoint_reads"] < 10  # about 50 if passes restart at the first block
