"""What a worker does with a job: its threads, and what it says."""

import importlib.util
import os
import sys

from mlscale.core.engine.jobs import Finished, Job, Recorded
from mlscale.core.engine.tries import JobAttempts
from mlscale.core.engine.work import DoneMessage, limit_threads, perform


def test_torch_obeys_the_thread_limit_when_it_is_loaded_already(monkeypatch):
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


def test_a_worker_says_its_last_word_and_nothing_after_it(works_dir, monkeypatch):
    monkeypatch.syspath_prepend(works_dir)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr("mlscale.core.engine.work.limit_threads", lambda num_threads: None)
    assert importlib.util.find_spec("mlscale_test_works") is not None
    messages = list(perform("mlscale_test_works:count", {"num": 2}, [{"i": 0}], 1))
    assert messages == [None, {"i": 1}, DoneMessage()]
    tries = JobAttempts(Job("a", {}), [], 3)
    assert [
        type(tries.handle_message(message)) for message in [*messages, {"late": 1}, DoneMessage()]
    ] == [
        type(None),
        Recorded,
        Finished,
        type(None),
        type(None),
    ]
    assert tries.records == [{"i": 1}]
