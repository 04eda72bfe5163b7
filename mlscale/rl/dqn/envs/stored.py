"""Locating the environment of a stored run, and deciding whether its code may be executed.

A run directory can come from anywhere. Without `--trust`, it may import an installed module, or the
user's own code if the run was started in the current working directory.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.runs.stored import read_run
from mlscale.core.runs.stored_inputs import check_unchanged, get_origin, read_stored_inputs
from mlscale.core.system.shell import quote_argument
from mlscale.core.user_code.trust import is_file_reference, is_untrusted_env
from mlscale.rl.dqn.config import StoredAgentConfig, TrainConfig


def resolve_stored_env(
    config: StoredAgentConfig, train_config: TrainConfig, run: Run
) -> tuple[TrainConfig, Path | None]:
    """Apply the environment options of `rl eval` or `rl watch` to the settings of a training run.

    Returns:
        The updated settings, and the working directory of the environment's code if it is not the
        current one.

    Raises:
        UserError: The stored environment is code that requires `--trust`, or that has changed.
    """
    kwargs = train_config.env_kwargs
    if config.env_kwargs is not None:
        kwargs = {**(kwargs or {}), **config.env_kwargs} if config.env_kwargs else None
    inherited = [key for key in kwargs or () if key not in (config.env_kwargs or ())]
    if inherited and config.env and config.env != train_config.env:
        run.note(
            f"{config.env} is created with the training run's value of {', '.join(inherited)}; "
            f"to omit the run's keyword arguments, pass --env-kwargs {quote_argument('{}')}"
        )
    threshold = config.success_return
    updated = dataclasses.replace(
        train_config,
        env=config.env or train_config.env,
        env_kwargs=kwargs,
        success_return=train_config.success_return if threshold is None else threshold,
    )
    if config.env or ":" not in updated.env:
        return updated, None
    return updated, _locate_code(config, updated.env)


def _locate_code(config: StoredAgentConfig, env: str) -> Path | None:
    """Return the directory in which the run was started, if its code must be loaded from there."""
    origin = get_origin(read_run(config.run))
    is_at_origin = origin == Path.cwd()
    directory = None
    if origin is not None and not is_at_origin and _contains_code(origin, env):
        directory = origin
    is_local = directory is not None or is_file_reference(env) or _contains_code(Path.cwd(), env)
    is_untrusted = is_untrusted_env(env, config.run / "config.json")
    if not config.trust and (is_untrusted or (is_local and not is_at_origin)):
        location = f" in {directory}" if directory else ""
        raise UserError(
            f"{config.run} imports code (--env {env}{location}), so loading it requires --trust",
            "if you trust its source, add --trust, or name the environment with --env",
        )
    _check_code(config.run, directory or Path.cwd(), env)
    return directory


def _contains_code(directory: Path, env: str) -> bool:
    """Return whether the file or top-level module of an environment is in a directory."""
    location = env.rpartition(":")[0]
    try:
        if is_file_reference(env):
            return directory.is_dir() and (directory / location).is_file()
        package = location.partition(".")[0]
        return (directory / f"{package}.py").is_file() or any((directory / package).rglob("*.py"))
    except (OSError, ValueError):
        return False


def _check_code(path: Path, directory: Path, env: str) -> None:
    """Check the environment's code and the files that it has read, as far as they still exist."""
    inputs = [(x, directory / x.name) for x in read_stored_inputs(path) if x.is_observed]
    check_unchanged(
        [(stored, file) for stored, file in inputs if file.exists()],
        f"use the environment that {path} was trained in",
        f"to use it as it is now, pass --env {quote_argument(env)}",
    )
