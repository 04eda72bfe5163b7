"""Without a fork server, workers import modules before their jobs are known."""

import multiprocessing
import os
import time

import pytest
from runner import POLL_INTERVAL_S, TIMEOUT_S, run_python

from mlscale.core.engine import process, standby
from mlscale.core.engine.jobs import Job, JobRecorded
from mlscale.core.engine.local import LocalEngine

WORK = """
import os, pathlib

pathlib.Path(__file__).with_name(f"imported-{os.getpid()}").touch()


def work(payload, finished):
    yield {"pid": os.getpid(), "cwd": os.getcwd(), "late": os.environ.get("LATE")}
"""
ABANDON = """
import multiprocessing
from mlscale.core.engine import process, standby

process.MULTIPROCESSING_CONTEXT = multiprocessing.get_context("spawn")
standby.prepare_workers(["json"], 1, 1)
assert len(multiprocessing.active_children()) == 1
raise SystemExit(2)
"""


@pytest.fixture
def list_importers(tmp_path, monkeypatch):
    """Spawn workers, and return a function that gives the IDs of those that imported the work."""
    monkeypatch.setattr(process, "MULTIPROCESSING_CONTEXT", multiprocessing.get_context("spawn"))
    monkeypatch.setattr(standby, "get_available_memory", lambda: 4 * standby.WORKER_BYTES)
    (tmp_path / "early_work.py").write_text(WORK)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda: {int(path.name.partition("-")[2]) for path in tmp_path.glob("imported-*")}
    standby.discard_standby_workers()


def run_jobs(count):
    jobs = [Job(f"job{index}", {}) for index in range(count)]
    events = LocalEngine(num_workers=count, max_attempts=1).run("early_work:work", jobs, {})
    return [event.record for event in events if isinstance(event, JobRecorded)]


def test_jobs_run_on_the_standby_workers_that_fit_in_memory(list_importers, tmp_path, monkeypatch):
    standby.prepare_workers(["missing_module", "early_work"], 1, 1000)
    deadline_s = time.monotonic() + TIMEOUT_S
    while len(list_importers()) < 2:
        assert time.monotonic() < deadline_s
        time.sleep(POLL_INTERVAL_S)
    early = list_importers()
    monkeypatch.setenv("LATE", "yes")
    monkeypatch.chdir(tmp_path)
    records = run_jobs(3)
    assert early < {record["pid"] for record in records}
    assert [(record["cwd"], record["late"]) for record in records] == [(os.getcwd(), "yes")] * 3  # noqa: PTH109
    assert not standby.discard_standby_workers()


def test_job_gets_a_new_process_if_its_standby_worker_has_died(list_importers):
    before = set(multiprocessing.active_children())
    standby.prepare_workers(["early_work"], 1, 1)
    (worker,) = set(multiprocessing.active_children()) - before
    worker.kill()
    worker.join()
    pid = worker.pid
    (record,) = run_jobs(1)
    assert record["pid"] != pid


def test_driver_exits_without_waiting_for_standby_workers():
    completed = run_python("-c", ABANDON, fresh=True)
    assert (completed.returncode, completed.stderr) == (2, "")
