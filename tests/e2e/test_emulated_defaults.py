"""What the training commands choose without --device, on a machine with one emulated GPU."""

import json

import pytest
import strict_device
from emulated_cases import LORA, write_inputs, write_language_model
from runner import run_python

pytestmark = pytest.mark.slow

DECENTRAL = "decentral train --epochs 1 --max-train-samples 64 --batch-size 4"
INTERLOCK = "interlock train --stages 2 --epochs 2 --max-train-samples 32 --batch-size 16"
ATARI = (
    "atari train --game breakout --learner parallel --network small --num-envs 2 --dtype float32"
    " --config rollout.json"
)
AUTO_LORA = LORA.replace("--dtype float32", "")
STUDY = (
    "batch study --model ./gpt2 --data text.txt --seq-len 8 --max-train-samples 16 --epochs 1"
    " --fixed-batch-sizes 4 --controllers fixed --micro-batch-size 2 --lrs 0.01 --workers 1"
)
SCRIPT = """
import contextlib, io, json, os, sys
import torch, strict_runtime
from mlscale.cli.main import run_command

outcomes = []
for command in json.loads(sys.argv[1]):
    os.environ["STRICT_BF16"] = "1" if "BF16" in command else ""
    strict_runtime.DEVICE_MEMORY_BYTES = 1 if "FULL" in command else 2**34
    arguments = command.removeprefix("BF16").strip().removeprefix("FULL").split()
    with (
        contextlib.redirect_stdout(io.StringIO()) as stdout,
        contextlib.redirect_stderr(io.StringIO()) as stderr,
    ):
        exit_code = run_command([*arguments, "--json"])
    assert exit_code == 0, (command, stderr.getvalue())
    outcomes.append([stderr.getvalue(), json.loads(stdout.getvalue())])
print(json.dumps(outcomes))
"""
"""Runs commands. The prefix BF16 gives the GPU native bfloat16, and FULL leaves it no memory."""


@pytest.fixture
def run_on_one_gpu(tmp_path):
    """Return a function that gives the first line of stderr and the result of each command."""
    write_inputs(tmp_path)
    (tmp_path / "commands.py").write_text(SCRIPT)

    def run(*commands):
        env = strict_device.make_env("cuda:1")
        process = run_python("commands.py", json.dumps(commands), cwd=tmp_path, env=env)
        assert process.returncode == 0, process.stderr
        return [(text.splitlines()[0], result) for text, result in json.loads(process.stdout)]

    return run


def get_choice(result, setting):
    return result["environment"]["device"], result["config"][setting]


def test_decentral_train_simulates_on_the_gpu_if_the_replicas_fit(run_on_one_gpu):
    large, small = f"{DECENTRAL} --gpus 8 --out large", f"{DECENTRAL} --gpus 2 --out small"
    (line, first), (_, moved), (_, full), (_, repeated) = run_on_one_gpu(
        large, f"{large} --device cpu", f"FULL {small}", small
    )
    why = "simulated on one GPU, because 8 processes need a GPU each, but this machine has 1"
    assert line == f"note: using float32 on cuda; the replicas are {why}"
    assert why in first["answer"]
    assert get_choice(first, "engine") == ("cuda", "simulate")
    assert get_choice(moved, "engine") == ("cpu", "simulate")
    assert "CPU processes, because" in full["answer"]
    assert "do not fit on one GPU" in full["answer"]
    assert get_choice(full, "engine") == get_choice(repeated, "engine") == ("cpu", "processes")


def test_interlock_train_shares_the_gpu_if_the_stages_fit(run_on_one_gpu):
    (line, new), (_, full), (_, resumed) = run_on_one_gpu(
        f"{INTERLOCK} --out new", f"FULL {INTERLOCK} --out full", f"{INTERLOCK} --out full"
    )
    assert line == "note: using float32 on cuda:0"
    assert [run["environment"]["device"] for run in (new, full, resumed)] == [
        "cuda:0",
        "cpu",
        "cpu",
    ]
    assert any("no GPU is used: not enough GPU memory" in note for note in full["notes"])


def test_atari_train_uses_the_gpu_unless_the_run_has_another_device(run_on_one_gpu):
    options = ("--frames 128 --device cpu", "--frames 256", "--frames 384 --device auto")
    outcomes = run_on_one_gpu(
        *(f"{ATARI} --out old {flags}" for flags in options), f"{ATARI} --out new --frames 128"
    )
    devices = [get_choice(result, "device") for _, result in outcomes]
    assert devices == [("cpu", "cpu"), ("cpu", "cpu"), ("cuda", "cuda"), ("cuda", "cuda")]
    assert outcomes[-1][0] == "note: using float32 on cuda"


@pytest.mark.nightly
def test_model_trains_in_bfloat16_and_a_stored_run_keeps_its_dtype(run_on_one_gpu, tmp_path):
    write_language_model(tmp_path)
    train = f"batch train {AUTO_LORA.replace('--lora-rank 2', '')} --micro-batch-size 2 --epochs 1"
    outcomes = run_on_one_gpu(
        f"BF16 {train} --out new",
        f"{train} --out new",
        f"{STUDY} --out old --seeds 1",
        f"BF16 {STUDY} --out old --seeds 2",
    )
    dtypes = ["bfloat16", "bfloat16", "float32", "float32"]
    assert [line for line, _ in outcomes] == [f"note: using {dtype} on cuda" for dtype in dtypes]
    assert [result["config"]["dtype"] for _, result in outcomes] == dtypes


@pytest.mark.nightly
def test_model_that_does_not_fit_on_the_gpu_is_loaded_again_in_float32(run_on_one_gpu, tmp_path):
    pytest.importorskip("peft")
    write_language_model(tmp_path)
    outcomes = run_on_one_gpu(
        *(
            f"BF16 {memory} decentral train {AUTO_LORA} --gpus 2 --epochs 1 --out run{memory}"
            for memory in ("", "FULL")
        )
    )
    choices = [get_choice(result, "dtype") for _, result in outcomes]
    assert choices == [("cuda", "bfloat16"), ("cpu", "float32")]
