"""The guesses that a run has made about its data: columns, objective and the files of each split.

A run keeps them in its manifest, and resuming uses them instead of guessing again. An improved
rule for detecting columns therefore cannot change a run that has begun. For example:

    "decisions": {"the columns of reviews.csv #5c1f09aa": {"text": "review", "labels": ["stars"]}}

Worker processes read the same manifest, whose path they inherit in the environment. A worker on a
host without that file guesses, and its examples are then compared with the driver's.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.recorder import get_active_recorder
from mlscale.core.system.environment import override_environment

MANIFEST_ENV_VAR = "_MLSCALE_DECISIONS"
COPIES_QUESTION = "whether copies of held-out examples are left out of training"
_is_guessing = ContextVar("is_guessing", default=False)


def reuse_decisions(manifest: Path | None) -> AbstractContextManager[None]:
    """Make `decide` answer from a run's manifest inside a block, also in child processes."""
    return override_environment({MANIFEST_ENV_VAR: str(manifest.absolute()) if manifest else ""})


def decide(question: str, guess: Callable[[], Any], *, evidence: Any = None) -> Any:
    """Return the answer that the resumed run has recorded, or else record that of `guess`.

    Stored runs depend on the wording of the question and on the form of the answer.

    Args:
        question: Names the decision and its input, e.g. "the columns of reviews.csv".
        guess: Returns the answer as JSON values. A recorded tuple comes back as a list. Decisions
            within `guess` are steps toward its answer, and are not recorded.
        evidence: The options, column names or file names that the answer depends on, as JSON
            values. With other evidence, it is another question.
    """
    if _is_guessing.get():
        return guess()
    question = question.replace(os.sep, "/")  # a run from Windows may be resumed on Linux
    if evidence is not None:
        question += f" #{hashlib.sha256(json.dumps(evidence).encode()).hexdigest()[:8]}"
    stored = _read_stored_decisions()
    if question in stored:
        return stored[question]
    token = _is_guessing.set(True)
    try:
        answer = guess()
    finally:
        _is_guessing.reset(token)
    if recorder := get_active_recorder():
        recorder.add_decision(question, answer)
        recorder.flush()
    return answer


@pause_file_tracking()  # A torchrun rank without a run directory would take it for an input.
def _read_stored_decisions() -> dict[str, Any]:
    manifest = os.environ.get(MANIFEST_ENV_VAR)
    if not manifest or not Path(manifest).is_file():
        return {}
    return dict(json.loads(Path(manifest).read_bytes()).get("decisions", {}))
