"""Which changed inputs a sweep accepts: those on which none of its results depends.

- A sweep starts again if it has no record, or if its code has made every job fail.
- A custom method without a finished job can change freely. Its unfinished jobs start again.
- A Python file can change in the statements that no stored work can use. See `find_used_code`.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import Fingerprint
from mlscale.core.inputs.methods import SHARED, MethodInputs, SweepInputs, is_code
from mlscale.core.inputs.recorder import CHANGED_INPUT_HINT
from mlscale.core.inputs.used_code import find_used_code
from mlscale.core.inputs.user_files import MODULE_DIGEST_PREFIX
from mlscale.core.runs.files import RunPolicy, has_reusable_state
from mlscale.core.runs.manifest import (
    RunManifest,
    find_changed_inputs,
    read_manifest,
    reject_changes,
)
from mlscale.core.runs.migration.method_inputs import read_sweep_inputs

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


CHANGED_CODE_HINT = (
    "the edit may affect stored training runs, as may any new top-level statement other than a "
    "definition or an import; restore the file and put new code into another one, or restart with "
    "--overwrite or another --out DIR"
)


@runtime_checkable
class MethodSweepConfig(Protocol):
    """The config of a sweep whose jobs name their custom methods in `Job.methods`."""

    def list_shared_code(self) -> list[str]:
        """Return the references to the user's code that every job loads, such as its task."""


def needs_restart(run_path: Path, config: DataclassInstance, policy: RunPolicy) -> bool:
    """Return whether a sweep has no result, and cannot resume because an input has changed.

    Checkpoints and the records of failed jobs are given up only for a change to the user's code, or
    to the files that it reads.
    """
    is_sweep = hasattr(config, "seeds")
    manifest = (
        read_manifest(run_path) if is_sweep and has_reusable_state(run_path, policy) else None
    )
    log = run_path / "metrics.jsonl"
    has_records = log.is_file() and log.stat().st_size > 0
    if manifest is None or (has_records and not manifest.has_only_failed_jobs):
        return False
    if isinstance(config, MethodSweepConfig):
        with contextlib.suppress(UserError):
            verify_sweep_inputs(run_path, manifest, config)
            return False
    current = find_changed_inputs(run_path, manifest)
    changed = [item for item in manifest.inputs if item.name in current]
    if policy.copies_inputs:
        changed = [item for item in changed if current[item.name] is not None]
    has_progress = has_records or any(run_path.glob("**/*.safetensors"))
    return bool(changed) and (not has_progress or all(item.is_observed for item in changed))


def verify_sweep_inputs(
    run_path: Path, manifest: RunManifest, config: MethodSweepConfig
) -> RunManifest:
    """Return a sweep's manifest with the present inputs, and without its outdated methods.

    Raises:
        UserError: A change may affect the shared inputs, or a method that has a result.
    """
    stored = {item.name: item for item in manifest.inputs}
    changed = find_changed_inputs(run_path, manifest)
    sweep = read_sweep_inputs(manifest, config.list_shared_code())
    by_method = {}
    outdated_jobs = list(sweep.outdated_jobs)
    for key, method in sweep.by_method.items():
        changes = {name: changed[name] for name in method.inputs if name in changed}
        data_changes = {name: changes[name] for name in changes if not is_code(stored[name])}
        updated: MethodInputs | None = method
        if changes:
            updated = None if data_changes else _accept_edits(method, stored)
        if updated is not None:
            by_method[key] = updated
        elif key == SHARED or method.has_result:
            reject_changes(run_path, manifest, data_changes)
            reject_changes(run_path, manifest, changes, _explain_rejection(changes))
        else:
            outdated_jobs += method.jobs
    inputs = _select_used_inputs(manifest, by_method.values(), changed)
    methods = SweepInputs(by_method, sorted(set(outdated_jobs)))
    return dataclasses.replace(manifest, inputs=inputs, methods=methods)


def _accept_edits(method: MethodInputs, stored: Mapping[str, Fingerprint]) -> MethodInputs | None:
    """Return a method's inputs after its files were edited, or None if that may affect it."""
    used = find_used_code(method.references)
    if used is None or used.digest != method.code:
        return None
    inputs = {
        name: digest
        for name, digest in method.inputs.items()
        if name not in stored or not is_code(stored[name])
    }
    updated = dataclasses.replace(method, inputs=inputs, code="")
    updated.update_code({})
    return updated if updated.code == method.code else None


def _explain_rejection(changes: Iterable[str]) -> str:
    """Return the hint for edited Python files. One that is invalid could not be compared."""
    for name in changes:
        try:
            ast.parse(Path(name).read_bytes())
        except SyntaxError as error:
            return f"fix the syntax error at {name}:{error.lineno}: {error.msg}"
        except OSError:
            return CHANGED_INPUT_HINT
    return CHANGED_CODE_HINT


def _select_used_inputs(
    manifest: RunManifest,
    methods: Iterable[MethodInputs],
    changed: Mapping[str, Fingerprint | None],
) -> tuple[Fingerprint, ...]:
    """Return the present fingerprints of the inputs that the remaining methods use."""
    used = {name: digest for method in methods for name, digest in method.inputs.items()}
    # A module's digest is that of its file, whose edit has been accepted.
    edits = {item.digest: used.get(item.name) for item in manifest.inputs if item.name in changed}
    inputs = {}
    for item in manifest.inputs:
        if item.name.startswith(MODULE_DIGEST_PREFIX) and item.kind == "digest":
            if item.name in used:
                digest = edits.get(item.digest) or item.digest
                inputs[item.name] = dataclasses.replace(item, digest=digest)
        elif item.kind == "digest" or (item.name in used and item.name not in changed):
            inputs[item.name] = item
    for name, digest in used.items():
        if name not in inputs:  # an edited module, or one that an edited module now imports
            inputs[name] = Fingerprint(name=name, kind="file", digest=digest, is_observed=True)
    return tuple(inputs.values())
