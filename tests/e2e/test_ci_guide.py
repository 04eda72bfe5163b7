"""Run the workflow and the SLURM script of docs/reference/ci.md at a tiny size."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
import torch
import yaml
from runner import TIMEOUT_S, run_mlscale, run_python, wait_until
from tokenizers import ByteLevelBPETokenizer
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from mlscale.cli.main import run_command

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "ci.md").read_text(encoding="utf-8")
TINY_FLAGS = {
    "probe": "--num-sequences 2 --seq-len 32",
    "eval": "--episodes 1 --max-frames 400 --workers 1 --no-report",
}
TINY_TRAINING = "--task digits --max-train-samples 256 --epochs 40"


def read_code_block(start):
    (block,) = re.findall(rf"^```\w+\n({re.escape(start)}.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    return block


def read_json(path):
    return json.loads(Path(path).read_text())


def write_model_and_text():
    torch.manual_seed(0)
    shape = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=1, **shape))
    model.save_pretrained("model")
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([PAGE], vocab_size=256, show_progress=False)
    tokenizer.save("tokenizer.json")
    PreTrainedTokenizerFast(tokenizer_file="tokenizer.json").save_pretrained("model")
    Path("calibration.txt").write_text(PAGE)


def test_workflow_passes_and_fails_its_gates(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_model_and_text()
    steps = yaml.safe_load(read_code_block("name: quality"))["jobs"]["gates"]["steps"]
    script = "\n".join(step.get("run", "") for step in steps).replace("\\\n", " ")
    lines = [line.partition(">>")[0] for line in script.splitlines() if line.startswith("mlscale")]
    probe, evaluate, check, show = (
        words[1:] + TINY_FLAGS.get(words[2], "").split() for words in map(shlex.split, lines)
    )

    assert run_command(probe) == 0
    # The tiny model's KL divergence may round to zero, but it is never negative.
    assert run_command([word.replace("kl<=0.05", "kl<0") for word in probe]) == 3
    capsys.readouterr()
    assert run_command(show) == 0
    assert "| **FAIL** | kl |" in capsys.readouterr().out

    evaluated = run_mlscale(*evaluate, "--json")
    assert evaluated.returncode == 0, evaluated.stderr
    Path("baselines").mkdir()
    Path("baselines/atari.json").write_text(evaluated.stdout)
    assert run_command(check) == 0
    better = json.loads(evaluated.stdout)
    better["metrics"]["hns_mean"]["value"] += 0.5
    Path("baselines/atari.json").write_text(json.dumps(better))
    assert run_command(check) == 3
    assert ET.parse("runs/atari.xml").getroot().get("failures") == "1"


def write_slurm_stand_ins(directory):
    programs = {
        "srun": 'exec "$@"',
        "scontrol": 'if [ "$1" = show ]; then echo 127.0.0.1; else echo "$@" > requeued; fi',
        "torchrun": f'exec {shlex.quote(sys.executable)} -m torch.distributed.run "$@"',
        "mlscale": f'exec {shlex.quote(sys.executable)} -m mlscale "$@"',
    }
    directory.mkdir()
    for name, body in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{body}\n")
        (directory / name).chmod(0o755)


@pytest.mark.nightly
def test_slurm_script_requeues_and_resumes_exactly(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_slurm_stand_ins(tmp_path / "bin")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
    script = read_code_block("#!/bin/bash").replace("--task cifar10 --epochs 200", TINY_TRAINING)
    script = script.replace(':29500"', f':{port}" --local-addr 127.0.0.1')
    Path("job.sh").write_text(script.replace("accuracy>=0.9", "accuracy>=0.5"))
    slurm = {"JOB_ID": "7", "JOB_NODELIST": "node", "NNODES": "1", "GPUS_ON_NODE": "2"}
    env = {**os.environ, **{f"SLURM_{name}": value for name, value in slurm.items()}}
    env["PATH"] = f"{tmp_path / 'bin'}{os.pathsep}{env['PATH']}"
    run = Path("runs/job-7")

    with subprocess.Popen(["bash", "job.sh"], env=env) as job:
        log = run / "metrics.jsonl"
        wait_until(lambda: log.exists() and log.read_text().count("\n") >= 2, job)
        job.send_signal(signal.SIGUSR1)
        assert job.wait(TIMEOUT_S) == 0
    assert Path("requeued").read_text() == "requeue 7\n"
    assert read_json(run / "result.json")["status"] == "interrupted"
    assert run_command(["runs", "check", str(run), "--require", "accuracy>=0"]) == 3
    first_record = log.read_text().splitlines()[0]

    assert subprocess.run(["bash", "job.sh"], env=env, timeout=TIMEOUT_S).returncode == 0
    assert log.read_text().splitlines()[0] == first_record  # Its timing shows that it was kept.

    # The uninterrupted run also shows a failed gate under torchrun.
    launch = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    train = f"-m mlscale decentral train {TINY_TRAINING} --out whole --json --require accuracy>1"
    whole = run_python(*launch.split(), *train.split())
    assert whole.returncode == 1
    assert whole.stderr.count("error: 1 of 1 gate failed") == 1
    assert json.loads(whole.stdout)["metrics"] == read_json(run / "result.json")["metrics"]
    assert Path("whole/model.safetensors").read_bytes() == (run / "model.safetensors").read_bytes()
    assert run_command(["runs", "check", "whole"]) == 3
