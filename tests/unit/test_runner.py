"""Forked commands behave like fresh interpreters, which serve as the oracle."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
import runner
from platforms import SIGKILL
from runner import child_pids, run_python, start_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not runner.HAS_FORK_SERVER, reason="the fork server needs Linux"),
]

DESCRIBE = """
import json, os, signal, sys
streams = [sys.stdin, sys.stdout, sys.stderr]
print(json.dumps({
    "name": __name__, "argv": sys.argv, "path": sys.path, "cwd": os.getcwd(),
    "variable": os.environ["RUNNER_TEST"], "parent": os.getppid(), "group": os.getpgrp(),
    "streams": [(s.name, s.encoding, s.errors, s.line_buffering, s.write_through) for s in streams],
    "signals": [str(signal.getsignal(s)) for s in (signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)],
}))
"""
IS_FORKED = "import sys; print('torch' in sys.modules)"
SLEEP = "import time; print('ready', flush=True); time.sleep(600)"


@pytest.fixture(autouse=True)
def require_fork_server(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--no-fork-server"):
        pytest.skip("the fork server is disabled")


@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("program", [("-c", DESCRIBE), ("-m", "describe"), ("-u", "describe.py")])
def test_run_python_sets_up_process_like_fresh_interpreter(program, unbuffered, tmp_path) -> None:
    (tmp_path / "describe.py").write_text(DESCRIBE)
    paths = os.pathsep.join(filter(None, ["/extra", os.environ.get("PYTHONPATH")]))
    env = {"RUNNER_TEST": "é", "PYTHONPATH": paths, "PYTHONUNBUFFERED": unbuffered}
    forked, fresh = (
        run_python(*program, "a b", "-c", cwd=tmp_path, env=env, fresh=fresh)
        for fresh in (False, True)
    )
    assert json.loads(forked.stdout) == json.loads(fresh.stdout)


@pytest.mark.parametrize(
    "code",
    [
        "import sys; print('out'); print('err', file=sys.stderr); sys.exit(3)",
        "raise SystemExit('message')",
        "raise ValueError('message')",
        "raise KeyboardInterrupt",
        "import atexit; atexit.register(print, 'at exit')",
        "import threading; threading.Timer(0.1, print, ['joined']).start()",
    ],
)
def test_run_python_exits_like_fresh_interpreter(code: str) -> None:
    forked, fresh = (
        (done.returncode, done.stdout, done.stderr.splitlines()[-1:])
        for done in (run_python("-c", code), run_python("-c", code, fresh=True))
    )
    assert forked == fresh


def test_run_python_forks_unless_startup_would_differ(tmp_path: Path) -> None:
    assert run_python("-c", IS_FORKED).stdout == "True\n"
    assert run_python("-c", IS_FORKED, fresh=True).stdout == "False\n"
    assert run_python("-c", IS_FORKED, env={"PYTHONHASHSEED": "12345"}).stdout == "False\n"
    assert run_python("-O", "-c", IS_FORKED).stdout == "False\n"
    (tmp_path / "sitecustomize.py").touch()
    assert run_python("-c", IS_FORKED, env={"PYTHONPATH": str(tmp_path)}).stdout == "False\n"


def test_run_python_imports_mlscale_again_for_other_programs() -> None:
    code = "import sys; print([name for name in sys.modules if name.startswith('mlscale')])"
    assert run_python("-c", code).stdout == "[]\n"


def test_run_python_reseeds_global_generators() -> None:
    samples = "random.random(), numpy.random.rand(), torch.rand(1).item()"
    code = f"import random, numpy, torch; print({samples})"
    first, second = (run_python("-c", code).stdout.split() for _ in range(2))
    assert len(first) == 3
    assert not set(first) & set(second)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, SIGKILL])
def test_start_python_child_receives_process_group_signals(signum: int) -> None:
    with start_python("-c", SLEEP, start_new_session=True) as process:
        assert process.stdout.readline() == "ready\n"
        assert child_pids(process.pid) == []
        os.killpg(process.pid, signum)
        process.communicate(timeout=runner.TIMEOUT_S)
    assert process.returncode == -signum


def test_torchrun_ranks_are_forked_children_of_the_agent(tmp_path: Path) -> None:
    (tmp_path / "rank.py").write_text(
        "import os, sys\n"
        "line = f\"{os.environ['RANK']} {os.getppid()} {'torch' in sys.modules}\\n\"\n"
        "sys.stdout.write(line)\n"
    )
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2)
    agent = start_python(*torchrun, "rank.py", cwd=tmp_path, stderr=subprocess.DEVNULL)
    stdout, _ = agent.communicate(timeout=runner.TIMEOUT_S)
    assert sorted(stdout.splitlines()) == [f"{rank} {agent.pid} True" for rank in range(2)]


def test_engine_workers_are_forked_with_the_preloaded_modules() -> None:
    code = (
        "import multiprocessing\n"
        "from mlscale.core.engine.process import prepare_fork_server, start_worker_process\n"
        "prepare_fork_server([], 1)\n"
        "alive, lifeline = multiprocessing.Pipe(duplex=False)\n"
        f"start_worker_process(exec, ({IS_FORKED!r},), alive, name='worker').join()\n"
    )
    # A worker's standard output goes to stderr.
    assert run_python("-c", code).stderr == "True\n"
    assert run_python("-c", code, fresh=True).stderr == "False\n"


def test_run_python_imports_mlscale_from_pythonpath(tmp_path) -> None:
    (tmp_path / "other" / "mlscale").mkdir(parents=True)
    (tmp_path / "other" / "mlscale" / "__init__.py").touch()
    (tmp_path / "other" / "mlscale" / "__main__.py").write_text("print('other')")
    env = {"PYTHONPATH": str(tmp_path / "other")}
    assert run_python("-m", "mlscale", cwd=tmp_path, env=env).stdout == "other\n"
