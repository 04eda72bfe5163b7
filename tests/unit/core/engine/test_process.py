"""Processes of jobs: how they start, what they inherit, and that none outlives its caller."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

import mlscale
from mlscale.core.engine import process
from mlscale.core.engine.jobs import Lost, Progressed

linux = pytest.mark.skipif(sys.platform != "linux", reason="looks processes up in /proc")


def is_running(pid):
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return stat.rpartition(")")[2].split()[0] not in "ZX"


def wait_until(condition, limit_s=300.0):
    deadline_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline_s, "it did not happen in time"
        time.sleep(0.01)


@linux
def test_the_death_of_the_fork_server_only_costs_attempts(run):
    with contextlib.closing(run("hang", {"where": "sleep"})) as events:
        first = next(events).record["pid"]
        os.kill(int(Path(f"/proc/{first}/stat").read_text().rpartition(")")[2].split()[1]), 9)
        assert next(events).attempt == 1
        # A second one goes where the system is slow to tell that the server is dead.
        second = next(event for event in events if not isinstance(event, Lost))
        assert second.record["pid"] != first
        wait_until(lambda: not is_running(first))


@linux
@pytest.mark.parametrize("where", ["sleep", "c"])
def test_closing_early_kills_every_job(run, where):
    events = run("hang", {"where": where}, {"where": where})
    pids = [next(events).record["pid"], next(events).record["pid"]]
    assert all(map(is_running, pids))
    events.close()
    assert not any(map(is_running, pids))


@linux
def test_closing_early_does_not_wait_for_a_full_pipe(run):
    events = run("hang", {"where": "pipe"})
    pid = next(events).record["pid"]
    time.sleep(0.1)
    events.close()
    assert not is_running(pid)


SCRIPT = """
import sys
sys.path[:0] = {paths}
from mlscale.core.engine.jobs import Job, Recorded
from mlscale.core.engine.local import LocalEngine
WHOSE = "the caller's"
engine = LocalEngine(num_workers=2, silence_limit_s=1.0 if {brief} else 600.0)
jobs = [Job("a", {payload}), Job("b", {payload})]
events = engine.run("{work}", jobs, {{}})
{body}
"""


@pytest.fixture
def script(works_dir, tmp_path):
    """Start a script without a main guard, as a console script is one, in its own session."""

    @contextlib.contextmanager
    def start(function, payload, body, *, module="mlscale_test_works", brief=False):
        path = tmp_path / "script.py"
        paths = [str(Path(mlscale.__file__).parents[1]), str(works_dir)]
        text = SCRIPT.format(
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
                start_new_session=True,
            )
            try:
                yield caller
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(caller.pid, signal.SIGKILL)
                caller.communicate()

    return start


@linux
@pytest.mark.parametrize("where", ["sleep", "c"])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_no_process_outlives_a_killed_caller(script, tmp_path, where, how):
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


@linux
@pytest.mark.parametrize("where", ["engine", "loop"])
def test_ctrl_c_ends_an_unclosed_iterator_wherever_it_strikes(script, where):
    body = "print(next(events).record['pid'], next(events).record['pid'], flush=True)\n"
    body += "list(events)" if where == "engine" else "import time; time.sleep(1000)"
    with script("hang", {"where": "sleep"}, body) as caller:
        pids = [int(word) for word in caller.stdout.readline().split()]
        os.killpg(caller.pid, signal.SIGINT)
        _, errors = caller.communicate(timeout=300)
        assert errors.count("Traceback") == 1
        assert errors.rstrip().endswith("KeyboardInterrupt")
        assert not any(map(is_running, pids))


def test_ctrl_c_is_not_the_jobs_business(run):
    with contextlib.closing(run("hang", {"where": "pipe"})) as events:
        os.kill(next(events).record["pid"], signal.SIGINT)
        for _ in range(3000):  # more than a pipe holds
            assert isinstance(next(events), Progressed)


def test_jobs_find_modules_preloaded_and_do_not_run_the_script_again(script):
    body = "print([e.record[k] for e in events if isinstance(e, Recorded)"
    body += " for k in ('imported_here', 'main')])"
    with script("about", {}, body) as caller:
        output, errors = caller.communicate(timeout=300)
    assert errors == ""
    imported_here = sys.platform != "linux"
    assert output == f"{[imported_here, None] * 2}\n"


def test_a_broken_module_is_the_jobs_failure_not_the_fork_servers(script):
    body = "print(*[event.error.message for event in events], sep='\\n')"
    with script("f", {}, body, module="mlscale_test_broken") as caller:
        output, errors = caller.communicate(timeout=300)
    assert errors == ""
    assert output == "RuntimeError: broken module\n" * 2


@linux
def test_a_suspended_caller_does_not_take_its_own_absence_for_the_jobs(script):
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
    assert sorted(output.split()) == ["Finished"] * 2 + ["Recorded"] * 2 + ["started"]


def test_what_a_job_prints_is_kept_off_stdout(script):
    with script("shout", {}, "print(len(list(events)))") as caller:
        output, errors = caller.communicate(timeout=300)
    assert output == "4\n"
    assert errors == "to stdout\n" * 2


def test_a_job_has_the_callers_environment_and_its_own_threads(run, monkeypatch):
    monkeypatch.setenv("MLSCALE_TEST_EXTRA", "seen")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    record = next(run("about", {}, threads_per_worker=3)).record
    assert record["omp"] == "3"
    assert record["extra"] == "seen"
    assert record["pythonpath"] is None
    assert record["pid"] != os.getpid()


def test_jobs_import_nothing_from_the_working_directory(monkeypatch):
    """A run goes on where it was started, which may be a folder of others, with a queue.py."""
    seen = {}
    monkeypatch.setattr(process, "_uses_fork_server", lambda: True)
    monkeypatch.setattr(process.forkserver, "set_forkserver_preload", lambda modules: None)
    monkeypatch.setattr(process.forkserver, "ensure_running", lambda: seen.update(os.environ))
    process.prepare_fork_server(["torch"], 1)
    assert seen["PYTHONSAFEPATH"] == "1"
    assert "PYTHONSAFEPATH" not in os.environ
