"""`mlscale interlock train` under torchrun, with one stage per process on one or two nodes."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from runner import TIMEOUT_S, child_pids, run_mlscale, start_python, wait_until
from safetensors.numpy import load_file

pytestmark = pytest.mark.nightly
TRAIN_ARGS = ("interlock", "train", "--preset", "tiny", "--max-train-samples", "128")


def start_torchrun(cwd: Path, *launch: str, training: tuple[str, ...]) -> subprocess.Popen[str]:
    return start_python("-m", "torch.distributed.run", *launch, "-m", "mlscale", *training, cwd=cwd)


def run_without_torchrun(cwd: Path, *arguments: str) -> None:
    completed = run_mlscale(*arguments, cwd=cwd)
    assert completed.returncode == 0, completed.stderr


def assert_same_weights(first_run: Path, second_run: Path) -> None:
    first, second = (load_file(path / "model.safetensors") for path in (first_run, second_run))
    assert first.keys() == second.keys()
    for name, values in first.items():
        assert values == pytest.approx(second[name], abs=1e-6), name


def test_two_node_pipeline_matches_single_process(tmp_path: Path) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
    launch = (
        "--nnodes",
        "2",
        "--nproc-per-node",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "test",
        "--rdzv-endpoint",
        f"127.0.0.1:{port}",
        "--local-addr",
        "127.0.0.1",
    )
    settings = ("--strategy", "3-wise", "--final-strategy", "end-to-end")
    nodes = [
        start_torchrun(tmp_path, *launch, training=(*TRAIN_ARGS, *settings, "--out", "two"))
        for _ in range(2)
    ]
    outputs = [node.communicate(timeout=TIMEOUT_S) for node in nodes]
    assert [node.returncode for node in nodes] == [0, 0], outputs
    assert sorted(bool(out) for out, _ in outputs) == [False, True]  # only rank 0 prints
    run_without_torchrun(tmp_path, *TRAIN_ARGS, *settings, "--engine", "one", "--out", "one")
    assert_same_weights(tmp_path / "two", tmp_path / "one")


@pytest.mark.parametrize("options", [(), ("--lora-rank", "2")])
def test_torchrun_pipeline_exports_pretrained_model(options, tmp_path: Path) -> None:
    from finetuning_architectures import save_checkpoint, write_conversations

    save_checkpoint("qwen2", tmp_path / "base")
    write_conversations(tmp_path / "chats.jsonl")
    settings = ("interlock", "train", "--model", "base", "--data", "chats.jsonl", *options)
    settings += ("--stages", "2", "--batch-size", "4", "--epochs", "2", "--lr", "0.01")
    launch = ("--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2")
    process = start_torchrun(tmp_path, *launch, training=(*settings, "--out", "ranks"))
    outputs = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, outputs
    run_without_torchrun(tmp_path, *settings, "--engine", "one", "--out", "one")
    (name,) = (file.name for file in (tmp_path / "one/model").glob("*.safetensors"))
    first, second = ((tmp_path / run / "model" / name).read_bytes() for run in ("ranks", "one"))
    assert first == second
    results = [json.loads((tmp_path / run / "result.json").read_text()) for run in ("ranks", "one")]
    assert results[0]["metrics"] == results[1]["metrics"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_torchrun_pipeline_resumes_locally_after_stage_is_killed(tmp_path: Path) -> None:
    directory, settings = tmp_path / "killed", (*TRAIN_ARGS, "--epochs", "12")
    launch = start_torchrun(
        tmp_path,
        "--standalone",
        "--nproc-per-node",
        "3",
        training=(*settings, "--out", str(directory)),
    )
    log = directory / "metrics.jsonl"
    wait_until(lambda: log.is_file() and log.read_text("utf-8"), launch)
    os.kill(child_pids(launch.pid)[2], signal.SIGKILL)  # torchrun starts the ranks in order
    _, stderr = launch.communicate(timeout=TIMEOUT_S)
    assert launch.returncode != 0
    # torchrun reports the killed rank itself, and may stop rank 0 before rank 0 detects it.
    errors = [line for line in stderr.splitlines() if line.startswith("error: ")]
    assert len(errors) <= 1
    assert json.loads((directory / "result.json").read_text())["status"] != "complete"
    run_without_torchrun(tmp_path, "runs", "resume", str(directory))
    run_without_torchrun(
        tmp_path, *settings, "--stages", "3", "--engine", "one", "--out", "reference"
    )
    assert_same_weights(directory, tmp_path / "reference")
