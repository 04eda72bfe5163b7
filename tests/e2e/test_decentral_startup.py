"""`decentral train` does not import torch and its compiler one after the other in two processes."""

import multiprocessing

import pytest
import torch
from decentral_cases import train
from runner import run_python

from mlscale.core.engine import process, standby
from mlscale.core.errors import UserError
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.startup import prepare_replica_processes

pytestmark = pytest.mark.slow

IMPORTS = """
import sys
import mlscale.decentral.training.startup

assert "torch" not in sys.modules
import mlscale.decentral.training.run

assert "torch._dynamo" not in sys.modules
"""


@pytest.fixture
def spawns(monkeypatch):
    """Start processes as Windows and macOS do."""
    monkeypatch.setattr(process, "MULTIPROCESSING_CONTEXT", multiprocessing.get_context("spawn"))
    monkeypatch.setattr(standby, "get_available_memory", lambda: 10 * standby.WORKER_BYTES)


def test_parent_starts_replicas_before_torch_and_does_not_import_the_compiler():
    completed = run_python("-c", IMPORTS, fresh=True)
    assert completed.returncode == 0, completed.stderr


@pytest.mark.nightly
def test_replicas_train_in_the_processes_that_were_spawned_early(spawns, monkeypatch, tmp_path):
    options = {"gpus": 2, "epochs": 1, "batch_size": 64}
    prepare_replica_processes(TrainConfig(**options))
    monkeypatch.setattr(process, "start_worker_process", None)
    _, weights = train(TrainConfig(**options), tmp_path / "processes")
    _, expected = train(TrainConfig(**options, engine="simulate"), tmp_path / "simulate")
    torch.testing.assert_close(weights, expected)


def test_error_before_the_first_step_ends_the_early_processes(spawns, tmp_path):
    config = TrainConfig(gpus=2, graph="rign")
    before = set(multiprocessing.active_children())
    prepare_replica_processes(config)
    assert len(set(multiprocessing.active_children()) - before) == 2
    with pytest.raises(UserError, match="rign"):
        train(config, tmp_path)
    assert set(multiprocessing.active_children()) <= before
