"""`--log-to` with the real clients, in a network namespace from which no host is reachable."""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ISOLATE = ("unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
CHECKS_SCRIPT = Path(__file__).parents[1] / "support" / "tracker_checks.py"


def test_trackers_have_every_record_once_after_kill_and_resume(tmp_path: Path) -> None:
    if not all(map(importlib.util.find_spec, ("tensorboard", "wandb", "mlflow"))):
        pytest.skip("requires the tensorboard, wandb and mlflow extras")
    if not shutil.which("unshare") or subprocess.run([*ISOLATE, "true"], check=False).returncode:
        pytest.skip("requires network namespaces")
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("WANDB_", "MLFLOW_", "XDG_"))
    }
    environment |= {
        "HOME": str(tmp_path),
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "DO_NOT_TRACK": "true",
    }
    completed = subprocess.run(
        [*ISOLATE, sys.executable, CHECKS_SCRIPT],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert completed.returncode == 0, completed.stderr
    resumed, end = json.JSONDecoder().raw_decode(completed.stdout)
    with_failed_tracker = json.loads(completed.stdout[end:])
    assert resumed["status"] == with_failed_tracker["status"] == "complete"
    assert completed.stderr.count("note: logging to") == 1, completed.stderr
    assert "note: logging to mlflow failed" in completed.stderr
