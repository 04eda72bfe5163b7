"""Commands with worker processes resume to the same result after Ctrl-C or a kill, on any system.

`.ci/release windows` runs this file under Wine. Other files test the POSIX signals in CI.
"""

import functools
import json
import signal

import pytest
from platforms import OWN_TERMINAL, fails_in_wine, needs_windows, press_ctrl_c, send_console_event
from runner import TIMEOUT_S, start_mlscale, wait_until

from mlscale.cli.main import run_command
from mlscale.core.runs.metrics_log import read_records
from mlscale.core.runs.stored import read_run

pytestmark = pytest.mark.nightly

COMMANDS = {
    "atari": "atari eval --agent dqn_mbe --games breakout --episodes 8 --max-frames 3000"
    " --num-envs 1 --workers 1 --no-report",
    "decentral": "decentral train --preset tiny --gpus 2 --epochs 10 --device cpu",
    "interlock": "interlock train --preset tiny --task digits-cnn --stages 2 --epochs 8"
    " --device cpu",
}
COMPARED_METRICS = {"decentral": ("accuracy", "test_loss"), "interlock": ("accuracy", "test_loss")}
"""The metrics of the commands that also report timings. Default: all metrics."""


def press_ctrl_break(process):
    send_console_event(process, signal.CTRL_BREAK_EVENT)


def kill(process):
    process.kill()


def read_metrics(name, run_dir):
    metrics = read_run(run_dir).result["metrics"]
    return {key: metrics[key] for key in COMPARED_METRICS.get(name, metrics)}


@pytest.fixture(scope="module")
def get_uninterrupted_metrics(tmp_path_factory):
    @functools.cache
    def run(name):
        run_dir = tmp_path_factory.mktemp(name) / "run"
        assert run_command([*COMMANDS[name].split(), "--out", str(run_dir), "--quiet"]) == 0
        return read_metrics(name, run_dir)

    return run


@pytest.mark.parametrize(
    ("name", "stop"),
    [
        ("atari", press_ctrl_c),
        ("atari", kill),
        ("decentral", press_ctrl_c),
        ("decentral", kill),
        ("interlock", press_ctrl_c),
        pytest.param(
            "interlock",
            press_ctrl_break,
            marks=[needs_windows, fails_in_wine("it cannot send Ctrl-Break")],
        ),
    ],
)
def test_stopped_run_resumes_to_the_same_result(
    name, stop, get_uninterrupted_metrics, tmp_path, capsys
):
    run_dir = tmp_path / "my run"
    arguments = [*COMMANDS[name].split(), "--out", run_dir]
    process = start_mlscale(*arguments, fresh=True, **OWN_TERMINAL)
    try:
        wait_until(lambda: len(read_records(run_dir / "metrics.jsonl")) >= 2, process)
        assert run_command(["runs", "resume", str(run_dir)]) == 2
        assert "another process is writing" in capsys.readouterr().err
        stop(process)
        # This returns only once the workers, which share the pipes, have exited as well.
        _, stderr = process.communicate(timeout=TIMEOUT_S)
    finally:
        process.kill()
    assert "Traceback" not in stderr, stderr
    if stop is kill:
        assert read_run(run_dir).status == "unfinished"
    else:
        assert (process.returncode, read_run(run_dir).status) == (130, "interrupted"), stderr

    capsys.readouterr()
    assert run_command(["runs", "resume", str(run_dir), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["status"] == "complete"
    assert read_metrics(name, run_dir) == get_uninterrupted_metrics(name)
