"""Make the helper modules in this directory importable, and run jobs in the test process."""

import sys
from pathlib import Path

import pytest
from inline_engine import run_in_process

from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.work import THREAD_ENV_VARS

sys.path.append(str(Path(__file__).parent))


@pytest.fixture(autouse=True)
def jobs_in_process(monkeypatch):
    """Skip the startup of worker processes, which the engine's own tests cover."""
    monkeypatch.setattr(LocalEngine, "run", run_in_process)
    for name in THREAD_ENV_VARS:  # jobs set them, so they must be restored
        monkeypatch.setenv(name, "1")
