"""Reuse of stored fine-tuning records, without mixing scores that are defined differently.

Earlier versions averaged macro F1 over the training classes, and merged all classes and tags unseen
in training into one. Evaluation scores are recomputed from the stored predictions. Validation
predictions are not stored, so a run that is extended retrains the models whose best epoch was
selected with a different score.
"""

from __future__ import annotations

import functools
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from mlscale.core.report.numbers import format_count
from mlscale.pretrain.finetune.coverage import collect_classes
from mlscale.pretrain.finetune.job import BAG_OF_WORDS_BASELINE
from mlscale.pretrain.finetune.predictions import PREDICTIONS_KEY, unpack
from mlscale.pretrain.finetune.scores import METRIC_UNITS, METRICS_VERSION_KEY, compute_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from mlscale.core.data.labeled.base import Example, LabeledDataset
    from mlscale.core.runs.run import Run
    from mlscale.core.sweeps.grid import JobGrid

MODEL_ID_KEYS = ("task", "model", "seed", "scale", "tokenizer", "boundary")
"""Record keys that identify a fine-tuned model, also in `mlscale pretrain study`."""


def collect_final_records(
    task: LabeledDataset, records: Sequence[Mapping[str, Any]], note: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Return the last final record of each model of a task, with up-to-date scores."""
    final_records = [dict(record) for record in _index_final_records(records).values()]
    trained = [record for record in final_records if record["outcome"] == "trained"]
    if task.kind == "number":
        _note_constant_predictions(task, trained, note)
        return final_records
    outdated = [record for record in trained if METRICS_VERSION_KEY not in record]
    if not outdated:
        return final_records
    if _has_changed_metrics(task, task.eval_split):
        targets = task.targets(task.eval_split)
        scorable = [record for record in outdated if PREDICTIONS_KEY in record]
        if num_corrected := sum(_rescore(task, targets, record) for record in scorable):
            note(
                f"{task.name}: corrected the scores of {format_count(num_corrected, 'model')} of "
                "an earlier version from the stored predictions"
            )
        if len(scorable) < len(outdated):
            note(
                f"{task.name}: an earlier version stored no predictions, so its scores still "
                "count absent classes; add a seed or use --overwrite to correct them"
            )
    if _has_changed_metrics(task, task.dev) and any("dev" in record for record in outdated):
        note(
            f"{task.name}: an earlier version selected the best epochs with a validation score "
            "that counts absent classes"
        )
    return final_records


def _rescore(task: LabeledDataset, targets: Sequence[Any], record: dict[str, Any]) -> bool:
    """Recompute a record's scores in place, and return whether any has changed."""
    metrics = compute_metrics(task, targets, unpack(record[PREDICTIONS_KEY]))
    has_changed = any(
        not math.isclose(record[name], metrics[name])
        for name in METRIC_UNITS
        if name in record and name in metrics
    )
    record.update(metrics)
    return has_changed


def _note_constant_predictions(
    task: LabeledDataset, records: Iterable[Mapping[str, Any]], note: Callable[[str], None]
) -> None:
    num_constant = sum(
        record["spearman"] == 0 and len(set(unpack(record[PREDICTIONS_KEY]))) == 1
        for record in records
        if PREDICTIONS_KEY in record
    )
    if num_constant:
        note(
            f"{task.name}: {format_count(num_constant, 'model')} predicted a constant; the "
            "correlations are undefined and reported as 0"
        )


def _has_changed_metrics(task: LabeledDataset, examples: Sequence[Example]) -> bool:
    """Return whether an earlier version may have computed other scores on these examples."""
    if task.kind == "number":
        return False
    if task.kind == "tags":
        unseen = set(task.unseen_labels)
        has_unseen_tags = any(unseen.intersection(example.label.split(" ")) for example in examples)
        return has_unseen_tags and task.primary_metric == "span_f1"
    return collect_classes(task, examples) != set(task.labels)


def retrain_outdated_models(run: Run, grid: JobGrid, tasks: Iterable[LabeledDataset]) -> JobGrid:
    """Return a grid that retrains the models whose scores cannot be compared with new ones.

    A finished grid is returned unchanged.
    """
    finished = grid.group_records(run)
    if all(grid.is_done(job, finished[job.key]) for job in grid.jobs):
        return grid
    tasks_by_name = {task.name: task for task in tasks}

    @functools.cache
    def has_changed(name: str | None, split: str) -> bool:
        # Only the records of `pretrain study` name their task.
        task = next(iter(tasks_by_name.values())) if name is None else tasks_by_name.get(name)
        return task is not None and _has_changed_metrics(task, getattr(task, split))

    reasons: dict[tuple[object, ...], str] = {}
    for model, record in _index_final_records(run.records).items():
        if record["outcome"] != "trained" or METRICS_VERSION_KEY in record:
            continue
        is_encoder = record["model"] != BAG_OF_WORDS_BASELINE
        if is_encoder and "head" not in record:
            reasons[model] = "fine-tuned with another head"
        elif (is_encoder and has_changed(record.get("task"), "dev")) or (
            PREDICTIONS_KEY not in record and has_changed(record.get("task"), "eval_split")
        ):
            reasons[model] = "scored with a metric that counts absent classes"
    for reason in dict.fromkeys(reasons.values()):
        count = format_count(list(reasons.values()).count(reason), "model")
        run.note(f"retraining {count} that an earlier version {reason}")
    return replace(
        grid,
        get_job_key=lambda record: (
            "" if _identify_model(record) in reasons else grid.get_job_key(record)
        ),
    )


def _index_final_records(
    records: Iterable[Mapping[str, Any]],
) -> dict[tuple[object, ...], Mapping[str, Any]]:
    """Return the last final record of each fine-tuned model."""
    return {
        _identify_model(record): record
        for record in records
        if "outcome" in record and "model" in record
    }


def _identify_model(record: Mapping[str, Any]) -> tuple[object, ...]:
    return tuple(record.get(name) for name in MODEL_ID_KEYS)
