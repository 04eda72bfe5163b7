"""How long the command line takes to answer, and a short training from start to end.

Run: python benchmarks/start.py [--rounds 5] [--beside OTHER_CHECKOUT]

Wall time of whole commands, each in a new process, after one round that fills the caches of the
disk and of Python. With `--beside`, another checkout of mlscale takes turns with this one.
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


def seconds_of(command: str, checkout: Path, folder: Path) -> float:
    """Return how long a command of a checkout takes in a folder."""
    environment = {**os.environ, "PYTHONPATH": str(checkout), "PYTHONDONTWRITEBYTECODE": ""}
    arguments = [sys.executable, "-m", "mlscale", *command.split()]
    began_s = time.perf_counter()
    subprocess.run(arguments, cwd=folder, env=environment, capture_output=True, check=True)
    return time.perf_counter() - began_s


def make_runs(checkout: Path, folder: Path) -> None:
    """Fill `many` with copies of a real training run; their files are links to its files."""
    seconds_of("batch train --preset tiny --out one", checkout, folder)
    for number in range(NUM_RUNS):
        shutil.copytree(folder / "one", folder / "many" / str(number), copy_function=os.link)


def spread(values: list[float]) -> str:
    """Return a median with the smallest and largest value."""
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    """Print a row for each command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--beside", type=Path)
    arguments = parser.parse_args()
    checkouts = [one.resolve() for one in (Path(__file__).parents[1], arguments.beside) if one]
    print("| `mlscale` | seconds | of the other checkout's time |\n| --- | ---: | ---: |")
    with tempfile.TemporaryDirectory() as name:
        make_runs(checkouts[0], Path(name))
        for command in COMMANDS:
            _, *rounds = (
                [seconds_of(command, checkout, Path(name)) for checkout in checkouts]
                for _ in range(arguments.rounds + 1)
            )
            ratio = spread([own / other for own, other in rounds]) if arguments.beside else ""
            print(f"| `{command}` | {spread([times[0] for times in rounds])} | {ratio} |")


if __name__ == "__main__":
    main()
