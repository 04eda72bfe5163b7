"""Which of a sweep's inputs each custom method has used, so that the others can be corrected.

Only what a job reads counts. The driver also reads the files of methods that it rejects or skips,
but no record depends on that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.fingerprints import Fingerprint, compute_fingerprint
from mlscale.core.inputs.used_code import WHOLE_FILE, find_used_code

SHARED = ""
"""The key of the inputs that jobs without a custom method read, such as the task."""


@dataclass(slots=True, kw_only=True)
class MethodInputs:
    """The inputs of the jobs that have the same custom methods.

    Attributes:
        references: The classes and functions that the jobs load. See `find_used_code`.
        inputs: The digest of each input by name. Shared inputs are repeated only if they are code.
        code: The digest of the statements that the jobs can use, or "" if they are unknown.
        jobs: The keys of the jobs that were unfinished when they were last started.
        has_result: Whether one of the jobs has finished.
    """

    references: list[str]
    inputs: dict[str, str] = field(default_factory=dict)
    code: str = ""
    jobs: list[str] = field(default_factory=list)
    has_result: bool = False

    def update_code(self, fingerprints: Mapping[str, Fingerprint]) -> list[Fingerprint]:
        """Find the used code, and add its files to the inputs. Return their fingerprints.

        Args:
            fingerprints: The run's inputs. If a file has been edited since, `code` is kept.
        """
        used = find_used_code(self.references)
        if used is None:
            self.code = ""
            return []
        # No import statement leads to these files, so nothing shows which parts of them are used.
        read = (fingerprints[name] for name in self.inputs if name in fingerprints)
        if others := [item.name for item in read if is_code(item) and item.name not in used.files]:
            self.references += [f"{name}:{WHOLE_FILE}" for name in others]
            self.code = ""
            return self.update_code(fingerprints)
        with pause_file_tracking():
            files = list(filter(None, map(compute_fingerprint, map(Path, sorted(used.files)))))
        for file in files:
            self.inputs.setdefault(file.name, fingerprints.get(file.name, file).digest)
        if all(self.inputs[file.name] == file.digest for file in files):
            self.code = used.digest
        return files

    def select_mentioned(self, files: Sequence[str]) -> list[str]:
        """Return the files that the used code names, as opposed to other code in its modules."""
        used = find_used_code(self.references)
        if used is None or used.digest != self.code:
            return list(files)
        return [file for file in files if Path(file).name in used.source]


@dataclass(slots=True)
class SweepInputs:
    """The `methods` entry of the manifest of a sweep that accepts custom methods.

    Attributes:
        by_method: The inputs by `get_method_key`, including `SHARED`.
        outdated_jobs: Unfinished jobs whose records and checkpoints are from before a correction.
    """

    by_method: dict[str, MethodInputs]
    outdated_jobs: list[str] = field(default_factory=list)

    @classmethod
    def from_dict(cls, stored: Mapping[str, Any]) -> SweepInputs:
        """Restore the output of `dataclasses.asdict`."""
        entries = {SHARED: stored["by_method"][SHARED], **stored["by_method"]}
        by_method = {key: MethodInputs(**entry) for key, entry in entries.items()}
        return cls(by_method, list(stored["outdated_jobs"]))

    def assign(self, key: str, fingerprints: Iterable[Fingerprint]) -> list[Fingerprint]:
        """Record that a method's job has read some inputs, and return those that are new to it."""
        inputs = self.by_method[key].inputs
        shared = self.by_method[SHARED].inputs
        added = [
            item
            for item in fingerprints
            if item.name not in inputs and (is_code(item) or item.name not in shared)
        ]
        inputs.update((item.name, item.digest) for item in added)
        return added


def get_method_key(methods: Sequence[str]) -> str:
    """Return the key for a job's custom methods, e.g. "idea.py:Echo on file:pairs.txt"."""
    return " on ".join(methods)


def is_code(fingerprint: Fingerprint) -> bool:
    """Return whether an input is one of the user's modules, rather than data."""
    return fingerprint.is_observed and fingerprint.name.endswith(".py")
