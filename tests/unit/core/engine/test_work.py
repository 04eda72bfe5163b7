"""Worker-side job execution: thread limits and the sequence of messages."""

import importlib.util
import os
import sys

from mlscale.core.engine.attempts import JobAttempts
from mlscale.core.engine.jobs import Job, JobFinished, JobRecorded
from mlscale.core.engine.work import JobDoneMessage, limit_threads, run_job


def test_limit_threads_applies_to_already_imported_torch(monkeypatch):
    calls = []

    class FakeTorch:
        set_num_threads = staticmethod(calls.append)

    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
        monkeypatch.setenv(name, "7")
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setitem(sys.modules, "torch", FakeTorch)
    limit_threads(2)
    assert calls == [2]
    assert os.environ["OMP_NUM_THREADS"] == os.environ["MKL_NUM_THREADS"] == "2"


def test_job_attempts_ignores_messages_after_done(works_dir, monkeypatch):
    monkeypatch.syspath_prepend(works_dir)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr("mlscale.core.engine.work.limit_threads", lambda num_threads: None)
    assert importlib.util.find_spec("mlscale_test_works") is not None
    messages = list(run_job("mlscale_test_works:count", {"num": 2}, [{"i": 0}], 1))
    assert messages == [None, {"i": 1}, JobDoneMessage()]
    attempts = JobAttempts(Job("a", {}), [], 3)
    assert [
        type(attempts.handle_message(message))
        for message in [*messages, {"late": 1}, JobDoneMessage()]
    ] == [
        type(None),
        JobRecorded,
        JobFinished,
        type(None),
        type(None),
    ]
    assert attempts.records == [{"i": 1}]
