"""Keys, values and units of results and metric records that have been renamed.

A path is a dotted sequence of old keys, e.g. "tables.layers.damage". `*` stands for any key, and a
list adds no part, so that path names the key in every row of the table.

`metrics.jsonl` has no version, and a resumed run appends today's records to the old ones. Renaming
must therefore leave today's records unchanged: never reuse an old name within a study.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from mlscale.core.runs.migration.misleading_values import correct_record
from mlscale.core.runs.migration.tables import StudyTable, select_entries
from mlscale.core.runs.migration.units import RENAMED_UNITS

_DENSITIES = {"regularised": "regularized", "counts, regularised": "counts, regularized"}
_VERDICTS = {"not told apart": "not significant", "too few seeds to tell": "too few seeds"}
_END_REASONS = {"end of the film": "video limit"}
_ATARI_SCORE_STUDIES = ("atari.eval", "atari.score", "atari.compare")
_RANKINGS = {
    "damage predicted by one backward pass": "quantization error predicted from one backward pass"
}
_RECIPE_FACTORS = {"clip": "max_grad_norm", "number_format": "dtype"}
_DATA_SOURCE_PATHS = (
    *("protocol.source", "protocol.data", "protocol.corpus", "protocol.text"),
    *("protocol.calibration.text", "protocol.compared_on.text", "tables.task.source"),
    *("protocol.golds.*", "protocol.labelled.*", "protocol.tasks.*.data"),
)
"""Where the studies record the provenance of a dataset."""

RENAMED_RESULT_KEYS: StudyTable[str] = {
    ("*",): {
        "protocol.interval": "confidence_interval",
        **{f"{path}.licence": "license" for path in _DATA_SOURCE_PATHS},
    },
    ("batch.probe", "batch.study", "interlock.bench"): {"tables.found": "findings"},
    ("batch.probe",): {
        "protocol.batch": "batch_size",
        "tables.branches.batch": "batch_size",
        "tables.forecast.batch": "batch_size",
    },
    ("batch.study",): {"tables.contenders": "methods", "tables.contenders.contender": "method"},
    ("decentral.bench",): {
        "protocol.replicas": "replica_engine",
        "tables.scales.batch": "batch_size",
    },
    ("decentral.bench", "decentral.report"): {
        "tables.cells.neighbours": "neighbors",
        "tables.correlations.measure": "metric",
    },
    ("decentral.graphs",): {
        "tables.graphs.effective_neighbours": "effective_neighbors",
        "tables.graphs.effective_neighbours_99": "effective_neighbors_99",
    },
    ("decentral.plan",): {
        "tables.plan.most_sends": "max_sends",
        "tables.plan.share": "bytes_ratio",
    },
    ("decentral.train",): {
        "protocol.batch_per_replica": "batch_size_per_replica",
        "protocol.replicas_judged": "evaluated_replicas",
        "tables.epochs.neighbours": "neighbors",
    },
    ("doctor",): {"tables.checks.mend": "fix"},
    ("interlock.plan",): {"protocol.head": "head_time", "protocol.hop": "transfer_time"},
    ("interlock.train",): {"protocol.finish": "final_strategy"},
    _ATARI_SCORE_STUDIES: {
        "tables.profiles.curves.share": "fraction",
        "tables.more_profiles.curves.share": "fraction",
    },
    ("atari.study",): {"tables.beside": "compare_with", "tables.differences.found": "verdict"},
    ("atari.train",): {"protocol.number_format": "dtype"},
    ("atari.watch", "rl.watch", "walk.watch"): {
        "tables.film": "video",
        "tables.film.pictures": "num_frames",
        "tables.film.pictures_per_s": "fps",
    },
    ("qd.study",): {
        "tables.batches": "batch_sizes",
        "tables.batches.batch": "batch_size",
        "tables.verdict.same within 1 %": "same within 1%",
        "tables.verdict.not told apart": "inconclusive",
    },
    ("rl.study",): {"tables.differences.measure": "metric"},
    ("walk.eval",): {"protocol.asked_speed": "speed"},
    ("walk.eval", "walk.train"): {"tables.terrain.robots": "num_envs"},
    ("walk.study",): {
        "protocol.batch": "batch_size",
        "tables.splits.robots": "num_envs",
        "tables.splits.steps": "num_steps_per_env",
    },
    ("walk.train",): {"protocol.robots_x_steps": "num_envs_x_steps"},
    ("quant.probe", "quant.diff"): {"protocol.judged": "headline_scheme"},
    ("quant.probe", "quant.quantize"): {
        "tables.model.damage": "quantization_error",
        "tables.model.exact_perplexity": "unquantized_perplexity",
    },
    ("quant.probe",): {
        "protocol.tokens.length": "seq_len",
        "protocol.tokens.sequences": "num_sequences",
        "tables.additivity.sum_alone": "sum_over_layers",
        "tables.advice.damage": "quantization_error",
        "tables.coverage.left_out": "excluded",
        "tables.outliers.*.largest_share": "max_fraction",
        "tables.outliers.*.share_of_positions": "fraction_of_positions",
        "tables.outliers.*.share_of_sites": "fraction_of_sites",
    },
    ("quant.quantize",): {
        "tables.task.output_error.damage": "quantization_error",
        "tables.task.output_error.exact_perplexity": "unquantized_perplexity",
        "tables.nearest.damage": "quantization_error",
        "tables.nearest.exact_perplexity": "unquantized_perplexity",
    },
    ("quant.recipe", "quant.recipe_plan"): {
        "tables.conditions.clip": "max_grad_norm",
        "tables.conditions.number_format": "dtype",
    },
    ("quant.recipe",): {
        "protocol.clipping": "gradient clipping",
        "protocol.number format": "dtype",
        "protocol.passes": "epochs",
        "protocol.tokens_per_training": "tokens_per_run",
        "tables.conditions.beside": "short_label",
        "tables.correlations.damage": "error_metric",
        "tables.correlations.measure": "metric",
        "tables.verdict.W4 by column": "W4",
        "tables.verdict.clipping": "gradient clipping",
        "tables.verdict.number format": "dtype",
    },
    ("quant.survey",): {"protocol.length": "seq_len", "protocol.sequences": "num_sequences"},
    ("pretrain.fill",): {"tables.fillings.piece": "token"},
    ("pretrain.finetune",): {"tables.differences.floor": "baseline"},
    ("pretrain.run", "pretrain.finetune"): {"protocol.number_format": "dtype"},
    ("pretrain.study",): {
        "protocol.clearly": "significance",
        "protocol.floors": "baselines",
        "protocol.over seeds alone": "over seeds only",
        "protocol.tasks.*.learnt_from": "num_train_examples",
        "tables.answers.floors": "baselines",
        "tables.answers.left_out": "excluded",
    },
    ("pretrain.study_plan",): {"tables.scales.trainings": "training_runs"},
    ("runs.compare",): {"protocol.over": "x_axis"},
    ("tokenize.eval",): {"protocol.labelled": "labeled", "tables.tokenizers.labelled": "labeled"},
    ("tokenize.eval", "tokenize.compare"): {"tables.differences.share": "fraction"},
    ("tokenize.compare",): {
        "tables.findings.sentences.boundaries, F1": "boundary F1",
        "tables.findings.sentences.prefixes, F1": "prefix F1",
        "tables.findings.sentences.suffixes, F1": "suffix F1",
        "tables.findings.sentences.there twice": "redundancy",
        "tables.findings.sentences.tokens": "token count",
        "tables.words.cuts": "segmentations",
    },
    ("tokenize.train",): {"tables.vocabularies.pieces": "vocabulary_size"},
}
"""Today's name of the last key of each path in `result.json`."""

RENAMED_RESULT_VALUES: StudyTable[Mapping[str, str]] = {
    ("atari.study",): {"tables.differences.found": _VERDICTS},
    ("batch.study",): {
        "tables.contenders.verdict": _VERDICTS,
        "tables.contenders.nearest_fixed.verdict": _VERDICTS,
    },
    ("interlock.bench",): {"tables.strategies.verdict": _VERDICTS},
    ("qd.run",): {
        "metrics.coverage.unit": {"share of cells": "fraction of cells"},
        "metrics.*.unit": {
            "minus the standard deviation of the joints": (
                "negative standard deviation of the joint angles"
            )
        },
    },
    ("rl.*",): {"protocol.density": _DENSITIES},
    ("walk.study",): {"tables.splits.verdict": _VERDICTS},
    ("walk.watch",): {"metrics.fell.unit": {"of 1": "fraction of robots"}},
    ("batch.probe",): {
        "tables.branches.verdict": {
            "as before": "baseline",
            "no harm": "no degradation",
            "harm": "degradation",
            "not told": "inconclusive",
        },
    },
    ("decentral.bench", "decentral.report"): {
        "tables.correlations.measure": {"neighbours": "neighbors"},
    },
    ("atari.eval", "atari.watch"): {
        "protocol.choice": {
            "the best": "greedy",
            "drawn from the policy's probabilities": "sampled from the policy",
        },
    },
    ("qd.study",): {
        "tables.batches.verdict": {
            "same": "same within 1%",
            "open": "inconclusive",
            "": "baseline",
        },
    },
    ("rl.watch",): {"tables.episodes.end": _END_REASONS},
    ("walk.train",): {"protocol.robot": {"mlscale's own": "built-in"}},
    ("quant.probe",): {"protocol.ranking": _RANKINGS, "protocol.ranking_predicted": _RANKINGS},
    ("quant.quantize",): {"protocol.scheme": {"bits by matrix": "mixed precision"}},
    ("quant.recipe", "quant.recipe_plan"): {
        "tables.conditions.axes": {"clipping": "gradient clipping", "number format": "dtype"},
        "tables.effects.factor": _RECIPE_FACTORS,
    },
}
"""Today's spelling of the strings at each path in `result.json`."""

REWORDED_RESULT_VALUES: StudyTable[Mapping[str, str]] = {
    ("atari.eval", "atari.watch"): {
        "protocol.choice": {r"the best, (.+) at random": r"epsilon-greedy, \1 at random"},
    },
    ("quant.diff",): {
        "protocol.first": {r"quantised, (.+)": r"quantized, \1"},
        "protocol.second": {r"quantised, (.+)": r"quantized, \1"},
    },
    _ATARI_SCORE_STUDIES: {
        "tables.agents.origin": {
            r"played, protocol (.+) episodes a seed": (
                r"evaluated with protocol \1 episodes per seed"
            ),
            r"played, protocol (.+) episodes a seed, one training a game": (
                r"evaluated with protocol \1 episodes per seed, one training run per game"
            ),
            r"played, protocol (.+), stored with the weights": (
                r"evaluated with protocol \1, stored with the weights"
            ),
            r"(evaluated with .+, 1 episode)s (per .+)": r"\1 \2",
        },
    },
}
"""Replacements for strings with a variable part, by the pattern that the whole string matches.
They are applied in order, each to the result of the previous ones."""

RENAMED_RECORD_KEYS: StudyTable[str] = {
    ("batch.study",): {"contender": "method"},
    ("decentral.train", "decentral.bench"): {"neighbours": "neighbors"},
    ("qd.study",): {"batch": "batch_size"},
    ("walk.study",): {"robots": "num_envs"},
    ("quant.recipe",): _RECIPE_FACTORS,
    ("quant.probe",): {"damage": "quantization_error"},
    ("pretrain.finetune", "pretrain.study"): {"told": "predictions"},
    ("tokenize.train",): {"pieces": "vocabulary_size"},
}
"""Today's name of the last key of each path in a record of `metrics.jsonl`."""

RENAMED_RECORD_VALUES: StudyTable[Mapping[str, str]] = {
    ("rl.*",): {"density": _DENSITIES},
    ("rl.watch",): {"end": _END_REASONS},
}
"""Today's spelling of the strings at each path in a record of `metrics.jsonl`."""


def rename_result(study: str, document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result with today's keys, values and units. `config_keys` renames its config."""
    units = select_entries(RENAMED_UNITS, study)
    renamed = dict(document)
    for path, replacements in select_entries(REWORDED_RESULT_VALUES, study).items():
        renamed = _map_strings(renamed, path.split("."), partial(_reword, replacements))
    # The unit of a single metric takes precedence over the study's table.
    renamed = _rename(study, renamed, RENAMED_RESULT_KEYS, RENAMED_RESULT_VALUES)
    return dict(_map_strings(renamed, ["metrics", "*", "unit"], partial(_respell, units)))


def rename_record(study: str, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record of `metrics.jsonl` with today's keys and values."""
    return correct_record(study, _rename(study, record, RENAMED_RECORD_KEYS, RENAMED_RECORD_VALUES))


def _rename(
    study: str,
    document: Mapping[str, Any],
    keys: StudyTable[str],
    values: StudyTable[Mapping[str, str]],
) -> dict[str, Any]:
    renamed = dict(document)
    for path, spellings in select_entries(values, study).items():
        renamed = _map_strings(renamed, path.split("."), partial(_respell, spellings))
    # Paths consist of old keys, so a key is renamed before the keys that lead to it.
    by_depth = sorted(select_entries(keys, study).items(), key=lambda entry: -entry[0].count("."))
    for path, new_name in by_depth:
        renamed = _rename_key(renamed, path.split("."), new_name)
    return renamed


def _respell(spellings: Mapping[str, str], text: str) -> str:
    return spellings.get(text, text)


def _reword(replacements: Mapping[str, str], text: str) -> str:
    for pattern, replacement in replacements.items():
        if match := re.fullmatch(pattern, text):
            text = match.expand(replacement)
    return text


def _map_strings(value: Any, path: list[str], convert: Callable[[str], str]) -> Any:
    if isinstance(value, list):
        return [_map_strings(item, path, convert) for item in value]
    if not path:
        return convert(value) if isinstance(value, str) else value
    if not isinstance(value, dict):
        return value
    return {
        key: _map_strings(item, path[1:], convert) if path[0] in (key, "*") else item
        for key, item in value.items()
    }


def _rename_key(value: Any, path: list[str], new_name: str) -> Any:
    if isinstance(value, list):
        return [_rename_key(item, path, new_name) for item in value]
    if not isinstance(value, dict):
        return value
    if len(path) == 1:
        if new_name in value:  # a user's metric may already have the new name
            return value
        return {new_name if key == path[0] else key: item for key, item in value.items()}
    return {
        key: _rename_key(item, path[1:], new_name) if path[0] in (key, "*") else item
        for key, item in value.items()
    }
