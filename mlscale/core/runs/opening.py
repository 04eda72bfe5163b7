"""Create a run directory, or reopen one after checking that it holds the same run."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Container, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.config.stored import fill_missing_defaults, inherit_stored_values
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import RUN_METADATA_FILES
from mlscale.core.runs.checkpoints import CHECKPOINT_STATE_FILE
from mlscale.core.runs.corrections import MethodSweepConfig, needs_restart, verify_sweep_inputs
from mlscale.core.runs.files import (
    RunPolicy,
    contains_run,
    find_changed_files,
    find_listed_files,
    find_run_files,
    find_state_files,
    has_reusable_state,
    has_saved_progress,
    list_outputs,
    list_user_entries,
    read_intact_manifest,
    to_names,
)
from mlscale.core.runs.growth import GrowingConfig
from mlscale.core.runs.manifest import RunManifest, read_manifest, verify_inputs
from mlscale.core.runs.metrics_log import RUN_LOCK_FILE, check_not_active
from mlscale.core.runs.migration.continued_runs import migrate_source_inputs
from mlscale.core.runs.migration.resuming import EarlierRules
from mlscale.core.runs.migration.trained_copies import keep_trained_copies
from mlscale.core.runs.output_names import list_output_patterns, matches_any
from mlscale.core.runs.overwriting import (
    MOVING_RUN_DIR,
    REPLACED_RUN_DIR,
    continue_from_progress,
    get_progress_path,
    has_replaced_run,
    restore_replaced_run,
    set_aside_run,
)
from mlscale.core.runs.ownership import check_replaceable
from mlscale.core.runs.reporter import Reporter
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import DEFAULT_RUNS_DIR, read_run
from mlscale.core.system.files import translate_write_errors
from mlscale.core.system.shell import format_shell_command
from mlscale.core.trackers.options import TENSORBOARD_DIR, get_tracker_names
from mlscale.core.user_code.trust import TRUST_FIELD, format_resume_command

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


def open_run(
    study: str,
    config: DataclassInstance,
    *,
    out: Path | None = None,
    name: str = "run",
    reporter: Reporter | None = None,
    policy: RunPolicy | None = None,
    replace: RunPolicy | None = None,
    inputs: Iterable[Path] = (),
    destination: Path | None = None,
) -> Run:
    """Create a run directory, or reopen the one at `out` if it has the same configuration.

    Args:
        study: Study name, e.g. "atari.eval".
        config: The resolved configuration.
        out: The run directory. Default: `runs/<study>/<UTC time>-<name>-s<seed>`.
        name: Label used in the default directory name.
        reporter: Receives progress updates and notes.
        policy: The state that the study reuses. With a policy, the run records its inputs and is
            reopened only if they are unchanged.
        replace: Policy of the existing run at `out`. Pass it to overwrite that run.
        inputs: The files and directories that the command reads, which it must not replace.
        destination: The value of `--out`, if that is not the run directory.

    Raises:
        UserError: `out` is not writable, contains a run with different settings or inputs, or
            contains an input or a file of the user's that the run would replace.

    Example:
        >>> from pathlib import Path
        >>> from mlscale.core.runs import open_run
        >>> from mlscale.rl.atari.evaluate import run as evaluate
        >>> from mlscale.rl.atari.config import EvalConfig
        >>> config = EvalConfig(agent="rainbow", report=False)
        >>> run = open_run("atari.eval", config, out=Path("runs/rainbow"))
        >>> document = run.finish(evaluate(config, run))
        >>> mlscale.load_result("runs/rainbow").status
        'complete'
    """
    path = out or _create_default_run_dir(study, name, int(getattr(config, "seed", 0)))
    run = Run(study, config, path, reporter)
    with translate_write_errors(path):
        replace = _choose_replaced_policy(run, path, policy, replace)

        # Check everything that the run may replace, before anything is written.
        owned = (
            find_run_files(path, replace or policy or RunPolicy()) if contains_run(path) else set()
        )
        user_entries = list_user_entries(path) if owned else _list_entries(path)
        paths = [*sorted(owned), *_list_replaced_paths(run, path, policy, user_entries)]
        if replace is not None:
            paths += _list_files_in_checkpoints(path, owned)
        check_replaceable(paths, owned=owned, inputs=inputs, destination=destination or path)

        # A listed file may be missing because a kill has interrupted the exchange of `model/`.
        listed = list_outputs(path) if owned else set()
        outputs = listed - to_names(path, find_listed_files(path, listed) - owned)
        written = read_intact_manifest(path) if owned else RunManifest()
        if replace is not None:
            keep = replace.replaces if replace == policy else ()
            outputs = {name for name in outputs if name.partition("/")[0] in keep}
            check_not_active(path)
            set_aside_run(path, owned.difference(path / name for name in outputs))
    try:
        # The digests stay, so that a later edit is detected even if this process is killed.
        digests = _select(written.digests, outputs) if replace is not None else written.digests
        replaced_digests = _select(written.replaced_digests, digests)
        outputs |= _continue_failed_overwrite(run, path, policy)
        if run.directory is not None:
            names = tuple(sorted(outputs))
            manifest = _verify_manifest(run, path, policy)
            manifest = dataclasses.replace(
                manifest,
                outputs=names,
                digests=digests,
                replaced_digests=replaced_digests,
                user_entries=user_entries,
            )
            run.directory.keep_manifest(policy, manifest)
        with translate_write_errors(path):
            path.mkdir(parents=True, exist_ok=True)
        run.begin()
    except BaseException:
        if replace is not None:
            restore_replaced_run(path, policy or RunPolicy(), keep_progress=True)
        raise
    return run


def begin_nested_run(run: Run) -> None:
    """Start or resume a run in an existing subdirectory of another, which has checked its inputs.

    It keeps its own manifest, because the outer run's process does not see what it writes.
    """
    if run.directory is not None:
        path = run.directory.path
        outputs = tuple(sorted(list_outputs(path)))
        manifest = dataclasses.replace(_verify_manifest(run, path, None), outputs=outputs)
        run.directory.keep_manifest(None, manifest)
    run.begin()


def _choose_replaced_policy(
    run: Run, path: Path, policy: RunPolicy | None, replace: RunPolicy | None
) -> RunPolicy | None:
    """Return the policy of the run to replace, or None to resume it or if there is none.

    Raises:
        UserError: The directory has something else than this run, which may not be replaced.
    """
    if not path.exists() or (path.is_dir() and not _has_started_run(path)):
        return None
    if replace is not None and contains_run(path):
        return replace
    _check_same_run(path, run.study, run.config)
    # A result that is computed again replaces the earlier one, so that a failure cannot mix them.
    if policy is not None and policy.recomputes and read_run(path).status == "complete":
        return policy
    if policy is not None and needs_restart(path, run.config, policy):
        run.note("an input has changed and no job has finished, so the sweep starts again")
        return policy
    return None


def _select(digests: Mapping[str, str], names: Container[str]) -> dict[str, str]:
    return {name: digest for name, digest in digests.items() if name in names}


def _has_started_run(path: Path) -> bool:
    """Return whether a directory has the files of a run, even corrupt ones.

    The first thing that a run writes is its manifest. If it stopped before it had also written a
    result, there is nothing to resume or to protect.
    """
    if contains_run(path):
        return (path / "result.json").exists() or has_saved_progress(path, RunPolicy())
    return len(set(_list_entries(path)).intersection(RUN_METADATA_FILES)) > 1


def _list_entries(path: Path) -> tuple[str, ...]:
    """Return the names in a directory, except the lock and empty log of an unstarted run."""
    names = {entry.name for entry in path.iterdir()} if path.is_dir() else set()
    names.discard(RUN_LOCK_FILE)
    log = path / "metrics.jsonl"
    if log.is_file() and not log.is_symlink() and not log.stat().st_size:
        names.remove(log.name)
    return tuple(sorted(names))


def _list_replaced_paths(
    run: Run, path: Path, policy: RunPolicy | None, user_entries: tuple[str, ...]
) -> list[Path]:
    """Return the existing paths that a run would write to, or would mistake for its own state."""
    patterns = list_output_patterns(run.study, policy)
    if "tensorboard" in get_tracker_names(run.config):
        patterns.append(TENSORBOARD_DIR)
    # The run's own subdirectories may contain other files, but it uses none of the user's.
    entries = [
        name
        for name in _list_entries(path)
        if name in user_entries
        or name == MOVING_RUN_DIR
        or not ((path / name).is_dir() or name.endswith(".tmp"))  # A kill leaves temporary files.
    ]
    if not has_replaced_run(path):
        entries.append(REPLACED_RUN_DIR)
    paths = [path / name for name in entries if matches_any(name, patterns)]
    changed = find_changed_files(path, policy or RunPolicy())
    paths += [file for file in changed if matches_any(file.relative_to(path).parts[0], patterns)]
    if policy is not None:
        paths += find_state_files(path, policy)
    return sorted(paths)


def _list_files_in_checkpoints(path: Path, owned: set[Path]) -> list[Path]:
    """Return the files in a run's checkpoints. Any that remains would block a new checkpoint."""
    directories = set((path / "checkpoints").glob("**/[0-9]*"))
    # A sweep may keep the checkpoints of its cells elsewhere.
    directories.update(file.parent for file in owned if file.name == CHECKPOINT_STATE_FILE)
    return sorted(
        file
        for directory in directories
        for file in directory.glob("*")
        if directory.name.isdigit() and file.is_file() and not file.match(".*.tmp")
    )


def _continue_failed_overwrite(run: Run, path: Path, policy: RunPolicy | None) -> set[str]:
    """Take over the work of an overwrite that was undone, and return its artifacts.

    That requires equal settings and inputs, so the result is the same as after starting again.
    """
    progress = get_progress_path(path)
    if policy is None or not has_replaced_run(path) or not progress.is_dir():
        return set()
    try:
        earlier = read_run(progress)
        verify_inputs(progress, read_manifest(progress) or RunManifest(), allow_missing=False)
    except UserError:
        return set()
    if earlier.study != run.study:
        return set()
    config = inherit_stored_values(run.config, earlier.config)
    if earlier.config != to_dict(config):
        return set()
    run.config = config
    artifacts = to_names(progress, find_listed_files(progress, list_outputs(progress)))
    continue_from_progress(path)
    run.note("continuing from the work that an unfinished attempt has saved")
    return artifacts


def _verify_manifest(run: Run, path: Path, policy: RunPolicy | None) -> RunManifest:
    """Return the manifest to continue from, after checking the inputs of any reused work."""
    if policy is None:
        stored = read_manifest(path) if contains_run(path) else None
        return dataclasses.replace(stored or RunManifest(), has_untracked_work=True)
    # After --overwrite, a sweep's directories remain if they contain files of the user's.
    if not contains_run(path) or not has_reusable_state(path, policy):
        if isinstance(run.config, MethodSweepConfig):
            return verify_sweep_inputs(path, RunManifest(), run.config)
        return RunManifest()
    manifest = read_manifest(path) or RunManifest(has_untracked_work=True)
    if manifest.has_untracked_work:
        run.note(
            "this run began with no input fingerprints, so its inputs are assumed to be "
            "unchanged; if they have changed, restart with --overwrite"
        )
    manifest = migrate_source_inputs(path, manifest, getattr(run.config, "continue_from", None))
    if isinstance(run.config, MethodSweepConfig):
        manifest = verify_sweep_inputs(path, manifest, run.config)
    else:
        for name in verify_inputs(path, manifest, allow_missing=policy.copies_inputs):
            run.note(f"{name} no longer exists, so it is not compared with the copy in the run")
    manifest = keep_trained_copies(run.study, run.config, manifest)
    run.earlier_rules = EarlierRules(run.study, path)
    return dataclasses.replace(manifest, earlier_rules=run.earlier_rules.names)


def _create_default_run_dir(study: str, name: str, seed: int) -> Path:
    """Create the default run directory, adding a numeric suffix if its name is taken."""
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    label = re.sub(r"[^A-Za-z0-9_.]+", "-", name).strip("-")[:40] or "run"
    base = DEFAULT_RUNS_DIR / study / f"{stamp}-{label}-s{seed}"
    path = base
    number = 1
    with translate_write_errors(base):
        # Outside the loop, because Windows raises FileExistsError if a parent is a file.
        base.parent.mkdir(parents=True, exist_ok=True)
        while True:
            try:
                path.mkdir()
            except FileExistsError:
                number += 1
                path = base.with_name(f"{base.name}-{number}")
            else:
                return path


def _check_same_run(path: Path, study: str, config: DataclassInstance) -> None:
    """Raise `UserError` unless `path` has a run of the same study and config."""
    if not path.is_dir():
        raise UserError(f"{path} is a file, not a directory", "choose a directory with --out DIR")
    or_overwrite = ", or use --overwrite" if contains_run(path) else ""
    earlier = read_run(
        path,
        missing_hint=f"choose an empty or new directory with --out DIR{or_overwrite}",
        corrupt_hint=f"restart in another directory with --out DIR{or_overwrite}",
    )
    if earlier.study != study:
        raise UserError(
            f"{path} contains a run of {earlier.study}, not {study}",
            "choose another directory with --out DIR, or replace it with --overwrite",
        )
    changed = find_changed_fields(config, earlier.config)
    if changed and isinstance(config, GrowingConfig):
        changeable = config.list_changeable_options(earlier.config, earlier.read_records())
        changed = [name for name in changed if name.partition(".")[0] not in changeable]
    if changed:
        hint = (
            "choose another directory with --out DIR, replace it with --overwrite, or "
            f"resume it with `{format_resume_command(path, earlier.config)}`"
        )
        if changed == ["epochs"]:
            hint += f"; {_suggest_longer_training(path, earlier.config)}"
        raise UserError(
            f"{path} contains a run with different settings: {', '.join(changed)}", hint
        )


def _suggest_longer_training(path: Path, earlier: Mapping[str, Any]) -> str:
    reason = "a run cannot be extended, because --epochs determines its learning rate schedule"
    if not earlier.get("model") or not (path / "model").is_dir():
        return reason
    flag = format_shell_command(["--model", path / "model"])
    return f"{reason}; to train its model further, pass {flag} and another --out"


def find_changed_fields(config: DataclassInstance, earlier: Mapping[str, Any]) -> list[str]:
    """Return the config fields that differ from a stored config and prevent resuming.

    `trust` and fields marked `may_change` are ignored. Nested fields have dotted names, like their
    flags. A field missing from `earlier` takes its default.
    """
    now = to_dict(config)
    earlier = fill_missing_defaults(type(config), earlier)
    changed = []
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        before = earlier.get(field.name)
        may_change = field.metadata.get("may_change") or field.name == TRUST_FIELD
        if now[field.name] == before or may_change:
            continue
        nested = dataclasses.is_dataclass(value) and not isinstance(value, type)
        if nested and isinstance(before, Mapping):
            changed += [f"{field.name}.{name}" for name in find_changed_fields(value, before)]
        else:
            changed.append(field.name)
    return changed
