"""The local engine: exactly once, in order, whatever happens to the processes."""

import sys

import pytest

from mlscale.core.engine import process
from mlscale.core.engine.jobs import Failed, Finished, Job, Lost, Progressed, Recorded
from mlscale.core.engine.local import LocalEngine
from mlscale.core.errors import UserError, WorkFailed


def numbers(events, key="job0"):
    return [e.record["i"] for e in events if isinstance(e, Recorded) and e.job.key == key]


def kinds(events, key="job0"):
    return [type(e) for e in events if e.job.key == key]


# What a job says.


def test_records_arrive_once_in_order_for_more_jobs_than_workers(run):
    events = list(run("count", *({"num": n} for n in (200, 0, 3, 1, 50))))
    for i, num in enumerate((200, 0, 3, 1, 50)):
        assert numbers(events, f"job{i}") == list(range(num))
        assert kinds(events, f"job{i}") == [Recorded] * num + [Finished]


def test_finished_records_are_not_delivered_again(run):
    events = list(run("count", {"num": 4}, finished={"job0": [{"i": 0}, {"i": 1}], "x": [{}]}))
    assert numbers(events) == [2, 3]


def test_heartbeats_make_no_event_and_progress_makes_no_record(run):
    events = list(run("say", {}))
    job = Job("job0", {})
    assert events == [
        Progressed(job, {"frac": 0.5}),
        Recorded(job, {"score": 1.5, "name": "pong", "won": True, "note": None}),
        Finished(job),
    ]


@pytest.mark.parametrize("item", [[1], {"a": [1]}, {1: 2}, {"a": {}}, "object"])
def test_what_is_not_a_record_fails_its_job_only(run, item):
    odd = {} if item == "object" else {"item": item}
    events = list(run("answer", odd, {"item": {"i": 1}}))
    assert kinds(events) == [Failed]
    assert kinds(events, "job1") == [Recorded, Finished]
    assert next(e for e in events if isinstance(e, Failed)).error.message.startswith("TypeError: ")


@pytest.mark.skipif(sys.platform == "win32", reason="its clock starts anew in each process")
def test_no_more_jobs_at_a_time_than_workers(run):
    changes = []
    for event in run("clock", {}, {}, {}, {}, {}, num_workers=2):
        if isinstance(event, Recorded):
            changes += [(at_s, 1 if what == "began" else -1) for what, at_s in event.record.items()]
    assert len(changes) == 10
    num_running = 0
    for _, change in sorted(changes):
        num_running += change
        assert num_running <= 2


def test_no_jobs_no_events(run):
    assert list(run("count")) == []


def test_equal_keys_are_a_mistake():
    jobs = [Job("a", {}), Job("a", {})]
    with pytest.raises(ValueError, match="same key"):
        list(LocalEngine(num_workers=1).run("m:f", jobs, {}))


# Errors in a job.


@pytest.mark.parametrize(
    ("what", "kind", "message", "hint"),
    [
        ("user", UserError, "bad input", "give good input"),
        ("work", WorkFailed, "diverged", None),
    ],
)
def test_an_error_meant_for_the_user_arrives_whole(run, what, kind, message, hint):
    events = list(run("throw", {"what": what}))
    assert kinds(events) == [Recorded, Failed]
    assert type(events[-1].error) is kind
    assert (events[-1].error.message, events[-1].error.hint) == (message, hint)
    assert events[-1].traceback == ""


@pytest.mark.parametrize(
    ("what", "message"),
    [
        ("value", "ValueError: a bug"),
        ("exit", "SystemExit: 3"),
        ("odd", "Odd: odd 3"),  # cannot be pickled
    ],
)
def test_any_other_error_arrives_with_its_traceback(run, what, message):
    events = list(run("throw", {"what": what}))
    assert kinds(events) == [Recorded, Failed]
    assert type(events[-1].error) is WorkFailed
    assert events[-1].error.message == message
    assert "in throw" in events[-1].traceback


@pytest.mark.parametrize(
    ("module", "function", "message"),
    [
        ("mlscale_test_broken", "f", "RuntimeError: broken module"),
        ("mlscale_test_nowhere", "f", "ModuleNotFoundError: No module named"),
        ("mlscale_test_works", "f", "AttributeError: module 'mlscale_test_works' has no"),
    ],
)
def test_work_that_cannot_be_imported_fails(run, module, function, message):
    (event,) = run(function, {}, module=module)
    assert event.error.message.startswith(message)


# Deaths of workers.


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("SIGKILL", "was killed by SIGKILL (out of memory?)"),
        ("SIGSEGV", "was killed by SIGSEGV"),
        ("exit", "exited with code 0"),
    ],
)
def test_a_dead_workers_job_goes_on_after_its_last_record(run, how, reason):
    events = list(
        run("die", {"num": 4, "lives": 2, "how": how}, {"num": 2, "lives": 0, "how": how})
    )
    assert numbers(events) == [0, 1, 2, 3]
    lost = [e for e in events if isinstance(e, Lost)]
    assert [(e.attempt, e.reason) for e in lost] == [(1, reason), (2, reason)]
    assert kinds(events)[-1] is Finished
    assert kinds(events, "job1") == [Recorded, Recorded, Finished]


def test_a_job_whose_workers_always_die_is_given_up(run):
    events = list(run("die", {"num": 9, "lives": 9, "how": "SIGKILL"}, {"num": 1, "lives": 0}))
    assert kinds(events) == [Recorded, Lost, Recorded, Lost, Recorded, Failed]
    error = next(e for e in events if isinstance(e, Failed)).error
    assert type(error) is WorkFailed
    assert error.message == (
        "its worker died 3 times, at last because it was killed by SIGKILL (out of memory?)"
    )
    assert kinds(events, "job1") == [Recorded, Finished]


def test_one_attempt_means_no_retry(run):
    events = list(run("die", {"num": 9, "lives": 9, "how": "SIGKILL"}, max_attempts=1))
    assert kinds(events) == [Recorded, Failed]
    assert events[-1].error.message == "its worker died: it was killed by SIGKILL (out of memory?)"


def test_a_process_that_cannot_start_costs_an_attempt(run, monkeypatch):
    def refuse(self):
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(process.MULTIPROCESSING_CONTEXT.Process, "start", refuse)
    events = list(run("count", {"num": 1}, {"num": 1}, silence_limit_s=0.1))
    assert kinds(events) == kinds(events, "job1") == [Lost, Lost, Failed]
    assert events[0].reason.startswith("did not start: BlockingIOError(11")


# Silence.


@pytest.mark.parametrize("where", ["sleep", "c", "stop"])
def test_a_silent_job_is_killed_and_the_others_go_on(run, where):
    events = list(run("hang", {"where": where}, {"where": "nowhere"}, silence_limit_s=0.8))
    assert kinds(events) == [Recorded, Failed]
    error = next(e for e in events if isinstance(e, Failed)).error
    assert type(error) is WorkFailed
    assert error.message == "no sign of life for 0.8 s"
    assert kinds(events, "job1") == [Recorded, Finished]


def test_signs_of_life_keep_a_slow_job_alive(run):
    events = list(run("beat", {"num": 30, "every_s": 0.05}, silence_limit_s=1.0))
    assert kinds(events) == [Recorded, Finished]


def test_a_job_that_is_done_but_does_not_exit_is_finished(run):
    events = list(run("linger", {}, {}, num_workers=1, silence_limit_s=0.8))
    assert kinds(events) == [Recorded, Finished]
    assert kinds(events, "job1") == [Recorded, Finished]


def test_spawn_where_there_is_no_fork_server(run, monkeypatch):
    import multiprocessing

    monkeypatch.setattr(process, "MULTIPROCESSING_CONTEXT", multiprocessing.get_context("spawn"))
    events = list(run("die", {"num": 2, "lives": 1, "how": "SIGKILL"}))
    assert numbers(events) == [0, 1]
    assert kinds(events) == [Recorded, Lost, Recorded, Finished]
