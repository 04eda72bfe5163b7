"""Tests for the errors with which pipeline training ends."""

import pytest

import mlscale
from mlscale.core.distributed import LostRankError
from mlscale.core.engine.jobs import Job, JobFailed
from mlscale.core.errors import DivergenceError, WorkFailed
from mlscale.interlock.training import run as training
from mlscale.interlock.training.processes import StageCollector

MODEL_ERROR = "expected a tensor of rank 3, got rank 2"


@pytest.mark.parametrize(
    ("cause", "message"),
    [
        (WorkFailed(MODEL_ERROR), f"stage 1: {MODEL_ERROR}"),
        (DivergenceError("the loss is nan"), "stage 1: the loss is nan"),
        (LostRankError(2), "stage 3 has exited"),
    ],
)
def test_stage_collector_names_stage_and_keeps_quoted_error(tmp_path, cause, message):
    collector = StageCollector(None, tmp_path, num_stages=3, start_epoch=0)
    job = Job(collector.describe_rank(0), {"rank": 0})
    with pytest.raises(WorkFailed) as raised:
        collector.collect([JobFailed(job, cause)])
    assert raised.value.message == message
    assert isinstance(raised.value, DivergenceError) == isinstance(cause, DivergenceError)


def test_interlock_train_does_not_rewrite_error_of_model(monkeypatch, tmp_path):
    def fail(*args, **kwargs):
        raise WorkFailed(MODEL_ERROR)

    monkeypatch.setattr(training, "train_in_single_process", fail)
    with pytest.raises(WorkFailed, match=MODEL_ERROR):
        mlscale.run("interlock.train", preset="tiny", engine="one", out=tmp_path / "run")
