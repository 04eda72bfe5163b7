"""Training and quantization on one GPU, each job followed by its peer, one process at a time.

    python benchmarks/gpu.py DIRECTORY [--only 'replicas-*'] [--python mjlab=venv/bin/python]

Each row is printed and appended to DIRECTORY/rows.jsonl when its process ends. A repeated command
skips the rows that succeeded. Nothing is downloaded: the models have real shapes and random
weights, and the 8B jobs need 40 GB of disk space.

The peers are mjlab, qdax, trl and llmcompressor. One that is not installed is omitted. mjlab needs
an older MuJoCo than mlscale, so give it an environment of its own with `--python`.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import sys
from fnmatch import fnmatchcase
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from gpu_jobs.catalog import Job, Program, make_jobs
from gpu_jobs.commands import OUT
from gpu_jobs.inputs import INPUT_NAMES, write_input
from helpers.measure import Measurement, format_median_and_range, measure_in_fork, run_command
from helpers.tiny_mode import IS_TINY, parse_arguments, report_omitted_peer

SCRIPT = Path(__file__).resolve()
ROWS_FILE, REPORT_FILE, LOG_DIR = Path("rows.jsonl"), Path("report.json"), Path("logs")
ENV = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "MUJOCO_GL": "disable"}
TINY_PRELOADS = ("transformers.modeling_utils", "torch._dynamo", "mlscale.cli.main")


def run_child(name: str, program_name: str = "") -> None:
    """Write an input, or run one program of a job. Its output goes to a log file."""
    with (LOG_DIR / f"{name} {program_name}".strip()).open("w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    if name in INPUT_NAMES:
        write_input(name)
        return
    program = next(item for item in make_jobs()[name].programs if item.name == program_name)
    rates = program.function()
    import torch

    gpu_bytes = torch.cuda.max_memory_allocated() if torch.cuda.is_initialized() else 0
    REPORT_FILE.write_text(json.dumps({"rates": rates, "torch_gpu_bytes": gpu_bytes}))


def measure_child(python: str, timeout_s: float | None, *names: str) -> Measurement:
    """Call `run_child` in a new process. Tiny mode forks, which saves the imports."""
    if IS_TINY and python == sys.executable:
        return measure_in_fork(run_child, *names)
    return run_command([python, SCRIPT, ".", "--child", *names], timeout_s=timeout_s, check=False)


def measure_program(name: str, program: Program, python: str, timeout_s: float) -> dict[str, Any]:
    """Run a program, and return its row."""
    shutil.rmtree(OUT, ignore_errors=True)
    measurement = measure_child(python, timeout_s, name, program.name)
    shutil.rmtree(OUT, ignore_errors=True)
    row = {"job": name, "program": program.name, "wall_s": measurement.wall_s}
    if measurement.returncode:
        return row | {"error": "timed out" if measurement.wall_s >= timeout_s else "failed"}
    return row | {"host_bytes": measurement.peak_bytes} | json.loads(REPORT_FILE.read_text())


def format_row(row: dict[str, Any], job: Job) -> str:
    """Format a row as Markdown."""
    cells = [row["job"], row["program"]]
    if "error" in row:
        cells += [f"{row['error']}; see {LOG_DIR}/", f"{row['wall_s']:.1f}", "", ""]
    else:
        rate = f"{format_median_and_range(row['rates'], ',.0f')} {job.unit}" if job.unit else ""
        sizes = (f"{row[key] / 1e9:.1f}" for key in ("torch_gpu_bytes", "host_bytes"))
        cells += [rate, f"{row['wall_s']:.1f}", *sizes]
    return f"| {' | '.join(cells)} |"


def run_jobs(jobs: dict[str, Job], pythons: dict[str, str], timeout_s: float) -> bool:
    """Print the row of each program, and return whether all of them succeeded."""
    stored = map(json.loads, ROWS_FILE.read_text().splitlines()) if ROWS_FILE.exists() else []
    rows = {(row["job"], row["program"]): row for row in stored if "error" not in row}
    print("| Job | Program | Throughput | Whole process (s) | torch on GPU (GB) | Host (GB) |")
    print("| --- | --- | ---: | ---: | ---: | ---: |", flush=True)
    for name, job in jobs.items():
        for program in job.programs:
            if program.module and program.module not in pythons and not find_spec(program.module):
                report_omitted_peer(program.module, "it is not installed")
                continue
            key = name, program.name
            if key not in rows:
                write_missing_inputs(job)
                python = pythons.get(program.module or "", sys.executable)
                rows[key] = measure_program(name, program, python, timeout_s)
                with ROWS_FILE.open("a") as file:
                    print(json.dumps(rows[key]), file=file)
            print(format_row(rows[key], job), flush=True)
    return not any("error" in row for row in rows.values())


def write_missing_inputs(job: Job) -> None:
    """Write the inputs in other processes, so that this one never holds GPU memory."""
    for name in job.inputs:
        if not Path(name).exists() and measure_child(sys.executable, None, name).returncode:
            sys.exit(f"cannot write {name}; see {(LOG_DIR / name).resolve()}")


def main() -> None:
    """Run the selected jobs in the given directory."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=Path, help="Holds the inputs, the rows and the logs.")
    parser.add_argument("--only", action="append", help="Glob pattern of job names; repeatable.")
    parser.add_argument(
        "--python", action="append", default=[], metavar="MODULE=PATH", help="A peer's interpreter."
    )
    parser.add_argument("--timeout", type=float, default=3_600, help="Seconds per process.")
    parser.add_argument("--child", nargs="+", help=argparse.SUPPRESS)
    args = parse_arguments(parser)
    if args.child:
        run_child(*args.child)
        return
    all_jobs, jobs = make_jobs(), {}
    for pattern in args.only or ["*"]:
        matches = {name: job for name, job in all_jobs.items() if fnmatchcase(name, pattern)}
        jobs |= matches or parser.error(f"{pattern} matches none of: {', '.join(all_jobs)}")
    pairs = (item.partition("=") for item in args.python)
    pythons = {module: str(Path(path).absolute()) for module, _, path in pairs}
    directory = args.directory / "tiny" if IS_TINY else args.directory
    (directory / LOG_DIR).mkdir(parents=True, exist_ok=True)
    os.chdir(directory)
    os.environ.update(ENV)
    for name in TINY_PRELOADS if IS_TINY else ():
        importlib.import_module(name)
    sys.exit(not run_jobs(jobs, pythons, args.timeout))


if __name__ == "__main__":
    main()
