"""The local engine's assignment of GPUs, and the `DataLoader` workers of its jobs."""

import contextlib
import sys
import time
from pathlib import Path

import pytest

from mlscale.core.engine.jobs import JobRecorded

pytestmark = pytest.mark.slow


def test_local_engine_starts_each_job_on_idle_gpu(run, monkeypatch, tmp_path):
    # These names need no GPU in the worker, and stand for two GPUs in the driver.
    monkeypatch.setattr("mlscale.core.engine.local.list_job_devices", lambda _: ("cpu", "auto"))
    slow, fast = {"until": str(tmp_path / "go")}, {"until": str(tmp_path)}
    devices = {}
    for event in run("hold_device", slow, fast, fast, device="cuda"):
        if isinstance(event, JobRecorded):
            devices[event.job.key] = event.record["device"]
        if len(devices) == 3:
            (tmp_path / "go").touch()
    assert devices == {"job0": "cpu", "job1": "auto", "job2": "auto"}


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_blocked_loader_worker_exits_when_job_is_killed(run):
    events = run("block_in_loader", {"end": "never"})
    stat = Path(f"/proc/{next(events).record['child']}/stat")
    events.close()
    deadline_s = time.monotonic() + 60
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        while stat.read_text().rpartition(")")[2].split()[0] not in "ZX":
            assert time.monotonic() < deadline_s, "the worker outlived its job"
            time.sleep(0.02)
