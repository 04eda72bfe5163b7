"""The steps that upgrade a stored config, a `--config` file and a result."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from mlscale.core.runs.migration.changed_rules import RULE_SETTINGS, EarlierRun, select_rules
from mlscale.core.runs.migration.config_keys import rename_config
from mlscale.core.runs.migration.misleading_values import correct_result
from mlscale.core.runs.migration.result_fields import add_best_export, fill_result_fields
from mlscale.core.runs.migration.result_keys import rename_result
from mlscale.core.runs.migration.settings import fill_earlier_defaults
from mlscale.core.runs.migration.versions import read_version
from mlscale.core.runs.schema_ids import FORMAT_VERSION, RESULT_SCHEMA_ID


def migrate_config_file(study: str, values: Mapping[Any, Any], file: Path) -> dict[Any, Any]:
    """Return the settings of a `--config` file under today's names.

    The file may be a stored `config.json`. No earlier default is filled in, because hand-written
    files also lack keys.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    read_version(values, file)
    dropped = {"schema", *RULE_SETTINGS}
    return rename_config(study, {key: value for key, value in values.items() if key not in dropped})


def migrate_config(study: str, stored: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return the settings of a stored run in today's form.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    config = fill_earlier_defaults(study, migrate_config_file(study, stored, file))
    if stored.get("finetuning_version") == 1:  # resuming gave such a run a date, even if unused
        config["template_date"] = None
    return config


def migrate_result(stored: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return a stored result, including its config, in today's form.

    Raises:
        UserError: A newer version of mlscale wrote the file.
    """
    study = str(stored.get("study"))
    document = dict(stored)
    version = read_version(stored, file)
    if version < FORMAT_VERSION:
        document = _rename_repeated_settings(study, rename_result(study, copy.deepcopy(document)))
        fill_result_fields(study, document)
        document = correct_result(study, document)
        document |= {"schema": RESULT_SCHEMA_ID}
    if study in ("atari.score", "atari.compare", "atari.eval"):
        document = _rename_checkpoint_steps(_add_interval_method(document))
    if study == "quant.probe":
        document = add_best_export(document)
    if isinstance(document.get("config"), dict):
        run = EarlierRun(config=rename_config(study, document["config"]))
        rules = select_rules(study, version)
        if names := [rule.name for rule in rules if rule.changes_test_set and rule.applies(run)]:
            document["earlier_rules"] = names
        document["config"] = migrate_config(study, document["config"], file)
    return document


def _add_interval_method(document: dict[str, Any]) -> dict[str, Any]:
    """Name the percentile bootstrap in Atari scores that were stored before there was a choice.

    This is not in `EARLIER_DEFAULTS`, because a resumed evaluation is scored again.
    """
    for key in ("protocol", "config"):
        if isinstance(document.get(key), dict) and "interval_method" not in document[key]:
            document = document | {key: document[key] | {"interval_method": "percentile"}}
    return document


def _rename_checkpoint_steps(document: dict[str, Any]) -> dict[str, Any]:
    """Give the steps of a curve over checkpoints their name. Up to 0.6.0, they were `frames`."""
    tables = document.get("tables")
    curves = tables.get("learning_curves") if isinstance(tables, dict) else None
    if not isinstance(curves, dict) or curves.get("unit") != "steps":
        return document
    renamed = {
        name: [{"steps" if key == "frames" else key: row[key] for key in row} for row in rows]
        for name, rows in curves.items()
        if isinstance(rows, list)
    }
    return document | {"tables": document["tables"] | {"learning_curves": curves | renamed}}


def fill_selection_losses(records: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Give the records of a sweep without validation data the loss that chose its rates."""
    return [{"validation_loss": record.get("test_loss"), **record} for record in records]


def _rename_repeated_settings(study: str, document: dict[str, Any]) -> dict[str, Any]:
    """Rename the settings of other runs, which the commands that compare runs repeat."""
    if study == "decentral.report" and isinstance(document.get("protocol"), dict):
        shared = rename_config("decentral.train", document["protocol"])
        return document | {"protocol": {k: v for k, v in shared.items() if k not in RULE_SETTINGS}}
    if study == "runs.compare" and (rows := document.get("tables", {}).get("runs")):
        runs = [row | {"settings": rename_config(row["study"], row["settings"])} for row in rows]
        return document | {"tables": document["tables"] | {"runs": runs}}
    return document
