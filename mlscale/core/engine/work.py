"""Worker-side execution of a job, shared by all engines."""

from __future__ import annotations

import importlib
import os
import pickle
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from mlscale.core.engine.children import terminate_forked_children
from mlscale.core.engine.job_files import FileChunk, split_into_chunks
from mlscale.core.engine.jobs import JobFiles, Progress, Record, WorkFunction
from mlscale.core.errors import MlscaleError, WorkFailed, summarize_error
from mlscale.core.inputs.recorder import WorkerInputReport, record_inputs
from mlscale.core.resources.devices import activate_device
from mlscale.core.resources.graph_outcomes import GraphOutcome, receive_graph_outcomes
from mlscale.core.resources.out_of_memory import translate_out_of_memory
from mlscale.core.user_code.modules import user_code_scope
from mlscale.core.user_code.protection.guard import protect_user_files

THREAD_ENV_VARS = (
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)


@dataclass(frozen=True, slots=True)
class JobDoneMessage:
    """A worker's final message when its job completed."""


@dataclass(frozen=True, slots=True)
class JobFailureMessage:
    """A worker's final message when its job raised an error."""

    error: MlscaleError
    traceback: str = ""


WorkerMessage = (
    GraphOutcome
    | Record
    | Progress
    | FileChunk
    | None
    | JobDoneMessage
    | JobFailureMessage
    | WorkerInputReport
)


def run_job(
    work: str,
    payload: Mapping[str, Any],
    finished: Sequence[Record],
    num_threads: int,
    devices: Sequence[str] = (),
) -> Iterator[WorkerMessage]:
    """Run one job and yield its items, then `JobDoneMessage` or `JobFailureMessage`. Never raises.

    Each item is preceded by a report of the inputs that the job has read since the last one.

    Args:
        work: The work function, as "module:function".
        payload: The job's payload.
        finished: Existing records, which the job must not repeat.
        num_threads: Number of threads that numerical libraries may use.
        devices: The devices that the engine has assigned to the job.
    """
    yield None  # Send a heartbeat before a potentially slow import.
    graph_outcomes: list[GraphOutcome] = []
    try:
        limit_threads(num_threads)
        if devices:
            activate_device(devices[0])
        with (
            user_code_scope(),
            protect_user_files(),
            terminate_forked_children(),
            record_inputs() as inputs,
            receive_graph_outcomes(graph_outcomes.append),
        ):
            for item in load_work_function(work)(payload, finished):
                _validate_item(item)
                if report := inputs.take_report():
                    yield report
                while graph_outcomes:
                    yield graph_outcomes.pop(0)
                if isinstance(item, JobFiles):
                    yield from split_into_chunks(item)
                else:
                    yield item
        yield JobDoneMessage()
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the driver reports every error
        yield make_failure_message(error)


def load_work_function(work: str) -> WorkFunction:
    """Import the work function named by a "module:function" string."""
    module, _, function = work.partition(":")
    return cast("WorkFunction", getattr(importlib.import_module(module), function))


def get_thread_env_vars(num_threads: int) -> dict[str, str]:
    """Return environment variables that limit the threads of numerical libraries loaded later."""
    return dict.fromkeys(THREAD_ENV_VARS, str(num_threads))


def limit_threads(num_threads: int) -> None:
    """Limit the thread count of numerical libraries, including an already imported torch."""
    os.environ.update(get_thread_env_vars(num_threads))
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(num_threads)


def make_failure_message(error: BaseException) -> JobFailureMessage:
    """Convert an exception to a failure message, with a traceback if it was unexpected."""
    trace = "".join(traceback.format_exception(error))
    if out_of_memory := translate_out_of_memory(error):
        return JobFailureMessage(out_of_memory, trace)
    if isinstance(error, MlscaleError) and _survives_pickling(error):
        return JobFailureMessage(error, trace if error.__cause__ else "")
    return JobFailureMessage(WorkFailed(summarize_error(error)), trace)


def _survives_pickling(error: MlscaleError) -> bool:
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301 - the bytes are created on this line
    except Exception:  # noqa: BLE001 - a subclass may break it in any way
        return False
    return True


def _validate_item(item: object) -> None:
    """Reject yielded items that are not JSON records in the worker, so that only this job fails."""
    if item is None or isinstance(item, JobFiles):
        return
    values = item.values if isinstance(item, Progress) else item
    if not isinstance(values, dict):
        raise TypeError(f"a job must yield a record, Progress, JobFiles or None, got {item!r}")
    for key, value in values.items():
        if not isinstance(key, str) or not isinstance(value, str | int | float | None):
            raise TypeError(
                f"record values must be JSON scalars with string keys, got {key!r}: {value!r}"
            )
