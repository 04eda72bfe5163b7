"""Settings and choices that have been renamed.

The tables apply to stored runs and to every `--config` file. A hand-written file has no version,
so renaming must leave today's names unchanged: never reuse an old name within a study.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mlscale.core.runs.migration.tables import StudyTable, select_entries

DQN_STUDIES = ("atari.train", "atari.study", "rl.train", "rl.study")

RENAMED_KEYS: StudyTable[str] = {
    ("*",): {"silence_limit_s": "timeout"},
    DQN_STUDIES: {"learn.batch": "batch_size", "learn.discount": "gamma"},
    (*DQN_STUDIES, "atari.eval"): {"lanes": "num_envs"},
    (*DQN_STUDIES, "rl.explore"): {"mbe.batch": "batch_size"},
    ("atari.train", "atari.study"): {
        "number_format": "dtype",
        "rollout.batch": "batch_size",
        "rollout.discount": "gamma",
    },
    ("atari.study",): {"beside": "compare_with"},
    ("qd.run",): {"batch": "batch_size"},
    ("qd.study",): {"batches": "batch_sizes"},
    ("walk.train", "walk.eval"): {"robots": "num_envs"},
    ("walk.train", "walk.study"): {"learn.discount": "gamma"},
    ("walk.train",): {"steps": "num_steps_per_env", "randomise": "randomize"},
    ("walk.study",): {"batch": "batch_size", "split": "num_envs"},
    ("decentral.train", "decentral.bench", "batch.*", "interlock.train", "interlock.bench"): {
        "max_train": "max_train_samples"
    },
    ("decentral.train", "decentral.bench", "batch.*", "quant.recipe*"): {
        "micro_batch": "micro_batch_size"
    },
    ("decentral.train", "decentral.bench", "batch.train", "batch.probe"): {"batch": "batch_size"},
    ("decentral.bench",): {"replicas": "replica_engine"},
    ("decentral.graphs", "decentral.drawings"): {"draw": "plot"},
    ("batch.train",): {"min_batch": "min_batch_size"},
    ("batch.train", "batch.study"): {"max_batch": "max_batch_size"},
    ("batch.study",): {"fixed": "fixed_batch_sizes", "tolerance": "loss_margin"},
    ("interlock.train", "interlock.bench"): {"batch": "batch_size", "cut": "split_points"},
    ("interlock.train",): {"finish": "final_strategy", "finish_at": "switch_at"},
    ("interlock.plan", "interlock.bench"): {"head": "head_time"},
    ("interlock.plan",): {"hop": "transfer_time"},
    ("quant.probe", "quant.quantize", "quant.survey"): {"sequences": "num_sequences"},
    ("quant.probe", "quant.quantize", "quant.survey", "quant.recipe*"): {"length": "seq_len"},
    ("quant.probe", "quant.quantize", "quant.recipe*"): {"heads": "num_heads"},
    ("quant.probe", "quant.quantize"): {"like": "base_model"},
    ("quant.probe",): {"floor_db": "min_sqnr_db"},
    ("quant.quantize",): {"check_sequences": "num_eval_sequences"},
    ("quant.recipe*",): {"batch": "batch_size", "clips": "max_grad_norms", "formats": "dtypes"},
    ("tokenize.train", "tokenize.eval", "tokenize.compare", "tokenize.encode"): {
        "column": "text_column"
    },
    ("tokenize.train", "tokenize.compare"): {"normalise": "normalize"},
    ("tokenize.eval",): {"labelled": "labeled"},
    ("pretrain.run", "pretrain.study*"): {"column": "text_column"},
    ("pretrain.run", "pretrain.study*", "pretrain.finetune"): {"number_format": "dtype"},
    ("pretrain.run",): {"recompute": "gradient_checkpointing"},
    ("pretrain.finetune", "pretrain.predict"): {"text": "text_column", "batch": "batch_size"},
    ("pretrain.finetune", "pretrain.study*"): {"train_texts": "max_train_samples"},
    ("pretrain.finetune",): {"label": "label_column", "floors": "baselines"},
    ("pretrain.fill",): {"top": "top_k"},
    ("pretrain.study*",): {"tune_epochs": "finetune_epochs"},
    ("runs.compare",): {"over": "x_axis"},
}
"""Today's name of each old dotted key, within the same group."""

RENAMED_CHOICES: StudyTable[Mapping[str, str]] = {
    DQN_STUDIES: {
        "learn.head": {"duelling": "dueling"},
        "learn.replay": {"prioritised": "prioritized"},
    },
    ("atari.train", "atari.study"): {
        "rollout.head": {"duelling": "dueling"},
        "mbe.density": {"neighbours": "neighbors"},
    },
    ("rl.train", "rl.study", "rl.explore"): {"mbe.density": {"regularised": "regularized"}},
    ("decentral.train", "decentral.bench"): {"codec": {"quantise": "quantize"}},
}
"""Today's spelling of old choices, by today's dotted key."""

LISTED_KEYS = {("runs.check", "baseline")}
"""The study and key of each setting that was a single text, and is now a list."""


def rename_config(study: str, values: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return settings with today's names and choices, in their original order.

    Keys may be nested or dotted, and may contain dashes, as in a `--config` file. An old key stays
    if its new name is also present, so that the caller reports it instead of dropping a value.
    """
    keys = select_entries(RENAMED_KEYS, study)
    choices = select_entries(RENAMED_CHOICES, study)

    def rename_group(group: Mapping[Any, Any], old_prefix: str, new_prefix: str) -> dict[Any, Any]:
        renamed = {}
        for name, value in group.items():
            old_parts = str(name).replace("-", "_").split(".")
            new_parts = [
                keys.get(old_prefix + ".".join(old_parts[: index + 1]), part)
                for index, part in enumerate(old_parts)
            ]
            old_name = ".".join(old_parts)
            new_name = ".".join(new_parts)
            if isinstance(value, Mapping):
                value = rename_group(value, f"{old_prefix}{old_name}.", f"{new_prefix}{new_name}.")
            else:
                value = _rename_choice(value, choices.get(new_prefix + new_name, {}))
            if isinstance(value, str) and (study, new_prefix + new_name) in LISTED_KEYS:
                value = [value]
            renamed[name if new_name == old_name or new_name in group else new_name] = value
        return renamed

    return rename_group(values, "", "")


def _rename_choice(value: Any, spellings: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [spellings.get(item, item) if isinstance(item, str) else item for item in value]
    return spellings.get(value, value) if isinstance(value, str) else value
