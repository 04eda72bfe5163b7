"""Benchmark the startup time of the CLI and the total time of two short training runs.

Usage: python benchmarks/start.py [--rounds 5] [--baseline OTHER_CHECKOUT]

Reports the wall time of whole commands, each in a new process, after one warmup round. With
`--baseline`, runs of another mlscale checkout are interleaved with runs of this one.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

NUM_RUNS = 5_000
COMMANDS = (
    "--help",
    "runs list many",
    "decentral train --graph exp --gpus 8 --epochs 1",
    "batch train --preset tiny",
)


def time_command(command: str, checkout: Path, folder: Path) -> float:
    """Return the wall time in seconds of a command run with the given checkout."""
    environment = {**os.environ, "PYTHONPATH": str(checkout), "PYTHONDONTWRITEBYTECODE": ""}
    arguments = [sys.executable, "-m", "mlscale", *command.split()]
    start_s = time.perf_counter()
    subprocess.run(arguments, cwd=folder, env=environment, capture_output=True, check=True)
    return time.perf_counter() - start_s


def make_runs(checkout: Path, folder: Path) -> None:
    """Fill the directory `many` with hard-linked copies of a real training run."""
    time_command("batch train --preset tiny --out one", checkout, folder)
    for number in range(NUM_RUNS):
        shutil.copytree(folder / "one", folder / "many" / str(number), copy_function=os.link)


def format_median_and_range(values: list[float]) -> str:
    """Format the median, minimum and maximum of a sample."""
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    """Print a row for each command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--baseline", type=Path)
    arguments = parser.parse_args()
    checkouts = [path.resolve() for path in (Path(__file__).parents[1], arguments.baseline) if path]
    print("| `mlscale` | seconds | ratio to baseline |\n| --- | ---: | ---: |")
    with tempfile.TemporaryDirectory() as name:
        make_runs(checkouts[0], Path(name))
        for command in COMMANDS:
            _, *rounds = (
                [time_command(command, checkout, Path(name)) for checkout in checkouts]
                for _ in range(arguments.rounds + 1)
            )
            ratio = (
                format_median_and_range([own / other for own, other in rounds])
                if arguments.baseline
                else ""
            )
            print(
                f"| `{command}` | {format_median_and_range([times[0] for times in rounds])} | "
                f"{ratio} |"
            )


if __name__ == "__main__":
    main()
