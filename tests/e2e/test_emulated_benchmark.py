"""benchmarks/gpu.py in tiny mode, on an emulated GPU."""

import json
import sys

import pytest
import strict_device
from benchmark_cases import BENCHMARKS, contains_row
from runner import run_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks require Linux"),
]

RUN_WITH_STAND_INS = f"""
import runpy, sys, emulated_physics, shortcuts
emulated_physics.install()
shortcuts.set_figure_rendering(False)
sys.path.insert(0, {str(BENCHMARKS)!r})
sys.modules.update(mjlab=None, qdax=None, trl=None, llmcompressor=None)  # They need a real GPU.
runpy.run_path({str(BENCHMARKS / "gpu.py")!r}, run_name="__main__")
"""
RATES = {
    "walk": ["mlscale"],
    "qd-arm": ["mlscale"],
    "qd-quadruped": ["mlscale", "physics alone"],
    "atari": ["mlscale", "emulator alone"],
    "replicas-2": ["mlscale", "one model"],
    "pretrain": ["mlscale", "compiled loop"],
}
TIMES = ["lora-1b", "probe-1b", "int8-1b", "fp8-1b", "gptq-1b", "gguf-1b", "int8-1b-cpu"]


def test_gpu_benchmark_appends_each_row_once(tmp_path):
    pytest.importorskip("peft")
    pytest.importorskip("gguf")
    env = strict_device.make_env("cuda:1")
    first = run_python("-c", RUN_WITH_STAND_INS, tmp_path, "--tiny", env=env)
    logs = {path.name: path.read_text()[-2000:] for path in (tmp_path / "tiny/logs").iterdir()}
    assert first.returncode == 0, (first.stdout, first.stderr, logs)
    expected = [f"| {job} | {name} | ~ " for job, names in RATES.items() for name in names]
    expected += [f"| {job} | mlscale | | # | # | # |" for job in TIMES]
    assert not [row for row in expected if not contains_row(first.stdout, row)], first.stdout
    assert "mjlab is omitted" in first.stdout

    second = run_python("-c", RUN_WITH_STAND_INS, tmp_path, "--tiny", env=env)
    assert second.stdout == first.stdout
    rows = list(map(json.loads, (tmp_path / "tiny/rows.jsonl").read_text().splitlines()))
    assert len(rows) == len(expected)
    assert all(rate > 0 for row in rows for rate in row["rates"])
