"""Gossip over gloo between real processes: matrix products, buckets and a killed rank."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import pytest
from matrix import nightly

from mlscale.core.engine.jobs import Job, JobFailed, JobRecorded
from mlscale.core.engine.local import LocalEngine

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.slow

NUM_RANKS = 4

# Ranks run in other processes, which must be able to import their entry points by name.
WORKER_SOURCE = r"""
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from mlscale.decentral.compression.registry import CODECS
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.exchange.processes import DoublingMixer
from mlscale.decentral.graphs.registry import make_graph
from mlscale.core.distributed import MissingRankError
from mlscale.decentral.exchange.simulated import SimulatedMixer


def init_rank(payload):
    ProcessMixer.bucket_bytes = 64  # 16 values: several buckets per neighbor
    torch.manual_seed(0)
    dist.init_process_group(
        "gloo",
        init_method=f"file://{payload['rendezvous']}",
        rank=payload["rank"],
        world_size=payload["num_ranks"],
        timeout=timedelta(seconds=payload.get("timeout_s", 120)),
    )
    return payload["rank"], torch.randn(payload["num_ranks"], 50)


def mix(payload, finished):
    rank, x_NP = init_rank(payload)
    for name in ("exp", "ring", "onepeer", "complete"):  # complete uses doubling
        graph = make_graph(name, len(x_NP))
        mixer, simulated = DoublingMixer(rank, len(x_NP), graph.at), SimulatedMixer(graph.at)
        for step in range(4):
            actual, expected = mixer.start(x_NP[rank], step)(), simulated.start(x_NP, step)()
            yield {"case": f"{name} {step}", "error": float((actual - expected[rank]).abs().max())}
    for name, codec in CODECS.items():
        actual = mixer.start_encoded(x_NP[rank], 0, codec)[1]()
        expected = simulated.start_encoded(x_NP, 0, codec)[1]()
        yield {"case": name, "error": float((actual - expected[rank]).abs().max())}
    error = mixer.mean(x_NP[rank]) - x_NP.mean(dim=0)
    yield {"case": "mean", "error": float(error.abs().max())}


def lose(payload, finished):
    rank, x_NP = init_rank(payload)
    graph = make_graph(payload["graph"], len(x_NP))
    mixer = ProcessMixer(rank, len(x_NP), graph.at, tolerate_failures=payload["tolerate_failures"])
    x_P = x_NP[rank]
    directory = Path(payload["rendezvous"]).parent
    for step in range(100):
        if rank == 3 and step == 5:
            # A late rank stays alive until all the others have timed out.
            deadline_s = time.monotonic() + payload.get("max_sleep_s", 0)
            while len(list(directory.glob("timed-out-*"))) < 3 and time.monotonic() < deadline_s:
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            x_P = mixer.start(x_P, step)()
        except MissingRankError as error:
            (directory / f"timed-out-{rank}").touch()
            yield {"lost": error.rank, "message": str(error)}
            return
    yield {"lost": max(mixer.lost, default=None), "first": float(x_P[0]), "last": float(x_P[-1])}
"""


@pytest.fixture(autouse=True)
def worker_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "exchange_works.py").write_text(WORKER_SOURCE)
    monkeypatch.syspath_prepend(str(tmp_path))


def run_ranks(
    work: str, directory: Path, **options: Any
) -> tuple[dict[int, list[dict[str, Any]]], list[str]]:
    """Run all ranks, and return each rank's records and the failure messages."""
    shared = {"rendezvous": str(directory / "rendezvous"), "num_ranks": NUM_RANKS, **options}
    jobs = [Job(str(rank), {"rank": rank, **shared}) for rank in range(NUM_RANKS)]
    engine = LocalEngine(num_workers=NUM_RANKS, max_attempts=1, preload=("torch",))
    records: dict[int, list[dict[str, Any]]] = {rank: [] for rank in range(NUM_RANKS)}
    failures = []
    with contextlib.closing(engine.run(f"exchange_works:{work}", jobs, {})) as events:
        for event in events:
            if isinstance(event, JobRecorded):
                records[int(event.job.key)].append(dict(event.record))
            elif isinstance(event, JobFailed):
                failures.append(f"{event.job.key}: {event.error}")
    return records, failures


def test_gloo_exchanges_match_simulation(tmp_path: Path) -> None:
    records, failures = run_ranks("mix", tmp_path)
    assert failures == []
    for rank_records in records.values():
        assert len(rank_records) == 20
        assert {
            record["case"]: record["error"] for record in rank_records if record["error"] > 1e-6
        } == {}


@pytest.mark.parametrize("graph", [nightly("ring"), "exp"])
def test_gloo_gossip_reaches_consensus_after_rank_is_killed(graph: str, tmp_path: Path) -> None:
    records, failures = run_ranks("lose", tmp_path, graph=graph, tolerate_failures=True)
    assert [reason.partition(":")[0] for reason in failures] == ["3"]
    survivors = [records[rank][0] for rank in range(3)]
    assert [record["lost"] for record in survivors] == [3, 3, 3] or graph == "ring"
    for name in ("first", "last"):
        values = [record[name] for record in survivors]
        assert max(values) - min(values) < 1e-5


@pytest.mark.parametrize(
    ("delays", "message"),
    [
        ({}, "rank 3 has exited"),
        (
            {"timeout_s": 3, "max_sleep_s": 60},
            "rank 3 timed out: it did not respond within the process group timeout",
        ),
    ],
)
def test_failed_exchange_reports_same_missing_rank_on_all_ranks(
    delays: dict[str, int], message: str, tmp_path: Path
) -> None:
    records, failures = run_ranks("lose", tmp_path, graph="ring", tolerate_failures=False, **delays)
    assert [reason.partition(":")[0] for reason in failures] == ["3"]
    assert [records[rank] for rank in range(3)] == [[{"lost": 3, "message": message}]] * 3
