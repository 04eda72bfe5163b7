"""Tests of running training tasks concurrently: results, errors and progress."""

import threading
from functools import partial

import pytest

from mlscale.tokenize.train import training as module
from mlscale.tokenize.train.training import run_concurrently


def test_run_concurrently_runs_two_tasks_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "count_usable_cpus", lambda: 8)
    both = threading.Barrier(2, timeout=20)

    def task(number: int) -> int:
        both.wait()  # passes only if a second task is running
        return number

    assert sorted(run_concurrently([partial(task, number) for number in range(6)])) == [*range(6)]
    assert list(run_concurrently([])) == []


def test_run_concurrently_raises_error_and_cancels_pending_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "count_usable_cpus", lambda: 1)
    started, release, before = [], threading.Event(), set(threading.enumerate())

    def task(number: int) -> int:
        started.append(number)
        if number == 1:
            raise ValueError("no")
        if number == 2:
            release.wait(20)
        return number

    results = run_concurrently([partial(task, number) for number in range(9)])
    assert next(results) == 0
    with pytest.raises(ValueError, match="no"):
        next(results)
    release.set()
    for worker in set(threading.enumerate()) - before:
        worker.join(20)
    assert len(started) <= 3


def test_run_concurrently_reports_progress_while_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PROGRESS_INTERVAL_S", 0.01)
    progress, waited = [], threading.Event()

    def on_progress(done: int, seconds: float) -> None:
        progress.append(done)
        if len(progress) > 3:
            waited.set()

    tasks = [lambda: waited.wait(20), lambda: waited.wait(20)]
    assert list(run_concurrently(tasks, on_progress)) == [True, True]
    assert progress[:4] == [0, 0, 0, 0]
