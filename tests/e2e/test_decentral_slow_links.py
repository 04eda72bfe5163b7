"""`decentral train` with compressed, overlapped and timed synchronization."""

import collections
import json
import signal

import paced_tasks
import pytest
import torch
from matrix import nightly
from runner import TIMEOUT_S, run_mlscale, start_mlscale, wait_until
from safetensors.torch import load_file

pytestmark = pytest.mark.slow

TIMED = f"decentral train --task {paced_tasks.REFERENCE} --algorithm local --gpus 2 --out run"
TIMED += " --batch-size 4 --epochs 2 --round-seconds 0.2 --json"


def test_overlapped_int8_sync_on_processes_equals_simulation(run_cli, tmp_path):
    command = "decentral train --algorithm diloco --sync-dtype int8 --overlap-sync --gpus 3"
    command += " --inner-steps 8 --epochs 2 --max-train-samples 480 --json"
    results = [
        json.loads(run_cli(*command.split(), "--engine", engine, "--out", engine).stdout)["metrics"]
        for engine in ("processes", "simulate")
    ]
    assert results[0]["sent_bytes_per_step"] == results[1]["sent_bytes_per_step"]
    models = [
        load_file(tmp_path / name / "model.safetensors") for name in ("processes", "simulate")
    ]
    torch.testing.assert_close(*models, atol=2e-3, rtol=0)
    assert "waiting for peers" in (tmp_path / "processes" / "report.html").read_text()


@pytest.mark.parametrize("options", ["", nightly("--overlap-sync --sync-dtype int8")])
def test_timed_rounds_train_on_each_example_once_across_interrupt(options, tmp_path):
    env = {"STEP_SECONDS": "0.02,0.2", "EXAMPLE_LOG_DIR": str(tmp_path)}
    arguments, logs = f"{TIMED} {options}".split(), [tmp_path / f"examples-{k}" for k in (0, 1)]
    with start_mlscale(*arguments, cwd=tmp_path, env=env) as process:
        wait_until(lambda: logs[1].exists() and len(logs[1].read_text().split()) > 4, process)
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 130
    completed = run_mlscale(*arguments, cwd=tmp_path, env=env)
    assert completed.returncode == 0, completed.stderr
    assert "resuming from the checkpoint" in completed.stderr
    fast, slow = (log.read_text().split() for log in logs)
    expected = dict.fromkeys(map(str, range(paced_tasks.NUM_EXAMPLES)), 2)
    assert collections.Counter(fast + slow) == expected
    assert len(fast) > len(slow)
    assert json.loads(completed.stdout)["metrics"]["accuracy"]["value"] > 0.8
