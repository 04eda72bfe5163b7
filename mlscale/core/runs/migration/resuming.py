"""Refusal to resume a run whose continuation a changed rule would alter."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.runs.migration import changed_rules
from mlscale.core.runs.migration.changed_rules import ChangedRule, EarlierRun, select_rules
from mlscale.core.runs.migration.config_keys import rename_config
from mlscale.core.runs.migration.versions import read_version
from mlscale.core.system.files import from_json
from mlscale.core.system.shell import format_shell_command

CONTINUABLE_STUDIES = ("decentral.train", "batch.train", "interlock.train")
"""Studies with `--continue-from`. The others would mix results of two rules."""
EARLY_RELEASE_HINT = "this run began in mlscale 0.5.0 or earlier, which read data differently"


def has_first_format(directory: Path) -> bool:
    """Return whether a readable run directory was last written by 0.5.0 or earlier."""
    file = directory / "config.json"
    return read_version(from_json(file.read_bytes()), file) == 1


def find_earlier_rules(study: str, directory: Path) -> list[ChangedRule]:
    """Return the changed rules that a readable run directory may have used."""
    file = directory / "config.json"
    stored = from_json(file.read_bytes())
    run = EarlierRun(config=rename_config(study, stored), directory=directory)
    rules = [rule for rule in select_rules(study, read_version(stored, file)) if rule.applies(run)]
    # Resuming rewrites config.json in today's format, possibly before the rules are confirmed.
    remembered = run.manifest.earlier_rules
    return [
        rule for rule in changed_rules.CHANGED_RULES if rule in rules or rule.name in remembered
    ]


class EarlierRules:
    """The changed rules that a resumed run may have used.

    Args:
        study: The run's study.
        directory: The run directory, or None for a run with no work to continue.

    Raises:
        UserError: A rule that needs no confirmation applies to the run.
    """

    def __init__(self, study: str, directory: Path | None = None) -> None:
        self._study = study
        self._directory = directory
        self._rules = find_earlier_rules(study, directory) if directory else []
        self._has_first_format = directory is not None and has_first_format(directory)
        self._reject([rule for rule in self._rules if rule.confirmed_by is None])

    @property
    def names(self) -> tuple[str, ...]:
        """The names to keep in the run's manifest."""
        return tuple(rule.name for rule in self._rules)

    def check_task(self, task: Any) -> None:
        """Raise `UserError` if one of the rules makes a difference to the run's `TrainingTask`."""
        self._reject(
            [rule for rule in self._rules if rule.confirmed_by and rule.confirmed_by(task)]
        )

    @contextlib.contextmanager
    def explain_changed_data(self) -> Iterator[None]:
        """Give the likely cause if an early run has other examples from the same files."""
        try:
            yield
        except ChangedInputError as error:
            if self._directory is not None and self._has_first_format:
                error.hint = f"{EARLY_RELEASE_HINT}; {self._suggest_remedy(self._directory)}"
            raise

    def _reject(self, rules: Sequence[ChangedRule]) -> None:
        if not rules or self._directory is None:
            return
        changes = " and ".join(f"{rule.name} (today, {rule.change})" for rule in rules)
        raise UserError(
            f"cannot resume {self._directory}: it began under an earlier rule for {changes}",
            self._suggest_remedy(self._directory),
        )

    def _suggest_remedy(self, directory: Path) -> str:
        restart = "repeat its command with another --out DIR, or with --overwrite"
        if self._study not in CONTINUABLE_STUDIES or not (directory / "checkpoints").is_dir():
            return restart
        command = format_shell_command(
            [
                *("mlscale", *self._study.split(".")),
                *("--config", directory / "config.json", "--continue-from", directory),
            ]
        )
        return (
            f"to continue from its weights under today's rules, run `{command}` with the number of "
            f"remaining --epochs; to restart, {restart}"
        )
