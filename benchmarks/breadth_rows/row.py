"""The definition of a row of `breadth.py`, and its measurement."""

from __future__ import annotations

import functools
import gc
import importlib
import os
import shlex
import shutil
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from helpers.measure import alternate, call_in_fork, measure_in_fork, start_fork
from helpers.tiny_mode import IS_TINY

InputWriter = Callable[[int], None]
"""Writes an input of some size into the working directory."""
Job = str | Callable[[int], object]
"""The arguments of `mlscale`, in which `{size}` is replaced, or a function of the size."""

WORKLOADS = Path(__file__).resolve().with_name("workloads.py")
MIN_USUAL_S = 1.0
MIN_USUAL_FRACTION = 0.5
"""Of the smallest job's time. The variation of a long startup would otherwise hide the rest."""
MAX_USUAL_FACTOR = 1.6
MAX_SIZE_ATTEMPTS = 4
SIZE_FILE = "size.txt"
OUTPUT_DIR = "out"
INITIAL_OUTPUT_DIR = "initial_out"
"""If an input has this directory, each job starts with a copy of it as its output directory."""
BASE_LIBRARIES = ("numpy", "matplotlib.figure")
TORCH_LIBRARIES = (*BASE_LIBRARIES, "torch", "torch._dynamo")
TRANSFORMERS_LIBRARIES = (
    *TORCH_LIBRARIES,
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.modeling_auto",
    "transformers.trainer",
)


def write_nothing(size: int) -> None:
    """The input of a job that generates its data in memory."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """A job of mlscale and its plain script. Both run in the directory of their input.

    Attributes:
        name: Names the row in the table and for `--only`.
        job: The job of mlscale.
        unit: What the size counts.
        usual: The first guess of the size that takes `MIN_USUAL_S` more than the smallest job.
        max_usual: The upper limit of that size, which memory or the disk sets.
        smallest: The size of the smallest input.
        write: Writes the input.
        plain: The script that a user would write, if a few lines can do the job.
        plain_job: What that script does, and what it omits.
        libraries: Modules that are imported before the fork, which saves time and noise.
    """

    name: str
    job: Job
    unit: str
    usual: int
    max_usual: int = sys.maxsize
    smallest: int = 1
    write: InputWriter = write_nothing
    plain: Callable[[int], object] | None = None
    plain_job: str = ""
    libraries: tuple[str, ...] = BASE_LIBRARIES


def import_libraries(names: tuple[str, ...]) -> None:
    """Import modules, and keep the garbage collector from copying their pages after a fork."""
    for name in names:
        importlib.import_module(name)
    gc.freeze()


def prepare_input(write: InputWriter, size: int, root: Path) -> Path:
    """Return the directory of an input, which is written only once."""
    directory = root / f"{write.__name__.removeprefix('write_')}-{size}"
    if not (directory / SIZE_FILE).exists():
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        if call_in_fork(_run_job, write, size, directory):
            raise ChildProcessError(directory)
        (directory / SIZE_FILE).write_text(str(size))
    return directory


def link_input(write: InputWriter, size: int, name: str) -> None:
    """Make a file or directory of another input part of the one that is being written."""
    directory = prepare_input(write, size, Path.cwd().parent)
    Path(name).symlink_to(Path("..", directory.name, name))  # valid if all inputs are moved


def run_mlscale(arguments: str) -> None:
    """Run a command in this process, as a step of writing an input."""
    from mlscale.cli.main import run_command

    if code := run_command(shlex.split(arguments)):
        sys.exit(code)


def run_on_two_ranks(function: Callable[[], object]) -> None:
    """Run a function here and in a child process, with the variables that torchrun would set."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

    def run(rank: int) -> None:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE="2")
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE="2")
        function()

    child = start_fork(run, 1)
    run(0)
    if os.waitpid(child, 0)[1]:
        sys.exit("rank 1 failed")


def _run_job(job: Job, size: int, directory: Path) -> None:
    os.chdir(directory)
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    with (directory.parent / f"{directory.name}.log").open("w") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())
    if isinstance(job, str):
        from mlscale.cli.main import main

        sys.argv = [
            "mlscale",
            *(word.format(size=size, workloads=WORKLOADS) for word in job.split()),
        ]
        main()
    else:
        job(size)


def _fill_page_cache(directory: Path) -> None:
    """Read an input's top-level files, so that the first job does not pay for the disk."""
    for path in filter(Path.is_file, directory.iterdir()):
        with path.open("rb") as file:
            while file.read(1 << 20):
                pass


def measure_job(job: Job, write: InputWriter, size: int, root: Path) -> dict[str, float]:
    """Return the CPU time and peak memory of a job and its child processes."""
    directory = prepare_input(write, size, root)
    output = directory / OUTPUT_DIR
    shutil.rmtree(output, ignore_errors=True)
    if (directory / INITIAL_OUTPUT_DIR).exists():
        shutil.copytree(directory / INITIAL_OUTPUT_DIR, output)
    else:
        output.mkdir()
    _fill_page_cache(directory)
    measurement = measure_in_fork(_run_job, job, size, directory)
    shutil.rmtree(output, ignore_errors=True)
    if measurement.returncode:
        raise ChildProcessError(directory)
    return {"cpu_s": measurement.cpu_s, "peak_mb": measurement.peak_bytes / 1e6}


def _measure_smallest(job: Job, row: Row, root: Path) -> dict[str, float]:
    """Return the lower usage of two runs, since the first may compile bytecode or fill a cache."""
    runs = [measure_job(job, row.write, row.smallest, root) for _ in range(1 if IS_TINY else 2)]
    return {key: min(run[key] for run in runs) for key in runs[0]}


def _find_usual_size(row: Row, smallest_s: float, root: Path) -> tuple[int, dict[str, float]]:
    """Return a size that takes measurably longer than the smallest, and its usage."""
    low_s = max(MIN_USUAL_S, MIN_USUAL_FRACTION * smallest_s)
    high_s = MAX_USUAL_FACTOR * low_s
    size = row.usual
    for attempt in range(1, MAX_SIZE_ATTEMPTS + 1):
        usage = measure_job(row.job, row.write, size, root)
        added_s = usage["cpu_s"] - smallest_s
        factor = (low_s + high_s) / 2 / max(added_s, low_s / 4)
        next_size = round(float(f"{row.smallest + (size - row.smallest) * factor:.2g}"))
        next_size = min(max(next_size, row.smallest + 1), row.max_usual)
        if low_s <= added_s <= high_s or next_size == size or attempt == MAX_SIZE_ATTEMPTS:
            break
        size = next_size
    return size, usage


def repeat_row(
    row: Row, sizes: list[int], root: Path, num_rounds: int
) -> dict[str, list[list[float]]]:
    """Return each round's CPU seconds by size, for "mlscale" and "plain", which alternate."""

    def measure_sizes(job: Job) -> list[float]:
        return [measure_job(job, row.write, size, root)["cpu_s"] for size in sizes]

    jobs = {"mlscale": row.job, "plain": row.plain}
    methods = {name: functools.partial(measure_sizes, job) for name, job in jobs.items() if job}
    return alternate(methods, num_rounds)


def measure_row(row: Row, root: Path) -> dict[str, Any] | None:
    """Return a row's three sizes and the measurements at each, or print why a job failed."""
    try:
        smallest = _measure_smallest(row.job, row, root)
        if IS_TINY:
            plain = row.plain and [_measure_smallest(row.plain, row, root)] * 3
            return {"sizes": [row.smallest] * 3, "mlscale": [smallest] * 3, "plain": plain}
        size, usual = _find_usual_size(row, smallest["cpu_s"], root)
        # It is the part beyond the smallest input that is ten times as large.
        sizes = [row.smallest, size, row.smallest + 10 * (size - row.smallest)]
        large = measure_job(row.job, row.write, sizes[-1], root)
        plain = row.plain and [
            _measure_smallest(row.plain, row, root),
            *(measure_job(row.plain, row.write, size, root) for size in sizes[1:]),
        ]
    except ChildProcessError as error:
        print(f"{row.name} failed:\n{Path(f'{error}.log').read_text()[-1500:]}", file=sys.stderr)
        return None
    return {"sizes": sizes, "mlscale": [smallest, usual, large], "plain": plain}
