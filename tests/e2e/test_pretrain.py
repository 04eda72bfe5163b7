"""`mlscale pretrain run` as a user types it: alone, killed, interrupted, and under torchrun."""

import _pydecimal
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from runner import TIMEOUT_S, run_python, start_python, wait_until
from safetensors.torch import load_file

from mlscale.core.checkpoints import checkpoint_steps
from mlscale.core.data.texts import docstrings
from mlscale.core.metrics_log import read_records

pytestmark = pytest.mark.slow

TIMES = ("tokens_per_s", "flops_utilisation")
RUN = [
    "-m",
    "mlscale",
    "pretrain",
    "run",
    "--preset",
    "tiny",
    "--threads",
    "1",
    "--number-format",
    "float32",
]


def records(folder: Path) -> list[dict[str, Any]]:
    found = read_records(folder / "metrics.jsonl")
    return [{k: v for k, v in one.items() if k not in TIMES} for one in found]


def last_checkpoint(folder: Path) -> int:
    return max(checkpoint_steps(folder / "checkpoints"), default=0)


def weights(folder: Path) -> dict[str, torch.Tensor]:
    return load_file(folder / "model" / "model.safetensors")


def test_a_killed_and_an_interrupted_run_go_on_to_the_same_end(tmp_path: Path) -> None:
    command = [*RUN, "--checkpoint-every-s", "0"]
    whole = run_python(*command, "--out", str(tmp_path / "whole"), "--json", fresh=True)
    assert whole.returncode == 0, whole.stderr
    document = json.loads(whole.stdout)
    assert document["status"] == "complete"
    assert document["metrics"]["validation_nll_per_char"]["value"] < 4
    folder = tmp_path / "stopped"
    for after, number, code in ((2, signal.SIGKILL, -9), (5, signal.SIGINT, 130)):
        process = start_python(*command, "--out", folder)
        wait_until(lambda step=after: last_checkpoint(folder) >= step, process)
        process.send_signal(number)
        _, said = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == code, said
    assert f"hint: resume with: mlscale runs resume {folder}" in said
    resumed = run_python("-m", "mlscale", "runs", "resume", str(folder))
    assert resumed.returncode == 0, resumed.stderr
    assert "note: resumes from the checkpoint of step" in resumed.stderr
    assert records(folder) == records(tmp_path / "whole")
    one, other = weights(folder), weights(tmp_path / "whole")
    assert all(torch.equal(one[name], other[name]) for name in other)


SHARED = [*RUN, "--boundary", "binary", "--epochs", "2", "--corpus"]


def write_corpus(path: Path) -> str:
    path.write_text("\n".join(docstrings(Path(_pydecimal.__file__).read_text())))
    return str(path)


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the run of one process."""
    folder = tmp_path_factory.mktemp("alone")
    one = run_python(*SHARED, write_corpus(folder / "text.txt"), "--out", str(folder / "one"))
    assert one.returncode == 0, one.stderr
    return folder / "one"


@pytest.mark.parametrize("division", ["--no-sharded", "--sharded"])
def test_two_processes_train_as_one_does_even_if_stopped(
    division: str, alone: Path, tmp_path: Path
) -> None:
    corpus = tmp_path / "text.txt"
    command = [*SHARED, write_corpus(corpus)]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    launched = [*torchrun, *command, division, "--out", str(tmp_path / "two"), "--json"]
    process = start_python(*launched, start_new_session=True)
    wait_until(lambda: records(tmp_path / "two"), process)
    os.killpg(process.pid, signal.SIGINT)
    _, said = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode, said
    assert checkpoint_steps(tmp_path / "two" / "checkpoints"), said
    corpus.unlink()  # all processes go on from what the run keeps
    two = run_python(*launched)
    assert two.returncode == 0, two.stderr
    assert "resumes from the checkpoint of step" in two.stderr
    assert json.loads(two.stdout)["protocol"]["processes"] == 2
    for own, shared in zip(records(alone), records(tmp_path / "two"), strict=True):
        assert own == pytest.approx(shared, rel=1e-3)
    expected = weights(alone)
    for name, values in weights(tmp_path / "two").items():
        torch.testing.assert_close(values, expected[name], atol=2e-4, rtol=1e-3)
