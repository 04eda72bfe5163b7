"""Settings that were added, or whose default has changed, after runs were stored.

A stored config lists every setting of its release. One that it lacks takes its value from
`EARLIER_DEFAULTS`, or otherwise today's default.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from mlscale.core.config.serialization import merge_over_default, to_json_value
from mlscale.core.runs.migration.config_keys import rename_config
from mlscale.core.runs.migration.tables import StudyTable, select_entries

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


TASK_STUDIES = (
    *("decentral.train", "decentral.bench", "batch.train", "batch.probe", "batch.study"),
    *("interlock.train", "interlock.bench"),
)
"""Studies that train on `--task` or `--model`."""
CORPUS_STUDIES = (
    *("tokenize.train", "tokenize.eval", "tokenize.compare", "tokenize.encode"),
    *("pretrain.run", "pretrain.study", "pretrain.study_plan"),
)
CALIBRATED_STUDIES = ("quant.probe", "quant.quantize", "quant.survey")
TEXT_STUDIES = (
    *TASK_STUDIES,
    *CORPUS_STUDIES,
    *CALIBRATED_STUDIES,
    *("atari.games", "atari.score", "atari.compare", "atari.eval", "qd.run"),
    *("decentral.graphs", "decentral.drawings", "decentral.plan", "decentral.report"),
    *("quant.recipe", "quant.recipe_plan", "pretrain.finetune", "pretrain.predict", "data.inspect"),
)
"""Studies that have `--encoding`."""

EARLIER_DEFAULTS: StudyTable[Any] = {
    TEXT_STUDIES: {"encoding": "cp1252"},
    ("atari.train", "atari.study"): {"rollout.discount": 0.99, "device": "cpu"},
    ("rl.train",): {"restart_on_divergence": False},
    ("rl.train", "rl.study"): {"learn.scale_inputs": False},
    ("rl.train", "rl.study", "rl.explore"): {"mbe.density": "regularised"},
    ("qd.run",): {"eval_chunk_size": 0},
    ("qd.run", "qd.study"): {"bounds": (0.0, 1.0)},
    ("walk.train",): {"samples": 3_072_000, "robot_size": 1.0},
    ("walk.train", "walk.study"): {
        "learn.symmetric": False,
        "reward.clearance": 0.0,
        "reward.slip": 0.0,
        "reward.base_height": 0.0,
        "reward.collisions": 0.0,
    },
    ("decentral.train", "decentral.bench"): {"warmup_from_zero": False},
    ("batch.train", "batch.study"): {"simigrad_target": 0.2},
    ("interlock.train", "interlock.bench"): {"local_loss_weight": 0.0},
    ("interlock.bench",): {
        "strategies": ("local", "pairwise", "3-wise", "end-to-end", "local+end-to-end")
    },
    CALIBRATED_STUDIES: {"sampling": "start"},
    (*CALIBRATED_STUDIES, "quant.diff"): {"device": "cpu"},
    ("quant.probe", "quant.quantize"): {"pack_rows": True},
    ("quant.probe",): {"floor_db": 25.0, "keep_budget": 10.0},
    ("quant.quantize",): {
        "gptq_scales": "absmax",
        "sequences": 16,
        "check_sequences": 4,
        "scheme": "w8a8",
    },
    CORPUS_STUDIES: {"column": "text"},
    ("tokenize.encode",): {"documents": "blank-lines", "line_ends": "space", "trim_records": True},
    ("pretrain.run", "pretrain.study", "pretrain.study_plan"): {"documents": "joined"},
    (
        *("tokenize.train", "tokenize.compare"),
        *("pretrain.run", "pretrain.study", "pretrain.study_plan"),
    ): {"coverage": 0.9995},
}
"""The value that a dotted key had before it was added or its default changed.

The entries pass through `rename_config`, so renaming a setting requires no change here.
"""


def fill_earlier_defaults(study: str, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored config with the values that its run used for the settings it lacks."""
    filled = dict(stored)
    if stored.get("errors") == "replace":  # Such a run read every file as UTF-8.
        filled.setdefault("encoding", None)
    for key, value in _get_earlier_defaults(study).items():
        name, *nested_names = key.split(".")
        default = to_json_value(value)
        for nested_name in reversed(nested_names):
            default = {nested_name: default}
        filled[name] = merge_over_default(default, filled.get(name, default))
    return filled


def keep_earlier_defaults[ConfigT: DataclassInstance](
    study: str, config: ConfigT, stored: Mapping[str, Any]
) -> ConfigT:
    """Replace today's defaults in `config` with the earlier ones that a stored run has.

    Repeating the command that started the run then resumes it, although a default has changed.
    """
    for key, value in _get_earlier_defaults(study).items():
        config = _keep_earlier_default(config, stored, key.split("."), value)
    # Up to 0.5.0, the default learning rate of `--model` did not depend on its architecture.
    if study in TASK_STUDIES and stored.get("model") and not stored.get("use_task_lr"):
        config = dataclasses.replace(config, use_task_lr=False)
    return config


def _get_earlier_defaults(study: str) -> dict[str, Any]:
    return rename_config(study, select_entries(EARLIER_DEFAULTS, study))


def _keep_earlier_default[ConfigT: DataclassInstance](
    config: ConfigT, stored: Any, path: list[str], earlier: Any
) -> ConfigT:
    name, *nested_names = path
    if not isinstance(stored, Mapping) or name not in stored:
        return config
    value = getattr(config, name)
    if nested_names:
        nested = _keep_earlier_default(value, stored[name], nested_names, earlier)
        return config if nested is value else dataclasses.replace(config, **{name: nested})
    (field,) = (field for field in dataclasses.fields(config) if field.name == name)
    if value == field.default and stored[name] == to_json_value(earlier):
        return dataclasses.replace(config, **{name: earlier})
    return config
