"""Tasks beside one another: all results, the first error, and nothing begun after it."""

import threading
from functools import partial

import pytest

from mlscale.tokenize.train import training as module
from mlscale.tokenize.train.training import run_concurrently


def test_every_result_comes_and_two_tasks_run_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "usable_cpus", lambda: 8)
    both = threading.Barrier(2, timeout=20)

    def task(number: int) -> int:
        both.wait()  # passes only where another task runs too
        return number

    assert sorted(run_concurrently([partial(task, number) for number in range(6)])) == [*range(6)]
    assert list(run_concurrently([])) == []


def test_an_error_is_raised_and_what_waits_is_not_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "usable_cpus", lambda: 1)
    begun, may_go_on, before = [], threading.Event(), set(threading.enumerate())

    def task(number: int) -> int:
        begun.append(number)
        if number == 1:
            raise ValueError("no")
        if number == 2:
            may_go_on.wait(20)
        return number

    results = run_concurrently([partial(task, number) for number in range(9)])
    assert next(results) == 0
    with pytest.raises(ValueError, match="no"):
        next(results)
    may_go_on.set()
    for worker in set(threading.enumerate()) - before:
        worker.join(20)
    assert len(begun) <= 3


def test_who_waits_is_told_how_far_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PROGRESS_INTERVAL_S", 0.01)
    told, waited = [], threading.Event()

    def tell(done: int, seconds: float) -> None:
        told.append(done)
        if len(told) > 3:
            waited.set()

    tasks = [lambda: waited.wait(20), lambda: waited.wait(20)]
    assert list(run_concurrently(tasks, tell)) == [True, True]
    assert told[:4] == [0, 0, 0, 0]
