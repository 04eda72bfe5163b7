"""`decentral train` on custom tasks in real processes: equivalence, interrupts and torchrun."""

from __future__ import annotations

import functools
import signal
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import torch
from custom_tasks import task_reference
from decentral_cases import (
    case_reference,
    remove_times,
    token_cross_entropy,
    train,
    train_plain_loop,
)
from runner import TIMEOUT_S, run_python, start_mlscale, wait_until
from safetensors.torch import load_file

from mlscale.core.runs.checkpoints import list_checkpoint_steps
from mlscale.core.runs.metrics_log import read_records
from mlscale.decentral.training.config import TrainConfig

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow


def test_all_reduce_in_processes_matches_plain_loop(tmp_path: Path) -> None:
    config = TrainConfig(
        task=case_reference("irregular_large"),
        algorithm="allreduce",
        gpus=2,
        batch_size=4,
        epochs=1,
        weight_decay=0.1,
        max_grad_norm=0.3,
    )
    sgd = functools.partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1)
    records, weights = train(config, tmp_path)
    torch.testing.assert_close(weights, dict(train_plain_loop(config, sgd, token_cross_entropy)))
    assert records[0]["disagreement"] == 0


def test_processes_with_loader_workers_match_simulation(tmp_path: Path) -> None:
    config = TrainConfig(
        task=task_reference("classification"), gpus=3, batch_size=4, epochs=2, judged=2
    )
    records, weights = train(replace(config, loader_workers=1), tmp_path / "processes")
    simulated = train(replace(config, engine="simulate"), tmp_path / "simulate")
    torch.testing.assert_close(weights, simulated[1])
    for key in ("train_loss", "test_loss", "local_accuracy"):
        assert records[-1][key] == pytest.approx(simulated[0][-1][key], rel=1e-4)


def test_kill_and_ctrl_c_within_an_epoch_resume_exactly(tmp_path: Path, run_cli) -> None:
    (tmp_path / "often.json").write_text('{"checkpoint_every_s": 0.05}')
    options = ["decentral", "train", "--task", case_reference("long_epoch"), "--gpus", "2"]
    options += ["--epochs", "1", "--batch-size", "2", "--algorithm", "awc"]
    assert run_cli(*options, "--out", "reference").returncode == 0
    step_dirs = [tmp_path / "run" / "checkpoints" / f"rank-{rank}-steps" for rank in range(2)]

    def get_saved_step() -> int:
        first, second = (set(list_checkpoint_steps(directory)) for directory in step_dirs)
        return max(first & second, default=0)

    for number in (signal.SIGKILL, signal.SIGINT):
        process = start_mlscale(*options, "--config", "often.json", "--out", "run", cwd=tmp_path)
        start = get_saved_step()
        wait_until(lambda start=start: get_saved_step() > start + 3, process)
        process.send_signal(number)
        _, stderr = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 130
    assert "interrupted: saving a checkpoint" in stderr
    assert "mlscale runs resume run --trust" in stderr
    step = get_saved_step()
    resumed = run_cli("runs", "resume", "run", "--trust")
    assert f"resuming from the checkpoint of step {step} in epoch 1" in resumed.stderr
    runs = [tmp_path / "run", tmp_path / "reference"]
    records = [remove_times(read_records(run / "metrics.jsonl")) for run in runs]
    assert records[0] == records[1]
    torch.testing.assert_close(
        *(load_file(run / "model.safetensors") for run in runs), rtol=0, atol=0
    )
    assert not any(directory.exists() for directory in step_dirs)


@pytest.mark.nightly
def test_torchrun_failure_keeps_a_checkpoint_within_the_epoch(tmp_path: Path) -> None:
    config = TrainConfig(task=case_reference("crashing"), gpus=2, batch_size=4, epochs=2, lr=0.01)
    (tmp_path / "often.json").write_text('{"checkpoint_every_s": 0, "batch_size": 4, "epochs": 2}')
    launch = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    launch += ["--nproc-per-node", "2", "-m", "mlscale", "decentral", "train", "--lr", "0.01"]
    launch += ["--task", config.task, "--config", "often.json", "--out", "run"]
    failed = run_python(*launch, cwd=tmp_path)
    assert "the checkpoint of step 11 in epoch 2 is kept" in failed.stderr, failed.stderr
    records, weights = train(replace(config, engine="processes"), tmp_path / "run")
    simulated = train(replace(config, engine="simulate"), tmp_path / "simulate")
    torch.testing.assert_close(weights, simulated[1])
    for key in ("train_loss", "test_loss", "local_test_loss", "mae"):
        expected = [record[key] for record in simulated[0]]
        assert [record[key] for record in records] == pytest.approx(expected, rel=1e-4)
