"""Settings and hooks shared by all tests."""

import gc
import os
import signal

import pytest
import runner
from hypothesis import HealthCheck, settings

# Tests never download. pytest-xdist already runs one worker per core, so more threads would only
# compete for them; where a command asks for several, idle ones must sleep instead of spinning.
os.environ["HF_HUB_OFFLINE"] = "1"
for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(name, "1")
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# A shell that starts pytest in the background ignores SIGINT. Child processes would inherit that,
# and the Ctrl-C tests would hang.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Disable deadlines, which depend on machine load, and use the same examples in every run.
settings.register_profile(
    "steady",
    settings(),
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("steady")


def pytest_xdist_auto_num_workers() -> int:
    """Return the number of workers for `-n auto`. Each one takes seconds to import torch."""
    return min(4, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 2)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--no-fork-server",
        action="store_true",
        help="Start a fresh interpreter for every command and worker process.",
    )


def pytest_configure(config: pytest.Config) -> None:
    # By default pytest-xdist starts with the files that have the most tests, which leaves the
    # long end-to-end files for last and one worker idle. Collection order runs them early.
    config.option.loadscopereorder = False
    if runner.HAS_FORK_SERVER and not config.getoption("--no-fork-server"):
        client = runner.fork_server.Client(dict(os.environ))
        runner.fork_server.install(client)
        config.add_cleanup(client.close)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude imported modules from garbage collection, which would traverse them repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture
def blank_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write empty figure files, both in this process and in commands started by `runner`."""
    import blank_figures

    for name, replacement in blank_figures.REPLACEMENTS.items():
        monkeypatch.setattr(blank_figures.figures, name, replacement)
    monkeypatch.setattr(runner, "MLSCALE", (blank_figures.__file__,))
