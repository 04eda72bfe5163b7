"""GPTQ's replayed loop on an emulated GPU: its operators, its waits and its codes."""

from pathlib import Path

import pytest
import strict_device
from runner import run_python

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("check", ["replay", "joint_rounding", "gguf_encoder"])
def test_gptq_on_gpu_matches_cpu_with_few_operators(check):
    script = Path(__file__).with_name("gptq_device_checks.py")
    completed = run_python(script, f"check_{check}", env=strict_device.make_env("cuda:1"))
    assert completed.returncode == 0, completed.stderr
