"""Create a run directory, or reopen one after checking that it holds the same run."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from mlscale.core.config import fill_missing_defaults, to_dict
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import RUN_METADATA_FILES
from mlscale.core.runs.files import (
    REPLACED_RUN_DIR,
    RunPolicy,
    discard_replaced_run,
    has_reusable_state,
    list_outputs,
    list_user_entries,
    set_aside_run,
)
from mlscale.core.runs.manifest import RUN_MANIFEST_FILE, RunManifest, read_manifest, verify_inputs
from mlscale.core.runs.metrics_log import MetricsLog
from mlscale.core.runs.migration.resuming import EarlierRules
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import DEFAULT_RUNS_DIR, read_run
from mlscale.core.runs.user_entries import check_no_collision, list_output_patterns
from mlscale.core.system.files import translate_write_errors
from mlscale.core.system.shell import format_shell_command
from mlscale.core.trackers.options import TENSORBOARD_DIR, get_tracker_names
from mlscale.core.user_code.trust import TRUST_FIELD, format_resume_command

if TYPE_CHECKING:
    from pathlib import Path

    from _typeshed import DataclassInstance

    from mlscale.core.runs.reporter import Reporter


def open_run(
    study: str,
    config: DataclassInstance,
    *,
    out: Path | None = None,
    name: str = "run",
    reporter: Reporter | None = None,
    policy: RunPolicy | None = None,
    replace: RunPolicy | None = None,
) -> Run:
    """Create a run directory, or reopen the one at `out` if it has the same configuration.

    Args:
        study: Study name, e.g. "atari.eval".
        config: The resolved configuration.
        out: The run directory. Default: `runs/<study>/<UTC time>-<name>-s<seed>`.
        name: Label used in the default directory name.
        reporter: Receives progress updates and notes.
        policy: The state that the study reuses. With a policy, the run keeps a manifest and is
            reopened only if its inputs are unchanged.
        replace: Policy of the existing run at `out`. Pass it to overwrite that run.

    Raises:
        UserError: `out` is not writable, contains a run with different settings or inputs, or
            contains another file with the name of an output.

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
    with translate_write_errors(path):
        is_unused = path.is_dir() and not _contains_run(path) and not _has_corrupt_run(path)
        user_entries = (
            tuple(sorted(entry.name for entry in path.iterdir()))
            if is_unused
            else list_user_entries(path)
        )
        patterns = list_output_patterns(study, policy)
        if "tensorboard" in get_tracker_names(config):
            patterns.append(TENSORBOARD_DIR)
        check_no_collision(path, user_entries, patterns)
        kept_outputs: tuple[str, ...] = ()
        if replace is not None and _contains_run(path):
            keep = replace.replaces if replace == policy else ()
            kept_outputs = tuple(name for name in list_outputs(path) if name.split("/")[0] in keep)
            # This fails if the run is still active. Windows cannot move the log while it is open.
            MetricsLog(path / "metrics.jsonl").close()
            set_aside_run(path, replace, keep)
        elif path.exists() and not is_unused:
            _check_same_run(path, study, config)
            discard_replaced_run(path)
        path.mkdir(parents=True, exist_ok=True)
    run = Run(study, config, path, reporter)
    stored = _verify_manifest(run, path, policy) if policy else RunManifest()
    run.begin()
    if policy is not None:
        outputs = (*stored.outputs, *kept_outputs)
        manifest = dataclasses.replace(stored, outputs=outputs, user_entries=user_entries)
        run.keep_manifest(policy, manifest)
    return run


def _contains_run(path: Path) -> bool:
    """Return whether a directory was written by a run, even if some of its files are corrupt."""
    if any((path / REPLACED_RUN_DIR / name).exists() for name in RUN_METADATA_FILES):
        return True
    if (path / RUN_MANIFEST_FILE).is_file() and (path / "metrics.jsonl").exists():
        return True
    with contextlib.suppress(UserError):
        if read_manifest(path) is not None:
            return True
    with contextlib.suppress(UserError):
        read_run(path)
        return True
    return False


def _has_corrupt_run(path: Path) -> bool:
    """Return whether a directory that is not a readable run has the files of one."""
    return sum((path / name).exists() for name in RUN_METADATA_FILES) > 1


def _verify_manifest(run: Run, path: Path, policy: RunPolicy) -> RunManifest:
    """Return the manifest to continue from, after checking the inputs of any reused work."""
    outputs = tuple(list_outputs(path))
    if not has_reusable_state(path, policy):
        return RunManifest(outputs=outputs)
    manifest = read_manifest(path) or RunManifest(has_untracked_work=True)
    if manifest.has_untracked_work:
        run.note(
            "this run began with no input fingerprints, so its inputs are assumed to be "
            "unchanged; if they have changed, restart with --overwrite"
        )
    for name in verify_inputs(path, manifest, allow_missing=policy.copies_inputs):
        run.note(f"{name} no longer exists, so it is not compared with the copy in the run")
    run.earlier_rules = EarlierRules(run.study, path)
    return dataclasses.replace(manifest, outputs=outputs, earlier_rules=run.earlier_rules.names)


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
    or_overwrite = ", or use --overwrite" if _contains_run(path) else ""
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
