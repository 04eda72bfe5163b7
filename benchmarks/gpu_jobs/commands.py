"""Run an mlscale command in this process, and read its throughput.

Each function returns the rates of consecutive parts of the run, after a warmup.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from pathlib import Path
from unittest import mock

from helpers.tiny_mode import IS_TINY

OUT = Path("run")
NUM_PARTS = 3


def run(arguments: str) -> list[float]:
    """Run a command that has no throughput of its own."""
    from mlscale.cli.main import run_command

    if exit_code := run_command([*arguments.split(), "--out", str(OUT), "--quiet"]):
        sys.exit(exit_code)
    return []


def run_with_progress(arguments: str) -> list[float]:
    """Run a command that ends with its budget, and time its progress after the first quarter."""
    from mlscale.cli.render import TerminalReporter
    from mlscale.rl.dqn.training import loop as atari_loop

    budget = int(arguments.split()[-1])
    times_s: dict[float, float] = {}

    def record_progress(reporter: object, done: float, total: float, *_: object) -> None:
        if total >= budget and done >= budget / 4:
            times_s.setdefault(done, time.perf_counter())

    if IS_TINY:
        atari_loop.PROGRESS_INTERVAL_STEPS = 1
    with mock.patch.object(TerminalReporter, "progress", record_progress):
        run(arguments)
    points = sorted(times_s.items())
    indices = sorted({part * (len(points) - 1) // NUM_PARTS for part in range(NUM_PARTS + 1)})
    return [
        (end - start) / (end_s - start_s)
        for (start, start_s), (end, end_s) in itertools.pairwise(points[k] for k in indices)
    ]


def run_replicas(arguments: str, images_per_step: int) -> list[float]:
    """Return the images per second of each epoch after the first, without evaluation."""
    run(arguments)
    return [
        images_per_step * (record["step"] - previous["step"]) / record["seconds"]
        for previous, record in itertools.pairwise(_read_records())
    ]


def run_pretraining(arguments: str) -> list[float]:
    """Return the tokens per second of the steps in the second half, without validation."""
    run(arguments)
    rates = [record["tokens_per_s"] for record in _read_records() if "tokens_per_s" in record]
    return rates[len(rates) // 2 :]


def _read_records() -> list[dict[str, float]]:
    return [json.loads(line) for line in (OUT / "metrics.jsonl").read_text().splitlines()]
