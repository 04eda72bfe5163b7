"""The base model on which a run has trained an adapter, as it was during that run.

`adapter_config.json` has only a Hub ID or an absolute path. The run's manifest also has the commit,
or the fingerprints of the files and their path within the project. Without a run, or without
fingerprints, the name is used as it is.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath

from mlscale.core.data.hub_download import REVISION_LABEL_PREFIX
from mlscale.core.data.model_files import WEIGHT_FILES, read_weight_map
from mlscale.core.data.model_names import BARE_ID_PATTERN, HubModel, parse_hub_model
from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.fingerprints import Fingerprint
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.runs.files import contains_run
from mlscale.core.runs.migration.settings import TASK_STUDIES
from mlscale.core.runs.stored import StoredRun, read_run
from mlscale.core.runs.stored_inputs import (
    check_unchanged,
    list_project_directories,
    read_stored_inputs,
)

CHANGED_BASE_HINT = "restore the base model that it was trained on, or train again"


@pause_file_tracking()
def find_trained_base(directory: Path, name: str) -> str:
    """Return the Hub ID and commit, or the directory, of the model that a run started from.

    Args:
        directory: The run, or a directory inside it, such as that of its adapter.
        name: The Hub ID or the path by which the base model is known.

    Raises:
        UserError: The base model is local, and has changed since.
    """
    hub_model = _parse_hub_name(name)
    for stored in _iter_runs(directory):  # A sweep has the inputs of the runs inside it.
        inputs = read_stored_inputs(stored.path)
        if hub_model is not None:
            label = REVISION_LABEL_PREFIX + hub_model.label
            if commit := next((entry.digest for entry in inputs if entry.name == label), None):
                track_digest(label, commit)  # A run that has begun on another commit must stop.
                return str(dataclasses.replace(hub_model, revision=commit))
        elif base := _select_model_files(inputs):
            return _find_local_base(stored, base, name, directory)
    return name


def _parse_hub_name(name: str) -> HubModel | None:
    if BARE_ID_PATTERN.fullmatch(name) and not Path(name).exists():
        return HubModel(name)
    return parse_hub_model(name)


def _iter_runs(directory: Path) -> Iterator[StoredRun]:
    resolved = directory.resolve()
    for path in filter(contains_run, (resolved, *resolved.parents)):
        try:
            stored = read_run(path)
        except UserError:  # Only some of the run's files were copied.
            continue
        if stored.study in TASK_STUDIES and stored.config.get("model"):
            yield stored


def _select_model_files(inputs: Sequence[Fingerprint]) -> dict[str, Fingerprint]:
    """Return the recorded files of the one model with a config and weights, by their names."""
    for directory in inputs:
        if "config.json" not in directory.files:
            continue
        root = PurePosixPath(directory.name)
        files = {
            name: Fingerprint(name=str(root / name), kind="file", digest=digest)
            for name, digest in directory.files.items()
        }
        for entry in inputs:
            path = PurePosixPath(entry.name)
            if entry.kind == "file" and path.parent == root:
                files[path.name] = entry
        if not files.keys().isdisjoint(WEIGHT_FILES):
            return files
    return {}


def _find_local_base(
    stored: StoredRun, files: dict[str, Fingerprint], name: str, trained: Path
) -> str:
    """Return the first place that has the recorded model: `name`, or its path in the project."""
    relative = Path(files["config.json"].name).parent
    places = [Path(name), *(project / relative for project in list_project_directories(stored))]
    errors = []
    for place in dict.fromkeys(place.absolute() for place in places):
        if (place / "config.json").is_file():
            try:
                _check_model(files, place, f"load {trained} onto its base model")
            except UserError as error:
                errors.append(error)
            else:
                return name if place == Path(name).absolute() else str(place)
    if errors:
        raise errors[0]
    return name


def _check_model(files: dict[str, Fingerprint], directory: Path, action: str) -> None:
    """Compare only what Transformers builds the model from, and not e.g. an optimizer's state."""
    weights = next(name for name in WEIGHT_FILES if name in files)
    for name in WEIGHT_FILES[: WEIGHT_FILES.index(weights)]:
        if (directory / name).is_file():  # It would be loaded instead.
            raise UserError(f"cannot {action}: {directory / name} was added", CHANGED_BASE_HINT)

    def check(names: Sequence[str]) -> None:
        inputs = [(files[name], directory / name) for name in names if name in files]
        check_unchanged(inputs, action, CHANGED_BASE_HINT)

    check(["config.json", weights])
    if weights.endswith(".index.json"):
        check(sorted(set(read_weight_map(directory / weights).values())))
