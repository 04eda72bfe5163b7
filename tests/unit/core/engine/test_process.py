"""Worker processes: startup, inherited state, and cleanup when the driver exits."""

import contextlib
import errno
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from multiprocessing import connection
from pathlib import Path

import pytest
from platforms import IS_WINDOWS, OWN_TERMINAL, SIGKILL, is_running, needs_posix, press_ctrl_c

import mlscale
from mlscale.core.engine import process
from mlscale.core.engine.jobs import JobFinished, JobProgressed, JobRecorded, WorkerLost

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")


def wait_until(condition, limit_s=300.0):
    deadline_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline_s, "timed out waiting for the condition"
        time.sleep(0.01)


def test_wait_for_handles_takes_more_than_the_63_of_one_windows_call():
    readers, writers = zip(*(connection.Pipe(duplex=False) for _ in range(130)), strict=True)
    assert process.wait_for_handles(readers, 0.01) == set()
    for index in (0, 60, 129):
        writers[index].send(None)
    assert process.wait_for_handles(readers, 300) == {readers[0], readers[60], readers[129]}
    for end in (*readers, *writers):
        end.close()


@linux_only
def test_job_is_retried_after_fork_server_dies(run):
    with contextlib.closing(run("hang", {"where": "sleep"})) as events:
        first = next(events).record["pid"]
        os.kill(int(Path(f"/proc/{first}/stat").read_text().rpartition(")")[2].split()[1]), 9)
        assert next(events).attempt == 1
        # A second attempt may be lost if the server's death is noticed late.
        second = next(event for event in events if not isinstance(event, WorkerLost))
        assert second.record["pid"] != first
        wait_until(lambda: not is_running(first))


@pytest.mark.parametrize("where", ["sleep", "c"])
def test_closing_event_stream_kills_all_workers(run, where):
    events = run("hang", {"where": where}, {"where": where})
    pids = [next(events).record["pid"], next(events).record["pid"]]
    assert all(map(is_running, pids))
    events.close()
    assert not any(map(is_running, pids))


def test_closing_event_stream_does_not_block_on_full_pipe(run):
    events = run("hang", {"where": "pipe"})
    pid = next(events).record["pid"]
    time.sleep(0.1)
    events.close()
    assert not is_running(pid)


DRIVER_SCRIPT = """
import sys
sys.path[:0] = {paths}
from mlscale.core.engine.jobs import Job
from mlscale.core.engine.local import LocalEngine
WHOSE = "the caller's"
engine = LocalEngine(num_workers=2, heartbeat_timeout_s=1.0 if {brief} else 600.0)
jobs = [Job("a", {payload}), Job("b", {payload})]
events = engine.run("{work}", jobs, {{}})
{body}
"""


@pytest.fixture
def script(works_dir, tmp_path):
    """Start a driver script in its own session. Like a console script, it has no main guard."""

    @contextlib.contextmanager
    def start(function, payload, body, *, module="mlscale_test_works", brief=False):
        path = tmp_path / "script.py"
        paths = [str(Path(mlscale.__file__).parents[1]), str(works_dir)]
        text = DRIVER_SCRIPT.format(
            paths=paths, work=f"{module}:{function}", payload=payload, body=body, brief=brief
        )
        path.write_text(text)
        with tempfile.TemporaryDirectory(prefix="mlscale") as sockets:  # short, and always removed
            caller = subprocess.Popen(
                [sys.executable, "-W", "error", str(path)],
                env={**os.environ, "TMPDIR": sockets},
                cwd=tmp_path,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                **OWN_TERMINAL,
            )
            try:
                yield caller
            finally:
                if not IS_WINDOWS:
                    with contextlib.suppress(ProcessLookupError, PermissionError):
                        os.killpg(caller.pid, signal.SIGKILL)
                caller.kill()
                caller.communicate()

    return start


@pytest.mark.slow
@pytest.mark.parametrize("where", ["sleep", pytest.param("c", marks=linux_only)])
@pytest.mark.parametrize("how", sorted({SIGKILL, signal.SIGTERM}))
def test_workers_and_fork_server_exit_when_driver_is_killed(script, tmp_path, where, how):
    pids = tmp_path / "pids"
    pids.mkdir()
    with script("hang", {"where": where, "pids": str(pids)}, "list(events)") as caller:
        wait_until(lambda: len(list(pids.glob("*"))) == 2)
        wait_until(lambda: all(file.read_text() for file in pids.glob("*")))
        jobs = [int(file.name) for file in pids.glob("*")]
        server = int(next(pids.glob("*")).read_text())
        assert all(map(is_running, [*jobs, server]))
        os.kill(caller.pid, how)
        wait_until(lambda: not any(map(is_running, [*jobs, server])))


@pytest.mark.parametrize("where", ["engine", "loop"])
def test_ctrl_c_stops_workers_of_unclosed_event_stream(script, where):
    body = "print(next(events).record['pid'], next(events).record['pid'], flush=True)\n"
    # Python handles a signal that arrives just before a sleep only once that sleep has ended.
    body += "list(events)" if where == "engine" else "import time\nwhile True: time.sleep(0.1)"
    with script("hang", {"where": "sleep"}, body) as caller:
        pids = [int(word) for word in caller.stdout.readline().split()]
        press_ctrl_c(caller)
        _, errors = caller.communicate(timeout=300)
        assert errors.count("Traceback") == 1
        assert errors.rstrip().endswith("KeyboardInterrupt")
        assert not any(map(is_running, pids))


@needs_posix("a signal to one process")
def test_worker_ignores_sigint(run):
    with contextlib.closing(run("hang", {"where": "pipe"})) as events:
        os.kill(next(events).record["pid"], signal.SIGINT)
        for _ in range(3000):  # more than a pipe holds
            assert isinstance(next(events), JobProgressed)


def test_job_survives_waits_that_ctrl_c_interrupts_on_windows(run, monkeypatch):
    is_interrupted = itertools.cycle([True, False])

    def interrupt_every_other(handles, timeout_s):
        if next(is_interrupted):
            raise InterruptedError(errno.EINTR, "Interrupted function call")
        return connection.wait(handles, timeout_s)

    monkeypatch.setattr(process, "wait", interrupt_every_other)
    events = list(run("count", {"num": 2}))
    assert [type(event) for event in events] == [JobRecorded, JobRecorded, JobFinished]


def test_describe_exit_shows_windows_status_in_hexadecimal():
    assert process.describe_exit(3221225477) == "crashed with status 0xC0000005"
    assert process.describe_exit(3) == "exited with code 3"


def test_workers_use_preloaded_modules_and_do_not_rerun_main(script):
    body = "print([e.record[k] for e in events if hasattr(e, 'record')"
    body += " for k in ('imported_here', 'main')])"
    with script("about", {}, body) as caller:
        output, errors = caller.communicate(timeout=300)
    assert errors == ""
    imported_here = sys.platform != "linux"
    assert output == f"{[imported_here, None] * 2}\n"


def test_failing_preload_import_fails_job_but_not_fork_server(script):
    body = "print(*[event.error.message for event in events], sep='\\n')"
    with script("f", {}, body, module="mlscale_test_broken") as caller:
        output, errors = caller.communicate(timeout=300)
    assert errors == ""
    assert output == "RuntimeError: broken module\n" * 2


@pytest.mark.nightly
@linux_only
def test_suspending_driver_does_not_trigger_heartbeat_timeout(script):
    body = "print('started', *[type(e).__name__ for e in events])"
    with script(
        "beat", {"num": 5, "every_s": 0.1}, f"print(flush=True)\n{body}", brief=True
    ) as caller:
        caller.stdout.readline()
        time.sleep(0.3)
        os.killpg(caller.pid, signal.SIGSTOP)
        time.sleep(1.2)
        os.killpg(caller.pid, signal.SIGCONT)
        output, errors = caller.communicate(timeout=300)
    assert errors == ""
    assert sorted(output.split()) == sorted(
        [JobFinished.__name__, JobRecorded.__name__] * 2 + ["started"]
    )


def test_worker_stdout_is_redirected_to_stderr(script):
    with script("shout", {}, "print(len(list(events)))") as caller:
        output, errors = caller.communicate(timeout=300)
    assert output == "4\n"
    assert errors == "to stdout\n" * 2


def test_worker_inherits_environment_and_gets_thread_limit(run, monkeypatch):
    monkeypatch.setenv("MLSCALE_TEST_EXTRA", "seen")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    record = next(run("about", {}, threads_per_worker=3)).record
    assert record["omp"] == "3"
    assert record["extra"] == "seen"
    assert record["pythonpath"] is None
    assert record["pid"] != os.getpid()


def test_fork_server_does_not_import_from_working_directory(monkeypatch):
    """A run resumes in its original directory, which may be untrusted and contain a queue.py."""
    seen = {}
    monkeypatch.setattr(process, "_uses_fork_server", lambda: True)
    monkeypatch.setattr(process.forkserver, "set_forkserver_preload", lambda modules: None)
    monkeypatch.setattr(process.forkserver, "ensure_running", lambda: seen.update(os.environ))
    process.prepare_fork_server(["torch"], 1)
    assert seen["PYTHONSAFEPATH"] == "1"
    assert "PYTHONSAFEPATH" not in os.environ
