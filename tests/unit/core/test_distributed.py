"""Identification of missing ranks, rendezvous errors and backend selection."""

from __future__ import annotations

import json
import socket
import sys
from typing import TYPE_CHECKING

import pytest
import torch
import torch.distributed as dist
from platforms import make_store

from mlscale.core.distributed import LateRankError, LostRankError, MissingRankError
from mlscale.core.distributed import monitor as distributed
from mlscale.core.distributed.launch import get_backend, join_world
from mlscale.core.distributed.monitor import FAILURE_REPORT_KEY_PREFIX, RankMonitor
from mlscale.core.engine.attempts import create_job_attempts
from mlscale.core.engine.jobs import Job
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.supervised.distributed.local import (
    EpochCollector,
    EpochCounter,
    init_local_process_group,
)

if TYPE_CHECKING:
    from pathlib import Path

CONNECTION_CLOSED_ERROR = RuntimeError(
    "[gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:1"
)
TIMEOUT_ERROR = RuntimeError("[unbound_buffer.cc:78] Timed out waiting 6000ms for recv operation")
LOST, LATE = LostRankError, LateRankError
TIMEOUT_REPORT = {"begun": 7, "has_waited": True}


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> dist.Store:
    hash_store = make_store()
    monkeypatch.setattr(distributed, "_get_default_store", lambda: hash_store)
    monkeypatch.setattr(distributed, "_report_prefix", FAILURE_REPORT_KEY_PREFIX)
    monkeypatch.setattr(distributed, "TIMEOUT_REPORT_GRACE_S", 0.0)
    monkeypatch.setattr(distributed, "CLOSED_CONNECTION_GRACE_S", 0.0)
    return hash_store


@pytest.mark.parametrize(
    ("error", "peer", "reports", "expected"),
    [
        (CONNECTION_CLOSED_ERROR, 2, {}, (LOST, 2)),
        (
            CONNECTION_CLOSED_ERROR,
            1,
            {1: {"lost": 2}},
            (LOST, 2),
        ),  # rank 1 exited because it lost rank 2
        (CONNECTION_CLOSED_ERROR, None, {1: {"lost": 2}}, (LOST, 2)),
        (CONNECTION_CLOSED_ERROR, None, {}, (LOST, None)),
        (
            TIMEOUT_ERROR,
            1,
            {1: TIMEOUT_REPORT, 3: TIMEOUT_REPORT},
            (LATE, 2),
        ),  # all but rank 2 timed out
        (
            CONNECTION_CLOSED_ERROR,
            1,
            {1: TIMEOUT_REPORT, 3: TIMEOUT_REPORT},
            (LATE, 2),
        ),  # rank 1 timed out first
        (
            TIMEOUT_ERROR,
            1,
            {1: TIMEOUT_REPORT, 2: TIMEOUT_REPORT, 3: {**TIMEOUT_REPORT, "begun": 5}},
            (LATE, 3),
        ),
        (TIMEOUT_ERROR, 1, {1: TIMEOUT_REPORT, 2: TIMEOUT_REPORT, 3: TIMEOUT_REPORT}, (LATE, 1)),
        (
            CONNECTION_CLOSED_ERROR,
            1,
            {1: TIMEOUT_REPORT, 2: TIMEOUT_REPORT, 3: TIMEOUT_REPORT},
            (LATE, 0),
        ),  # this rank is the straggler
        (
            CONNECTION_CLOSED_ERROR,
            1,
            {1: TIMEOUT_REPORT, 2: {**TIMEOUT_REPORT, "begun": 8}, 3: TIMEOUT_REPORT},
            (LATE, 0),
        ),  # in a ring
    ],
)
def test_monitor_identifies_missing_rank(
    error: RuntimeError,
    peer: int | None,
    reports: dict[int, dict[str, int]],
    expected: tuple[type, int | None],
    store: dist.Store,
) -> None:
    for rank, report in reports.items():
        store.set(f"{FAILURE_REPORT_KEY_PREFIX}/{rank}", json.dumps(report))
    monitor = RankMonitor(0, 4)
    monitor.num_exchanges, monitor.timeout_hint = 7, "wait longer"
    missing = monitor.diagnose(error, peer)
    assert (type(missing), missing.rank) == expected  # type: ignore[attr-defined]
    assert missing.hint == ("wait longer" if expected[0] is LATE else None)
    assert store.check([f"{FAILURE_REPORT_KEY_PREFIX}/0"])  # this rank left a report for the others


def diagnose_on_rank(rank: int, error: RuntimeError, peer: int) -> MissingRankError:
    monitor = RankMonitor(rank, 4)
    return monitor.diagnose(error, peer)


def test_monitor_distinguishes_timeout_from_exit_without_store() -> None:
    assert str(diagnose_on_rank(0, CONNECTION_CLOSED_ERROR, 3)) == "rank 3 has exited"
    assert str(diagnose_on_rank(0, TIMEOUT_ERROR, 3)).startswith("rank 3 timed out")


def test_monitor_ignores_reports_of_an_earlier_attempt(
    store: dist.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dist, "all_reduce", lambda tensor, op: None)
    for lost in (3, 2):
        diagnose_on_rank(1, CONNECTION_CLOSED_ERROR, lost)  # rank 1 reports that it has lost a rank
        assert diagnose_on_rank(0, CONNECTION_CLOSED_ERROR, 1).rank == lost
        RankMonitor(0, 4).renew_report_keys(torch.device("cpu"))
        assert diagnose_on_rank(0, CONNECTION_CLOSED_ERROR, 1).rank == 1


def test_join_world_reports_port_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        settings = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "RANK": 0, "WORLD_SIZE": 1}
        for name, value in settings.items():
            monkeypatch.setenv(name, str(value))
        world = TorchrunWorld(rank=0, size=1, local_rank=0, local_size=1)
        with (
            pytest.raises(UserError, match=rf"^cannot connect to .*{port}.*") as caught,
            join_world(world, "study", {}, choose_device=lambda: "cpu", timeout_s=5),
        ):
            pass
    assert caught.value.hint == "give torchrun a free port with --master-port or --rdzv-endpoint"


def test_epoch_counter_is_shared_and_blocks_until_count_is_reached(tmp_path: Path) -> None:
    parent, worker = (EpochCounter(tmp_path / "counter") for _ in range(2))
    assert worker.count == 0
    waiting = worker.wait_for(7)
    next(waiting)
    parent.count = 7
    assert worker.count == 7
    assert list(waiting) == []
    if sys.platform == "linux":  # Windows cannot delete a file that is mapped
        with open("/proc/self/maps") as maps:  # noqa: PTH123
            assert str(parent.path) not in maps.read()


def test_get_backend_selects_nccl_for_cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.distributed.is_nccl_available", lambda: False)
    assert get_backend("cpu") == "gloo"
    with pytest.raises(UserError, match="no NCCL"):
        get_backend("cuda:1")
    monkeypatch.setattr("torch.distributed.is_nccl_available", lambda: True)
    assert get_backend("cuda:1") == "cpu:gloo,cuda:nccl"


class SilentCollector(EpochCollector):
    def show_progress(self, values) -> None:
        pass

    def log_epoch(self, epoch, reports) -> None:
        pass


@pytest.mark.parametrize("backend", ["gloo", "cpu:gloo,cuda:nccl"])
@pytest.mark.parametrize("symptom", ["SIGABRT", "SIGKILL", "silence"])
def test_collector_does_not_blame_a_rank_that_may_wait_in_nccl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, backend: str, symptom: str
) -> None:
    monkeypatch.setattr("mlscale.supervised.distributed.local.get_backend", lambda device: backend)
    monkeypatch.setattr("mlscale.supervised.distributed.local.use_loopback_interface", lambda: None)
    monkeypatch.setattr(dist, "init_process_group", lambda *args, **kwargs: options.update(kwargs))
    payload = {"rank": 1, "world_size": 3, "rendezvous": str(tmp_path / "rendezvous")}
    options = {}
    init_local_process_group(payload, "cuda:3", 60)
    assert options["device_id"] == torch.device("cuda:3")
    (attempts,) = create_job_attempts([Job("rank 1", payload)], {}, 1)
    attempts.start_attempt(())
    if symptom == "silence":
        event = attempts.fail_on_timeout(60)
    else:
        event = attempts.handle_worker_loss(f"was killed by {symptom}")
    with pytest.raises(WorkFailed) as caught:
        SilentCollector(tmp_path, 3, 0).collect([event])
    assert ("rank 1" in caught.value.message) == (backend == "gloo" or symptom == "SIGKILL")


def test_monitor_names_a_rank_over_nccl_only_if_all_others_have_reported(
    store: dist.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mlscale.core.distributed.monitor.uses_nccl", lambda: True)
    assert diagnose_on_rank(3, RuntimeError("NCCL error: unhandled system error"), 1).rank is None
    assert diagnose_on_rank(0, TIMEOUT_ERROR, 1).rank is None
    assert diagnose_on_rank(1, TIMEOUT_ERROR, 2).rank == 2
