"""Benchmark a custom task in `decentral train` against a hand-written DDP and DataLoader loop.

Run: python benchmarks/custom_task.py [--rounds 3] [--memory-rounds 1] [--epochs 2]

Both are whole commands with two single-threaded CPU ranks over gloo, from the start of Python until
it exits: `mlscale decentral train --task FILE.py:make_task --algorithm allreduce --gpus 2`, and the
same file under torchrun. They train the same model on the same data for the same number of steps,
evaluate after each epoch and save the final model (see custom_task_workload.py). Only mlscale also
validates the task, writes a checkpoint after each epoch and plots an HTML report. Its ranks keep
freed memory for reuse (see core/allocator.py), while the baseline uses glibc's defaults.

throughput: training examples per second of wall time. Target: at least 0.95 times the baseline.

memory: the peak of the proportional set size (PSS) summed over all processes, including launchers,
sampled from /proc on Linux. Sampling takes CPU time, so these rounds are separate, and they come
first to warm the page cache. Target: at most 1.2 times the baseline.

The order of the commands alternates between rounds, and ratios are computed per round.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

WORKLOAD = Path(__file__).resolve().with_name("custom_task_workload.py")
NUM_RANKS, BATCH_SIZE, LR = 2, 32, 3e-4
BASELINE_NAME, MLSCALE_NAME = "DDP and DataLoader", "mlscale"
SAMPLE_INTERVAL_S = 0.02
TIMEOUT_S = 900


class Measurement(NamedTuple):
    """One run of a command. `peak_mb` is 0 if memory was not sampled."""

    examples_per_s: float
    peak_mb: float
    accuracy: float


def build_commands(num_epochs: int) -> dict[str, list[str]]:
    """Return the command line of each method."""
    options = f"--epochs {num_epochs} --batch-size {BATCH_SIZE} --lr {LR} --out run".split()
    torchrun = (
        f"torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node {NUM_RANKS}"
    )
    train = f"mlscale decentral train --algorithm allreduce --gpus {NUM_RANKS} --device cpu"
    task = ["--task", f"{WORKLOAD}:make_task", "--optimizer", "adamw"]
    return {
        BASELINE_NAME: [sys.executable, "-m", *torchrun.split(), str(WORKLOAD), *options],
        MLSCALE_NAME: [sys.executable, "-m", *train.split(), *task, *options],
    }


def read_tree_pss_mb(pid: int) -> float:
    """Return the PSS of a process and all of its descendants."""
    total_mb = 0.0
    with contextlib.suppress(OSError, IndexError):  # the process has exited
        total_mb += int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("Pss:")[1].split()[0])
        total_mb *= 1024 / 1e6
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread has exited
                children = (thread / "children").read_text().split()
                total_mb += sum(read_tree_pss_mb(int(child)) for child in children)
    return total_mb


def measure(command: list[str], *, sample_memory: bool) -> Measurement:
    """Run a command in an empty directory."""
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile("w+") as log:
        start_s, peak_mb = time.perf_counter(), 0.0
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        try:
            while sample_memory and process.poll() is None:
                peak_mb = max(peak_mb, read_tree_pss_mb(process.pid))
                time.sleep(SAMPLE_INTERVAL_S)
            process.wait(TIMEOUT_S)
        finally:
            process.terminate()
        seconds = time.perf_counter() - start_s
        if process.returncode:
            log.seek(0)
            sys.exit(f"{' '.join(command)} failed:\n{log.read()}")
        last = json.loads(Path(directory, "run", "metrics.jsonl").read_text().splitlines()[-1])
    return Measurement(last["step"] * NUM_RANKS * BATCH_SIZE / seconds, peak_mb, last["accuracy"])


def run_rounds(
    commands: dict[str, list[str]], num_rounds: int, *, sample_memory: bool
) -> dict[str, list[Measurement]]:
    """Run each command once per round."""
    measurements: dict[str, list[Measurement]] = {name: [] for name in commands}
    for round_index in range(num_rounds):
        for name in reversed(commands) if round_index % 2 else commands:
            measurements[name].append(measure(commands[name], sample_memory=sample_memory))
    return measurements


def print_table(measurements: dict[str, list[Measurement]], field: str, header: str) -> None:
    """Print one field as a Markdown table, with ratios relative to the baseline."""
    baseline = [getattr(run, field) for run in measurements[BASELINE_NAME]]
    print(f"\n| method | {header}, median | ratio, median (min to max) | test accuracy |")
    print("| --- | ---: | ---: | ---: |")
    for name, runs in measurements.items():
        values = [getattr(run, field) for run in runs]
        ratios = [value / base for value, base in zip(values, baseline, strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        accuracy = statistics.median(run.accuracy for run in runs)
        print(f"| {name} | {statistics.median(values):,.1f} | {ratio} | {accuracy:.3f} |")
    sys.stdout.flush()


def main() -> None:
    """Run the benchmark and print its tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--memory-rounds", type=int, default=1)
    parser.add_argument("--epochs", type=int, default=2)
    args = parser.parse_args()
    print(f"Python {platform.python_version()}, torch {version('torch')}, {platform.machine()}")
    commands = build_commands(args.epochs)
    if args.memory_rounds:
        memory = run_rounds(commands, args.memory_rounds, sample_memory=True)
        print_table(memory, "peak_mb", "peak PSS in MB")
    if args.rounds:
        timing = run_rounds(commands, args.rounds, sample_memory=False)
        print_table(timing, "examples_per_s", "examples per second")


if __name__ == "__main__":
    main()
