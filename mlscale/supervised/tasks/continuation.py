"""`--continue-from`: a new run that starts from the weights of another run.

Each study reads its own checkpoints. This module checks that the two runs fit together, and decides
whether the new run may report test scores. A run that has its own checkpoint never reads the other
run, its source. See `mlscale.core.runs.source_run`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from mlscale.core.config.fields import format_flag
from mlscale.core.config.serialization import to_dict
from mlscale.core.config.stored import fill_missing_defaults
from mlscale.core.data.corpus_copies import NO_SCORES_WARNING
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import COPIES_QUESTION, decide
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.inputs.fingerprints import compute_fingerprint
from mlscale.core.inputs.recorder import track_digest
from mlscale.core.runs.checkpoints import CHECKPOINT_STATE_FILE, CHECKPOINT_TENSORS_FILE
from mlscale.core.runs.files import RunPolicy, has_saved_progress
from mlscale.core.runs.manifest import RunManifest, read_manifest
from mlscale.core.runs.migration.resuming import find_earlier_rules
from mlscale.core.runs.reporter import WarningNote
from mlscale.core.runs.run import Run
from mlscale.core.runs.source_run import TEST_SET_QUESTION, fingerprint_source_weights
from mlscale.core.runs.stored import StoredRun, read_run
from mlscale.core.system.files import from_json
from mlscale.supervised.tasks.base import TrainingTask
from mlscale.supervised.tasks.options import TaskOptions, is_custom_task

MODEL_SETTINGS = ("task", "model", "revision", "subfolder", "lora_rank", "seed")
"""Settings that determine the weights that a checkpoint omits, and the names of the others."""
SPLIT_SETTINGS = ("seq_len", "max_train_samples")
"""Settings that can move the boundary between the training and test examples of `--model`."""
DATA_SETTINGS = (
    *("data", "test_data", "objective", "text_column", "label_column"),
    *("train_on", "chat_template", "template_date", "seq_len", "encoding"),
)
"""Settings that select the examples of `--model`, or that are valid only for some kinds of data."""
TOKEN_ROWS_NAME = "trainable_tokens"  # noqa: S105
"""Occurs in the names of the embedding rows that an adapter trains, which depend on the data."""
RESTART_HINT = "omit --continue-from to train from the start"


def report_continuation(run: Run, task: TrainingTask) -> None:
    """Check that `--continue-from` names another run of the same command and model, and note it.

    Raises:
        UserError: It does not.
    """
    directory: Path | None = getattr(run.config, "continue_from", None)
    if directory is None:
        return
    if not has_begun(run):
        _check_source(run, directory)
    run.note(f"starting from the weights of {directory.as_posix()}, with a new optimizer")
    if not task.reports_test_scores and NO_SCORES_WARNING not in task.notes:
        run.note(
            WarningNote(
                f"no test scores are reported, because {directory.as_posix()} may have trained on "
                "the test examples; to evaluate on other data, pass --test-data"
            )
        )


def has_begun(run: Run) -> bool:
    """Return whether an earlier process has accepted the source, and saved some progress."""
    return run.path is not None and has_saved_progress(run.path, RunPolicy())


@pause_file_tracking()
def read_source(directory: Path, study: str) -> StoredRun:
    """Read the run of `--continue-from`, without making its files inputs.

    Raises:
        UserError: The directory is not a run of the study.
    """
    source = read_run(directory)
    if source.study != study:
        raise UserError(
            f"{directory} is a run of {source.study}, not {study}",
            f"continue it with `mlscale {source.study.replace('.', ' ')}`",
        )
    return source


def _check_source(run: Run, directory: Path) -> None:
    if run.path is not None and directory.resolve() == run.path.resolve():
        raise UserError("--continue-from starts a new run", "choose another directory with --out")
    source = read_source(directory, run.study)
    settings = to_dict(run.config)
    source_settings = fill_missing_defaults(type(run.config), source.config)
    for name in MODEL_SETTINGS:
        if source_settings[name] != settings[name]:
            raise UserError(
                f"{directory} was trained with {format_flag(name)} {source_settings[name]}, "
                f"not {settings[name]}",
                "pass its config.json as --config",
            )


def is_test_set_unseen(config: TaskOptions, task: TrainingTask, directory: Path) -> bool:
    """Return whether the run in `directory` cannot have trained on the task's test examples.

    A resumed run keeps its first answer.

    Raises:
        UserError: The directory is not a run.
    """
    return bool(decide(TEST_SET_QUESTION, lambda: _compare_with_source(config, task, directory)))


@pause_file_tracking()
def _compare_with_source(config: TaskOptions, task: TrainingTask, directory: Path) -> bool:
    source = read_run(directory)
    if source.config.get("continue_from"):  # its own source may have had any split
        return False
    settings = to_dict(config)
    if config.model is None and not is_custom_task(config.task):
        # A published dataset has fixed splits, but those of a directory of texts move as it grows.
        is_fixed = settings["data_dir"] is None or not config.task.startswith("text-")
        has_same_directory = source.config.get("data_dir") == settings["data_dir"]
        return (is_fixed and has_same_directory) or _has_same_examples(source, task)
    if config.model is None:
        return _has_same_examples(source, task)
    manifest = read_manifest(directory) or RunManifest()
    tested = source.result.get("test_set", {}).get("digest")
    if tested == task.test_digest and manifest.decisions.get(COPIES_QUESTION):
        return NO_SCORES_WARNING not in source.result.get("notes", ())
    if config.test_data is not None and not _may_have_read_test_data(source, manifest, config):
        return True
    if (
        tested not in (None, task.test_digest)
        or any(source.config.get(name) != settings.get(name) for name in SPLIT_SETTINGS)
        or any(rule.changes_test_set for rule in find_earlier_rules(source.study, directory))
    ):
        return False
    return _has_same_examples(source, task)


def _may_have_read_test_data(source: StoredRun, manifest: RunManifest, config: TaskOptions) -> bool:
    from mlscale.supervised.tasks.pretrained.shared_examples import may_share_examples

    settings = fill_missing_defaults(type(config), source.config)
    try:
        trained = replace(config, **{name: settings[name] for name in DATA_SETTINGS})
        return may_share_examples(trained, {entry.digest for entry in manifest.inputs}, config)
    except UserError:  # e.g. its data has moved
        return True


def _has_same_examples(source: StoredRun, task: TrainingTask) -> bool:
    manifest = read_manifest(source.path)
    digests = [entry.digest for entry in manifest.inputs] if manifest else []
    return task.source.sha256 in digests


@pause_file_tracking()
def read_checkpoint_state(checkpoint: Path) -> dict[str, Any]:
    """Return the JSON state of a checkpoint of the source.

    Raises:
        UserError: It is missing or corrupt.
    """
    try:
        return dict(from_json((checkpoint / CHECKPOINT_STATE_FILE).read_bytes()))
    except (OSError, TypeError, ValueError) as error:
        raise UserError(f"{checkpoint} is not a readable checkpoint: {error}") from None


@pause_file_tracking()
def track_checkpoints(checkpoints: Iterable[Path]) -> None:
    """Record the digest of the weights that the run starts from.

    Raises:
        UserError: A checkpoint is unreadable, or the run has begun from other weights.
    """
    files = []
    for checkpoint in checkpoints:
        file = compute_fingerprint(checkpoint / CHECKPOINT_TENSORS_FILE)
        if file is None:
            raise UserError(f"{checkpoint} is not a readable checkpoint", RESTART_HINT)
        files.append(file)
    weights = fingerprint_source_weights(files)
    track_digest(weights.name, weights.digest)


def check_weights_fit(
    shapes: Mapping[str, Iterable[int]], stored: Mapping[str, Iterable[int]], where: Path
) -> list[str]:
    """Return the names of the model's tensors to load from a checkpoint.

    Token rows that the checkpoint lacks keep their initial values.

    Args:
        shapes: The shapes of the model's tensors by name.
        stored: Those of the checkpoint.
        where: The checkpoint.

    Raises:
        UserError: Another tensor is missing, or has another shape.
    """
    names = []
    for name, shape in shapes.items():
        if name not in stored and TOKEN_ROWS_NAME in name:
            continue
        if name not in stored or tuple(stored[name]) != tuple(shape):
            raise UserError(f"{where} has no weight {name} of shape {tuple(shape)}", RESTART_HINT)
        names.append(name)
    return names


@torch.no_grad()
def copy_weights(targets: Mapping[str, Tensor], stored: Mapping[str, Tensor], where: Path) -> None:
    """Copy a checkpoint's tensors into those of a model, by name. See `check_weights_fit`."""
    shapes, stored_shapes = (
        {name: tensor.shape for name, tensor in tensors.items()} for tensors in (targets, stored)
    )
    for name in check_weights_fit(shapes, stored_shapes, where):
        targets[name].copy_(stored[name])
