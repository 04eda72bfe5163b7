"""Who is missing when an exchange fails, and what processes agree on when they meet."""

from __future__ import annotations

import json
import socket

import pytest
import torch
import torch.distributed as dist

from mlscale.core.distributed import (
    LateRankError,
    LostRankError,
    RankMonitor,
    get_backend,
    join_world,
)
from mlscale.core.distributed import monitor as distributed
from mlscale.core.distributed.monitor import REPORT_KEY_PREFIX
from mlscale.core.errors import UserError
from mlscale.core.torchrun import World

CLOSED = RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:1")
TIMED_OUT = RuntimeError("[unbound_buffer.cc:78] Timed out waiting 6000ms for recv operation")
GONE, LATE = LostRankError, LateRankError
WAITED = {"begun": 7, "has_waited": True}


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> dist.HashStore:
    made = dist.HashStore()
    monkeypatch.setattr(distributed, "_get_default_store", lambda: made)
    monkeypatch.setattr(distributed, "_report_prefix", REPORT_KEY_PREFIX)
    monkeypatch.setattr(distributed, "REPORT_GRACE_S", 0.0)
    monkeypatch.setattr(distributed, "CLOSED_CONNECTION_GRACE_S", 0.0)
    return made


@pytest.mark.parametrize(
    ("error", "peer", "words", "expected"),
    [
        (CLOSED, 2, {}, (GONE, 2)),
        (CLOSED, 1, {1: {"lost": 2}}, (GONE, 2)),  # rank 1 ended since it had lost rank 2
        (CLOSED, None, {1: {"lost": 2}}, (GONE, 2)),
        (CLOSED, None, {}, (GONE, None)),
        (TIMED_OUT, 1, {1: WAITED, 3: WAITED}, (LATE, 2)),  # all but rank 2 gave up
        (CLOSED, 1, {1: WAITED, 3: WAITED}, (LATE, 2)),  # rank 1 gave up first
        (TIMED_OUT, 1, {1: WAITED, 2: WAITED, 3: {**WAITED, "begun": 5}}, (LATE, 3)),
        (TIMED_OUT, 1, {1: WAITED, 2: WAITED, 3: WAITED}, (LATE, 1)),
        (CLOSED, 1, {1: WAITED, 2: WAITED, 3: WAITED}, (LATE, 0)),  # itself
        (CLOSED, 1, {1: WAITED, 2: {**WAITED, "begun": 8}, 3: WAITED}, (LATE, 0)),  # in a ring
    ],
)
def test_who_is_missing(
    error: RuntimeError,
    peer: int | None,
    words: dict[int, dict[str, int]],
    expected: tuple[type, int | None],
    store: dist.HashStore,
) -> None:
    for rank, word in words.items():
        store.set(f"{REPORT_KEY_PREFIX}/{rank}", json.dumps(word))
    monitor = RankMonitor(0, 4)
    monitor.begun, monitor.timeout_hint = 7, "wait longer"
    found = monitor.missing(error, peer)
    assert (type(found), found.rank) == expected  # type: ignore[attr-defined]
    assert found.hint == ("wait longer" if expected[0] is LATE else None)
    assert store.check([f"{REPORT_KEY_PREFIX}/0"])  # for who misses this one next


def test_without_a_store_a_timeout_is_still_no_loss() -> None:
    said = [str(RankMonitor(0, 4).missing(error, 3)) for error in (CLOSED, TIMED_OUT)]
    late = "rank 3 is late: the others waited for it until the time limit"
    assert said == ["rank 3 is gone", late]


def test_monitor_ignores_reports_of_an_earlier_attempt(
    store: dist.HashStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dist, "all_reduce", lambda tensor, op: None)
    for lost in (3, 2):
        RankMonitor(1, 4).missing(CLOSED, lost)  # rank 1 reports that it has lost a rank
        assert RankMonitor(0, 4).missing(CLOSED, 1).rank == lost
        RankMonitor(0, 4).renew_report_keys(torch.device("cpu"))
        assert RankMonitor(0, 4).missing(CLOSED, 1).rank == 1


def test_a_port_in_use_is_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        settings = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "RANK": 0, "WORLD_SIZE": 1}
        for name, value in settings.items():
            monkeypatch.setenv(name, str(value))
        alone = World(rank=0, size=1, local_rank=0, local_size=1)
        with (
            pytest.raises(UserError, match=rf"^cannot connect to .*{port}.*") as caught,
            join_world(alone, "study", {}, choose_device=lambda: "cpu", timeout_s=5),
        ):
            pass
    assert caught.value.hint == "give torchrun a free port with --master-port or --rdzv-endpoint"


def test_a_backend_for_each_device() -> None:
    assert get_backend("cpu") == "gloo"
    assert get_backend("cuda:1") == "cpu:gloo,cuda:nccl"
