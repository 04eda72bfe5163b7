"""Measure whole commands, alternate methods over rounds, and format the results.

`RUSAGE_CHILDREN` and `os.wait4` count only descendants that were waited for, which omits the
workers of a fork server. `run_command` therefore runs each command under a small supervisor, this
file as a script, that adopts and waits for every orphan. It requires Linux.

Source: Linux man-pages, PR_SET_CHILD_SUBREAPER(2const) and proc_pid_smaps(5).
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
MIN_SAMPLE_INTERVAL_S = 0.05
# Reading the memory of a large process is slow, so sampling is limited to this fraction of a core.
MAX_SAMPLING_LOAD = 0.01
ORPHAN_TIMEOUT_S = 10.0


class Measurement(NamedTuple):
    """The resource usage and output of one command.

    Attributes:
        wall_s: Time until the command exited.
        cpu_s: User and system time of the command and all its descendants.
        peak_bytes: Peak resident memory of all processes together, with shared pages counted
            once. It is sampled, so a short peak of several processes can be missed.
        max_process_bytes: Exact peak resident memory of the largest process.
        returncode: Exit code, or the negated number of the signal that ended the command.
        stdout: Standard output.
    """

    wall_s: float
    cpu_s: float
    peak_bytes: int
    max_process_bytes: int
    returncode: int
    stdout: str


def run_command(
    command: Sequence[str | Path],
    *,
    env: Mapping[str, str] | None = None,
    cwd: str | Path | None = None,
    timeout_s: float | None = None,
    check: bool = True,
) -> Measurement:
    """Run a command and measure all of its processes.

    Args:
        command: Program and arguments.
        env: Variables added to the current environment.
        cwd: Working directory of the command.
        timeout_s: Wall time after which all processes of the command are killed.
        check: Whether to exit with the command's standard error if it fails or times out.
    """
    if sys.platform != "linux":
        sys.exit("measuring all processes of a command requires Linux")
    arguments = [str(argument) for argument in command]
    with tempfile.NamedTemporaryFile("r") as report:
        supervisor = [sys.executable, "-I", "-S", __file__, report.name, str(timeout_s or "inf")]
        process = subprocess.run(
            [*supervisor, *arguments],
            env={**os.environ, **(env or {})},
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if process.returncode:
            sys.exit(f"{process.stderr}cannot run: {' '.join(arguments)}")
        measurement = Measurement(**json.load(report), stdout=process.stdout)
    if check and measurement.returncode:
        sys.exit(f"{process.stderr}exit code {measurement.returncode}: {' '.join(arguments)}")
    return measurement


def start_fork(function: Callable[..., object], *args: Any) -> int:
    """Call a function in a child process that ends like a script, and return its ID."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    atexit._clear()  # the parent's handlers would remove its temporary files
    code = 0
    try:
        function(*args)
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
        print("" if isinstance(error.code, int | None) else f"{error}\n", end="", file=sys.stderr)
    except BaseException:  # noqa: BLE001 - nothing may return to the parent's code
        traceback.print_exc()
        code = 1
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)


def call_in_fork(function: Callable[..., object], *args: Any) -> int:
    """Call a function in a child process, and return its exit code."""
    return os.waitstatus_to_exitcode(os.waitpid(start_fork(function, *args), 0)[1])


def measure_in_fork(function: Callable[..., object], *args: Any) -> Measurement:
    """Like `run_command`, for a function in a child process that keeps this one's imports."""
    with tempfile.NamedTemporaryFile("r") as report:
        start = functools.partial(start_fork, function, *args)
        if call_in_fork(_supervise, Path(report.name), float("inf"), start):
            sys.exit(f"cannot measure {function.__name__}")
        return Measurement(**json.load(report), stdout="")


def measure_cpu_seconds(function: Callable[[], object]) -> float:
    """Return the CPU time of a call in all threads of this process, excluding other processes."""
    start_s = time.process_time()
    function()
    return time.process_time() - start_s


def alternate[T](
    methods: Mapping[str, Callable[[], T]], num_rounds: int, num_warmup_rounds: int = 0
) -> dict[str, list[T]]:
    """Call every method once per round and return each method's results after the warmup.

    The order is reversed in every other round, so that a drift in the machine's speed affects all
    methods equally.
    """
    results: dict[str, list[T]] = {name: [] for name in methods}
    for index in range(-num_warmup_rounds, num_rounds):
        for name in reversed(list(methods)) if index % 2 else methods:
            result = methods[name]()
            if index >= 0:
                results[name].append(result)
    return results


def format_median_and_range(values: Sequence[float], spec: str = ".2f") -> str:
    """Format a sample as `median (min to max)`, each with the given format specification."""
    return f"{statistics.median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def format_ratios(
    numerators: Sequence[float], denominators: Sequence[float], spec: str = ".2f"
) -> str:
    """Format the median and range of the per-round ratios of two methods."""
    ratios = [a / b for a, b in zip(numerators, denominators, strict=True)]
    return format_median_and_range(ratios, spec)


def _find_descendants() -> list[int]:
    """Return the IDs of this process's descendants."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        with contextlib.suppress(OSError, IndexError):
            parent = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(int(parent), []).append(int(name))
    pids = [os.getpid()]
    for pid in pids:
        pids.extend(children.pop(pid, ()))
    return pids[1:]


def _read_sizes(path: str) -> dict[str, int]:
    """Return the sizes in bytes that a file in /proc lists."""
    rows = (line.split() for line in Path(path).read_text(errors="replace").splitlines())
    return {row[0].rstrip(":"): 1024 * int(row[1]) for row in rows if row[2:] == ["kB"]}


def _sample_memory() -> int:
    """Return the resident memory of all descendants in bytes.

    Anonymous and shared memory is divided among the processes that map it. Mapped files, which are
    mostly libraries, count as in the process with the most: their proportional size would depend
    on unrelated processes.
    """
    total = mapped_files = 0
    for pid in _find_descendants():
        with contextlib.suppress(OSError, KeyError):
            sizes = _read_sizes(f"/proc/{pid}/smaps_rollup")
            total += sizes["Pss_Anon"] + sizes["Pss_Shmem"]
            mapped_files = max(mapped_files, _read_sizes(f"/proc/{pid}/status")["RssFile"])
    return total + mapped_files


class _Monitor(threading.Thread):
    """Samples the memory of all descendants, and kills them after the deadline."""

    def __init__(self, deadline_s: float) -> None:
        super().__init__(daemon=True)
        self.deadline_s = deadline_s
        self.peak_bytes = 0

    def run(self) -> None:
        while True:
            start_s = time.thread_time()
            self.peak_bytes = max(self.peak_bytes, _sample_memory())
            if time.perf_counter() > self.deadline_s:
                for pid in _find_descendants():
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            cost_s = time.thread_time() - start_s
            time.sleep(max(MIN_SAMPLE_INTERVAL_S, cost_s / MAX_SAMPLING_LOAD))


def _supervise(report: Path, timeout_s: float, start: Callable[[], int]) -> None:
    """Start a process, wait for all of its descendants, and write their usage as JSON."""
    libc = ctypes.CDLL(None, use_errno=True)
    for option, value in ((PR_SET_CHILD_SUBREAPER, 1), (PR_SET_PDEATHSIG, signal.SIGTERM)):
        if libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
            raise OSError(ctypes.get_errno(), "prctl failed")
    start_s = time.perf_counter()
    monitor = _Monitor(start_s + timeout_s)
    first_pid = start()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: setattr(monitor, "deadline_s", 0.0))
    monitor.start()
    wall_s, cpu_s, max_process_bytes = 0.0, 0.0, 0
    returncode = None
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status, usage = os.wait4(-1, 0)
            cpu_s += usage.ru_utime + usage.ru_stime
            max_process_bytes = max(max_process_bytes, 1024 * usage.ru_maxrss)
            if pid == first_pid:
                wall_s = time.perf_counter() - start_s
                returncode = os.waitstatus_to_exitcode(status)
                monitor.deadline_s = min(monitor.deadline_s, start_s + wall_s + ORPHAN_TIMEOUT_S)
    fields = {
        "wall_s": wall_s,
        "cpu_s": cpu_s,
        "peak_bytes": max(monitor.peak_bytes, max_process_bytes),
        "max_process_bytes": max_process_bytes,
        "returncode": returncode,
    }
    report.write_text(json.dumps(fields))


if __name__ == "__main__":
    # Python ignores these signals, and `subprocess` would also restore them for the command.
    ignored = (signal.SIGPIPE, signal.SIGXFSZ)
    _supervise(
        Path(sys.argv[1]),
        float(sys.argv[2]),
        lambda: os.posix_spawnp(sys.argv[3], sys.argv[3:], os.environ, setsigdef=ignored),
    )
