"""Settings and hooks shared by all tests."""

import gc
import os
import signal
import sys
import tempfile
from pathlib import Path

import pytest
import runner
import shortcuts
import strict_device
from hypothesis import HealthCheck, settings
from platforms import IS_WINDOWS, SYMLINK_PRIVILEGE_WINERROR, use_posix_text_defaults

import mlscale
from mlscale.core.system.garbage_collection import freeze_objects
from mlscale.core.system.interrupts import TERMINATION_SIGNALS

STARTUP_ENVIRONMENT = pytest.StashKey[dict[str, str]]()

# Tests never download. pytest-xdist already runs one worker per core, so more threads would only
# compete for them; where a command asks for several, idle ones must sleep instead of spinning.
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(name, "1")
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

if IS_WINDOWS:
    use_posix_text_defaults()

# Disable deadlines, which depend on machine load, and use the same examples in every run.
settings.register_profile(
    "steady",
    settings(),
    deadline=None,
    derandomize=True,
    max_examples=40,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("thorough", settings.get_profile("steady"), max_examples=200)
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
    parser.addoption(
        "--gpu", action="store_true", help="Do not hide the machine's GPUs, for tests/gpu."
    )


def pytest_configure(config: pytest.Config) -> None:
    # By default pytest-xdist starts with the files that have the most tests, which leaves the
    # long end-to-end files for last and one worker idle. Collection order runs them early.
    config.option.loadscopereorder = False
    # Other tests expect `--device auto` to give the CPU's results.
    if not config.getoption("--gpu"):
        os.environ["CUDA_VISIBLE_DEVICES"] = strict_device.HIDDEN_GPUS
    shortcuts.cache_command_setup()
    os.fsync = lambda fd: None  # No test can cut the power, and a flush takes milliseconds.
    # Ray's default directory is shared with other users and with the user's own clusters. This
    # one is not under pytest's, whose paths are too long for Unix sockets.
    ray_dir = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    os.environ["RAY_TMPDIR"] = ray_dir.name
    config.add_cleanup(ray_dir.cleanup)
    config.stash[STARTUP_ENVIRONMENT] = dict(os.environ)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Use the fork server for slow tests. The others start too few processes to repay its start."""
    config = session.config
    markers = {marker.name for item in session.items for marker in item.iter_markers()}
    is_wanted = markers & {"slow", "nightly"} or config.getoption("--gpu")
    if runner.HAS_FORK_SERVER and is_wanted and not config.getoption("--no-fork-server"):
        client = runner.fork_server.Client(config.stash[STARTUP_ENVIRONMENT])
        runner.fork_server.install(client)
        config.add_cleanup(client.close)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude imported modules from garbage collection, which would traverse them repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        freeze_objects()
        gc.set_threshold(20_000)  # The default of 700 allocations makes imports much slower.
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With `-m slow`, do not import the several hundred test files that never use that marker."""
    if config.option.markexpr == "slow" and collection_path.match("test_*.py"):
        return "mark.slow" not in collection_path.read_text(encoding="utf-8") or None
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the nightly tests unless `-m` names them, so that `-m slow` is what CI runs."""
    if "nightly" not in config.option.markexpr:
        nightly = [item for item in items if item.get_closest_marker("nightly")]
        items[:] = [item for item in items if not item.get_closest_marker("nightly")]
        config.hook.pytest_deselected(items=nightly)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Render figures only for tests that ask for it. As a hook, this precedes all fixtures."""
    renders_figures = item.get_closest_marker("renders_figures") is not None
    shortcuts.set_figure_rendering(renders_figures)
    runner.MLSCALE = runner.UNMODIFIED_MLSCALE if renders_figures else (shortcuts.__file__,)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo):
    """Skip a test that may not create a symbolic link on Windows, unless mlscale needs the link."""
    error = call.excinfo.value if call.excinfo else None
    if getattr(error, "winerror", None) == SYMLINK_PRIVILEGE_WINERROR:
        package = Path(mlscale.__file__).parent
        if not any(Path(entry.path).is_relative_to(package) for entry in call.excinfo.traceback):
            skip = pytest.CallInfo.from_call(lambda: pytest.skip("needs symbolic links"), call.when)
            call.excinfo = skip.excinfo
    return (yield)


@pytest.fixture(scope="session", autouse=True)
def stop_ignoring_signals() -> None:
    """Handle the signals that `nohup` or a script's background job starts out ignoring.

    Child processes inherit an ignored signal, and mlscale leaves it ignored, so signal tests would
    fail or hang. A handler is not inherited, and an empty one still lets pytest survive a hangup.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for signum in TERMINATION_SIGNALS:
        if signal.getsignal(signum) == signal.SIG_IGN:
            signal.signal(signum, lambda *_: None)


@pytest.fixture(scope="module", autouse=True)
def _forget_remote_code():
    """Transformers imports remote code as one package, which would stay in a test's own cache."""
    yield
    package = "transformers_modules"
    sys.path[:] = [entry for entry in sys.path if not Path(entry, package).is_dir()]
    if package in sys.modules:
        for name in [name for name in sys.modules if name.startswith(package)]:
            del sys.modules[name]
