"""Run many commands in one process under a memory cap, each only until it has checked its sizes.

`python size_probe.py CASES.json` prints one JSON line per case. A case has the keys `command`,
`preset`, `options` and `num_checks`, and may have `ram_bytes`, a pretend machine that replaces the
cap in the checks. No worker process is ever started.
"""

import contextlib
import json
import multiprocessing.process
import resource
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

from mlscale.commands.base import Invocation, import_reference
from mlscale.commands.execution import execute
from mlscale.commands.registry import get_command
from mlscale.commands.resolution import resolve_config
from mlscale.core.errors import MlscaleError
from mlscale.core.resources import allocations, size_checks
from mlscale.core.resources import limits as resources
from mlscale.core.runs.reporter import SilentReporter

HEADROOM_BYTES = 2_000_000_000
MAX_OPEN_FILES = 1024
MAX_CPU_S = 60
"""Ends a case that runs on. Rejecting a custom task can take 10 s on a slow machine."""


class Stop(BaseException):
    """Ends a case that was not rejected."""


def stop(reason):
    raise Stop(reason)


def set_soft_limit(kind, value):
    hard = resource.getrlimit(kind)[1]
    resource.setrlimit(kind, (value if hard < 0 else min(value, hard), hard))


@contextlib.contextmanager
def stop_after_checks(num_checks):
    original, passed = size_checks.check_sizes, []

    def check_sizes(*args):
        original(*args)
        passed.append(True)
        if len(passed) == num_checks:
            stop("accepted")

    with contextlib.ExitStack() as stack:
        for name, module in list(sys.modules.items()):
            if name.startswith("mlscale.") and vars(module).get("check_sizes") is original:
                stack.enter_context(mock.patch.object(module, "check_sizes", check_sizes))
        yield


def run_case(case):
    command = get_command(case["command"])
    import_reference(command.run)
    if command.name == "qd.run":  # a later import would keep one case's patched `check_sizes`
        import_reference("mlscale.rl.qd.driver:run_search")
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    set_soft_limit(resource.RLIMIT_AS, used_bytes + HEADROOM_BYTES)
    allocations.WORKER_BASE_BYTES = used_bytes  # Workers get the same headroom.
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        stack.enter_context(stop_after_checks(case["num_checks"]))
        if ram_bytes := case.get("ram_bytes"):
            limits = [resources.MemoryLimit("RAM", ram_bytes, ram_bytes)]
            stack.enter_context(
                mock.patch.object(resources, "list_memory_limits", return_value=limits)
            )
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
        try:
            config = resolve_config(command, case["options"], preset=case["preset"])
            invocation = Invocation(command=command, config=config, out=Path(directory, "run"))
            execute(invocation, SilentReporter())
        except MlscaleError as error:
            return {"outcome": error.exit_code, "message": error.message, "hint": error.hint or ""}
        except (Stop, Exception) as error:  # noqa: BLE001 - reported to the test
            return {"outcome": str(error) if isinstance(error, Stop) else repr(error)[:200]}
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            resource.setrlimit(resource.RLIMIT_AS, (resource.getrlimit(resource.RLIMIT_AS)[1],) * 2)
    return {"outcome": "finished"}


if __name__ == "__main__":
    multiprocessing.process.BaseProcess.start = lambda self: stop("started a process")
    signal.signal(signal.SIGPROF, lambda *_: stop("still running"))
    set_soft_limit(resource.RLIMIT_NOFILE, MAX_OPEN_FILES)
    for case in json.loads(Path(sys.argv[1]).read_text()):
        sys.stdout.write(json.dumps(run_case(case)) + "\n")
        sys.stdout.flush()
