"""`run_manifest.json`: the inputs that a run has read and the files that it has written."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError, format_truncated_list, summarize_error
from mlscale.core.inputs.fingerprints import Fingerprint, describe_change, recompute_fingerprint
from mlscale.core.inputs.methods import SweepInputs
from mlscale.core.inputs.recorder import CHANGED_INPUT_HINT
from mlscale.core.system.files import from_json, to_json, write_atomic

RUN_MANIFEST_FILE = "run_manifest.json"
MANIFEST_SCHEMA_ID = "mlscale.run_manifest/1"
MAX_LISTED_INPUT_CHANGES = 3


@dataclass(frozen=True, slots=True)
class RunManifest:
    """The content of `run_manifest.json`.

    Attributes:
        inputs: Fingerprints of everything that the run has read.
        outputs: Artifacts that the run has written or is about to, relative to its directory.
        digests: The hash of each artifact. It is recorded before the artifact is written.
        replaced_digests: The hash that a rewritten artifact had before, which it still has if the
            process was killed in between. Empty once the run has ended.
        state: The other files that it had written when it ended. None while it is active, and if
            it was killed.
        has_untracked_work: Whether the run has worked without recording its inputs, so that
            `inputs` may not describe that work.
        launch_id: The torchrun launch that last opened the run, if any.
        user_entries: Names of the files and directories that were there before the run.
        earlier_rules: Names of the changed rules that the run may have begun under.
        decisions: The columns, objective and split files that the run detected. See `decide`.
        methods: In a sweep with custom methods, the inputs that each of them has used.
        has_only_failed_jobs: Whether all records of a sweep are from jobs that have just failed.
    """

    inputs: tuple[Fingerprint, ...] = ()
    outputs: tuple[str, ...] = ()
    has_untracked_work: bool = False
    launch_id: str = ""
    user_entries: tuple[str, ...] = ()
    earlier_rules: tuple[str, ...] = ()
    digests: dict[str, str] = field(default_factory=dict)
    state: tuple[str, ...] | None = None
    decisions: dict[str, Any] = field(default_factory=dict)
    methods: SweepInputs | None = None
    has_only_failed_jobs: bool = False
    replaced_digests: dict[str, str] = field(default_factory=dict)

    def is_changed(self, name: str, digest: str) -> bool:
        """Return whether an artifact's hash shows that someone else has written its content."""
        return digest not in (self.digests.get(name, digest), self.replaced_digests.get(name))


def read_manifest(run_path: Path) -> RunManifest | None:
    """Return a run's manifest, or None if it has none.

    Raises:
        UserError: The file is corrupt.
    """
    file = run_path / RUN_MANIFEST_FILE
    try:
        document = from_json(file.read_bytes())
        inputs = tuple(
            Fingerprint(**{**entry, "suffixes": tuple(entry["suffixes"])})
            for entry in document["inputs"]
        )
        outputs = tuple(document["outputs"])
        user_entries = tuple(document.get("user_entries", ()))
        earlier_rules = tuple(document.get("earlier_rules", ()))
        digests = dict(document.get("digests", {}))
        replaced_digests = dict(document.get("replaced_digests", {}))
        decisions = dict(document.get("decisions", {}))
        methods = SweepInputs.from_dict(document["methods"]) if document.get("methods") else None
        state = None if document.get("state") is None else tuple(document["state"])
        input_names = (fingerprint.name for fingerprint in inputs)
        names = (*outputs, *user_entries, *digests, *(state or ()), *input_names)
        if not all(isinstance(name, str) for name in names):
            raise TypeError("the manifest's input and output file names must be strings")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise UserError(
            f"{file} is corrupt: {summarize_error(error)}",
            "delete it to resume without checking the inputs, or restart with --overwrite",
        ) from None
    has_untracked_work = bool(document.get("has_untracked_work"))
    launch_id = str(document.get("launch_id", ""))
    return RunManifest(
        inputs,
        outputs,
        has_untracked_work,
        launch_id,
        user_entries,
        earlier_rules,
        digests,
        state,
        decisions,
        methods,
        bool(document.get("has_only_failed_jobs")),
        replaced_digests,
    )


def write_manifest(run_path: Path, manifest: RunManifest) -> None:
    """Write a run's manifest atomically."""
    document = {"schema": MANIFEST_SCHEMA_ID, **dataclasses.asdict(manifest)}
    write_atomic(run_path / RUN_MANIFEST_FILE, to_json(document) + "\n")


def verify_inputs(run_path: Path, manifest: RunManifest, *, allow_missing: bool) -> list[str]:
    """Check that the files a run has read are unchanged.

    Args:
        run_path: The run directory.
        manifest: Its manifest.
        allow_missing: Accept inputs that no longer exist, because the run keeps a copy.

    Returns:
        The names of the missing inputs that were accepted.

    Raises:
        UserError: An input has changed.
    """
    current = find_changed_inputs(run_path, manifest)
    missing = [name for name in current if current[name] is None and allow_missing]
    reject_changes(
        run_path, manifest, {name: current[name] for name in current if name not in missing}
    )
    return missing


def find_changed_inputs(run_path: Path, manifest: RunManifest) -> dict[str, Fingerprint | None]:
    """Return the present fingerprint of each file that has changed, or None if it is missing."""
    changed = {}
    for stored in manifest.inputs:
        if stored.kind == "digest":
            continue
        current = recompute_fingerprint(stored, Path(stored.name), run_path.resolve())
        if describe_change(stored, current):
            changed[stored.name] = current
    return changed


def reject_changes(
    run_path: Path,
    manifest: RunManifest,
    changed: Mapping[str, Fingerprint | None],
    hint: str = CHANGED_INPUT_HINT,
) -> None:
    """Raise a `UserError` that describes some of the results of `find_changed_inputs`, if any."""
    changes = [
        str(describe_change(stored, changed[stored.name]))
        for stored in manifest.inputs
        if stored.name in changed
    ]
    if changes:
        named = format_truncated_list(changes, MAX_LISTED_INPUT_CHANGES, "; ")
        raise UserError(f"cannot reuse the results in {run_path}: {named}", hint)
