"""Make the helper modules in this directory importable, and run jobs in the test process."""

import sys
from pathlib import Path

import pytest

from mlscale.core.engine.attempts import create_job_attempts
from mlscale.core.engine.local import LocalEngine
from mlscale.core.engine.work import THREAD_ENV_VARS, run_job

sys.path.append(str(Path(__file__).parent))


def run_in_process(engine, work, jobs, finished):
    for attempts in create_job_attempts(jobs, finished, engine.max_attempts):
        attempts.start_attempt(("cpu",) if engine.device else ())
        payload, records = attempts.job.payload, list(attempts.records)
        for message in run_job(work, payload, records, engine.threads_per_worker):
            if (event := attempts.handle_message(message)) is not None:
                yield event


@pytest.fixture(autouse=True)
def jobs_in_process(monkeypatch):
    """Skip the startup of worker processes, which the engine's own tests cover."""
    monkeypatch.setattr(LocalEngine, "run", run_in_process)
    for name in THREAD_ENV_VARS:  # jobs set them, so they must be restored
        monkeypatch.setenv(name, "1")
