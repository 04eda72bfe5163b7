"""The parent side of multi-process training: epoch collection, failures and resume points."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import torch

from mlscale.core.distributed import LostRankError
from mlscale.core.engine.jobs import Job, JobFailed, JobFinished, JobProgressed, JobRecorded
from mlscale.core.errors import DivergenceError, MlscaleError, UserError, WorkFailed
from mlscale.core.runs.checkpoints import list_checkpoint_steps, save_checkpoint
from mlscale.core.runs.run import Run
from mlscale.decentral.training.checkpoints import rewind_to_resume_point
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.engines.processes import ReplicaCollector
from mlscale.decentral.training.setup import build_training_setup

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mlscale.core.engine.jobs import JobEvent
    from mlscale.decentral.training.epochs import ReplicaEpochReport
    from mlscale.decentral.training.mean_model import ReplicaStates

KILLED_ERROR = WorkFailed("its worker died: it was killed by SIGKILL")


class FakeEvaluator:
    """Records the logged epochs instead of evaluating them."""

    def __init__(self) -> None:
        self.epochs: list[tuple[int, list[int], list[float]]] = []
        self.initial_loss = SimpleNamespace(read=lambda directory: None)

    def log_epoch(
        self,
        epoch: int,
        reports: Sequence[ReplicaEpochReport],
        states: ReplicaStates,
        norms_NK: Any,
    ) -> None:
        x_NP = states.read_parameters(slice(0, 2))
        self.epochs.append((epoch, [report.rank for report in reports], x_NP[:, 0].tolist()))


class CollectorHarness:
    """A `ReplicaCollector` for three replicas, with a fake evaluator."""

    def __init__(self, directory: Path, on_failure: str = "stop", start_epoch: int = 0) -> None:
        config = TrainConfig(gpus=3, max_train_samples=60, batch_size=4, on_failure=on_failure)  # type: ignore[arg-type]
        self.root = directory / "checkpoints"
        self.run, self.evaluator = Run("decentral.train", config, directory), FakeEvaluator()
        self.collector = ReplicaCollector(
            build_training_setup(config),
            self.run,
            self.evaluator,  # type: ignore[arg-type]
            self.root,
            directory,
            start_epoch,
        )

    def collect(self, *events: JobEvent) -> None:
        self.collector.collect(iter(events))

    def collect_until_failure(self, *events: JobEvent) -> WorkFailed:
        with pytest.raises(WorkFailed) as raised:
            self.collect(*events)
        return raised.value

    def report(self, rank: int, epoch: int) -> JobRecorded:
        tensors = {"x": torch.full((2,), 10.0 * epoch + rank), "norms": torch.ones(1)}
        save_checkpoint(self.root / f"rank-{rank}", epoch + 1, tensors, {})
        numbers: dict[str, Any] = {
            "rank": rank,
            "loss": 1.0,
            "score": 0.5,
            "sent_bytes": 8.0,
            "waited_s": 0.0,
            "seconds": 1.0,
        }
        return JobRecorded(make_job(rank), {"epoch": epoch, **numbers})


def make_job(rank: int) -> Job:
    return Job(f"rank {rank}", {"rank": rank})


def make_failure(rank: int, error: MlscaleError = KILLED_ERROR) -> JobFailed:
    return JobFailed(make_job(rank), error, f"traceback of {rank}")


def make_heartbeats(*ranks: int) -> list[JobEvent]:
    return [JobProgressed(make_job(rank), {"step": 0}) for rank in ranks]


def test_replica_collector_logs_epoch_after_all_ranks_report(tmp_path: Path) -> None:
    group = CollectorHarness(tmp_path)
    group.collect(*make_heartbeats(0, 1, 2), *(group.report(rank, 0) for rank in (2, 0)))
    assert group.evaluator.epochs == []
    group.collect(group.report(1, 0))
    assert group.evaluator.epochs == [(0, [0, 1, 2], [0, 1, 2])]
    assert group.collector.logged_epochs.count == 1
    group.collect(*(group.report(rank, 1) for rank in (0, 1, 2)), JobFinished(make_job(0)))
    assert group.evaluator.epochs[1] == (1, [0, 1, 2], [10, 11, 12])


def test_replica_collector_reports_root_cause_instead_of_secondary_errors(tmp_path: Path) -> None:
    group = CollectorHarness(tmp_path, start_epoch=2)
    group.run.records = make_run_with_checkpoints(tmp_path, 2, [2], [2], [2]).records
    error = group.collect_until_failure(
        *make_heartbeats(0, 1, 2),
        make_failure(1, LostRankError(2)),
        make_failure(0, LostRankError(None)),
        make_failure(2),
    )
    assert error.message == f"rank 2: {KILLED_ERROR.message}; the checkpoint of epoch 2 is kept"
    assert error.hint == f"resume with: mlscale runs resume {tmp_path}"
    assert error.worker_traceback == "traceback of 2"


def test_replica_collector_skips_incomplete_epoch_after_rank_failure(tmp_path: Path) -> None:
    group = CollectorHarness(tmp_path)
    group.collect_until_failure(
        group.report(0, 0), group.report(1, 0), make_failure(1, LostRankError(2))
    )
    assert group.evaluator.epochs == []


def test_replica_collector_reports_missing_rank_without_root_cause(tmp_path: Path) -> None:
    error = CollectorHarness(tmp_path).collect_until_failure(
        make_failure(1, LostRankError(2)), JobFinished(make_job(0))
    )
    assert (error.message, error.hint) == ("rank 2 has exited; no epoch was finished", None)


def test_replica_collector_propagates_divergence_error_and_hint(tmp_path: Path) -> None:
    for on_failure in ("stop", "continue"):
        group = CollectorHarness(tmp_path, on_failure)
        error = group.collect_until_failure(
            *make_heartbeats(0, 1, 2),
            make_failure(0, DivergenceError("training diverged", "lower")),
        )
        assert error.message == "rank 0: training diverged; no epoch was finished"
        assert error.hint == "lower"


def test_replica_collector_tolerates_lost_rank_with_on_failure_continue(tmp_path: Path) -> None:
    group = CollectorHarness(tmp_path, "continue")
    group.collect(
        *make_heartbeats(0, 1, 2), group.report(0, 0), group.report(1, 0), make_failure(2)
    )
    (note,) = group.run.notes
    assert note.startswith(f"rank 2 failed in epoch 1: {KILLED_ERROR.message}")
    assert note.endswith("2 replicas continue")
    assert group.evaluator.epochs == [(0, [0, 1], [0, 1])]
    group.collect(group.report(1, 1), make_failure(0))
    assert group.evaluator.epochs[1:] == [(1, [1], [11])]
    assert "rank 1: " in group.collect_until_failure(make_failure(1)).message


def test_replica_collector_stops_if_rank_fails_before_rendezvous(tmp_path: Path) -> None:
    group = CollectorHarness(tmp_path, "continue")
    with pytest.raises(UserError) as raised:
        group.collect(*make_heartbeats(0, 1), make_failure(2, UserError("no such module")))
    assert raised.value.message == "rank 2: no such module; no epoch was finished"


def make_run_with_checkpoints(directory: Path, records: int, *saved_epochs: Sequence[int]) -> Run:
    run = Run("decentral.train", TrainConfig(gpus=len(saved_epochs)), directory)
    run.records = [{"epoch": epoch + 1} for epoch in range(records)]
    for rank, epochs in enumerate(saved_epochs):
        for epoch in epochs:
            checkpoint = directory / "checkpoints" / f"rank-{rank}" / str(epoch)
            checkpoint.mkdir(parents=True)
            (checkpoint / "state.json").touch()
    return run


@pytest.mark.parametrize(
    ("records", "saved_epochs", "expected", "notes"),
    [
        (0, [[1], [1]], (0, [0, 1]), []),  # killed before the epoch was logged
        (3, [[2, 3], [2, 3]], (3, [0, 1]), ["resuming from the checkpoint of epoch 3"]),
        (2, [[2, 3], [1, 2]], (2, [0, 1]), ["resuming from the checkpoint of epoch 2"]),
        (2, [[2, 3], [2, 3]], (2, [0, 1]), ["resuming from the checkpoint of epoch 2"]),
        (
            9,
            [[1, 2], [8, 9], [8, 9]],
            (9, [1, 1, 2]),
            [
                "resuming from the checkpoint of epoch 9",
                "rank 0 was lost and resumes as a copy of rank 1",
            ],
        ),
        (4, [[], []], (0, [0, 1]), ["restarting from scratch: there is no checkpoint"]),
    ],
)
def test_find_resume_point_returns_epoch_and_checkpoint_source_ranks(
    records: int,
    saved_epochs: list[list[int]],
    expected: tuple[int, list[int]],
    notes: list[str],
    tmp_path: Path,
) -> None:
    run = make_run_with_checkpoints(tmp_path, records, *saved_epochs)
    point = rewind_to_resume_point(run, len(saved_epochs), 10)
    assert (point.epoch, list(point.source_ranks)) == expected
    assert run.notes == notes


@pytest.mark.parametrize(
    ("records", "saved_steps", "expected"),
    [
        (1, [[13, 16], [16, 19]], 16),
        (1, [[13], [16]], None),  # no common step
        (1, [[7], [7]], None),  # older than the epoch
        (0, [[7, 13], [7, 13]], 7),  # killed while the first epoch was evaluated
    ],
)
def test_resume_point_is_last_common_step_after_logged_epochs(
    records: int, saved_steps: list[list[int]], expected: int | None, tmp_path: Path
) -> None:
    run = make_run_with_checkpoints(tmp_path, records, [1], [1])
    directories = [tmp_path / "checkpoints" / f"rank-{rank}-steps" for rank in range(2)]
    for directory, steps in zip(directories, saved_steps, strict=True):
        for step in steps:
            save_checkpoint(directory, step, {}, {})
    assert rewind_to_resume_point(run, 2, 10) == (records, expected, (0, 1))
    assert list(map(list_checkpoint_steps, directories)) == [[expected] if expected else []] * 2
