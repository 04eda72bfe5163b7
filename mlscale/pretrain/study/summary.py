"""Aggregation of study records into per-cell scores and differences from baselines and `none`.

Each row covers one task and one cell. All differences are paired by seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.statistics.comparison import (
    compute_paired_difference,
    index_by_seed,
    summarize_seeds,
)
from mlscale.pretrain.finetune.job import (
    BAG_OF_WORDS_BASELINE,
    PRETRAINED_MODEL,
    RANDOM_INIT_BASELINE,
)
from mlscale.pretrain.finetune.results import build_model_rows
from mlscale.pretrain.study.cells import get_cell_key
from mlscale.pretrain.training.config import VALIDATION_NLL_KEY

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.pretrain.finetune.comparison import ScoresBySeed, TaskScores
    from mlscale.pretrain.study.cells import GridCell
    from mlscale.pretrain.study.rows import GridCellScoresRow, LearningCurve, PretrainingRow

COMPARED_MODELS = (PRETRAINED_MODEL, RANDOM_INIT_BASELINE, BAG_OF_WORDS_BASELINE)


def pair_scores_with_no_boundary_baseline(
    task_scores: TaskScores, cell: Mapping[str, Any]
) -> tuple[ScoresBySeed, ScoresBySeed]:
    """Return the scores of a cell's encoders and of the matching encoders without boundaries."""
    return task_scores.get_scores(cell, PRETRAINED_MODEL), task_scores.get_scores(
        {**cell, "boundary": "none"}, PRETRAINED_MODEL
    )


def build_task_rows(
    records: Sequence[Mapping[str, Any]],
    cells: Sequence[GridCell],
    primary_metrics: Mapping[str, str],
    task_scores: Mapping[str, TaskScores],
) -> list[GridCellScoresRow]:
    """Return a row per task and cell, with its scores and differences from baselines and `none`."""
    rows: list[GridCellScoresRow] = []
    for task, score in primary_metrics.items():
        task_records = [record for record in records if record.get("task") == task]
        bag_records = [
            record for record in task_records if record["model"] == BAG_OF_WORDS_BASELINE
        ]
        for cell in cells:
            cell_records = [
                record
                for record in task_records
                if get_cell_key(record) == get_cell_key(cell.to_record())
            ]
            models = build_model_rows([*cell_records, *bag_records], COMPARED_MODELS)
            pretrained, random, bag = (
                index_by_seed(model_row["seeds"], model_row["scores"].get(score))
                for model_row in models
            )
            if bag:  # its single score is paired with every seed
                bag = dict.fromkeys(pretrained, next(iter(bag.values())))
            rows.append(
                {
                    "task": task,
                    "score": score,
                    "scale": cell.scale,
                    "tokenizer": cell.tokenizer,
                    "boundary": cell.boundary,
                    "seeds": models[0]["seeds"],
                    "diverged": sorted(
                        {*models[0]["diverged"], *_get_diverged_seeds(records, cell)}
                    ),
                    "trained": models[0]["scores"].get(score),
                    "random-start": models[1]["scores"].get(score),
                    "bag-of-words": models[2]["scores"].get(score),
                    "above": {
                        RANDOM_INIT_BASELINE: compute_paired_difference(pretrained, random),
                        BAG_OF_WORDS_BASELINE: compute_paired_difference(pretrained, bag),
                    },
                    "to_none": None
                    if cell.boundary == "none"
                    else task_scores[task].compute_difference(
                        [pair_scores_with_no_boundary_baseline(task_scores[task], cell.to_record())]
                    ),
                }
            )
    return rows


def _get_diverged_seeds(records: Sequence[Mapping[str, Any]], cell: GridCell) -> list[int]:
    """Return a cell's seeds whose pretraining diverged, leaving no encoder to fine-tune."""
    return [
        record["seed"]
        for record in records
        if "task" not in record
        and record.get("outcome") == "diverged"
        and get_cell_key(record) == get_cell_key(cell.to_record())
    ]


def build_pretraining_rows(
    records: Sequence[Mapping[str, Any]], cells: Sequence[GridCell]
) -> list[PretrainingRow]:
    """Return a row of pretraining results for each cell."""
    rows: list[PretrainingRow] = []
    for cell in cells:
        cell_records = [
            record
            for record in records
            if "task" not in record and get_cell_key(record) == get_cell_key(cell.to_record())
        ]
        outcomes = {record["seed"]: record for record in cell_records if "outcome" in record}
        completed_seeds = sorted(
            seed for seed, record in outcomes.items() if record["outcome"] == "pretrained"
        )
        steps = {
            seed: sorted(
                (record for record in cell_records if record["seed"] == seed and "step" in record),
                key=lambda record: record["step"],
            )
            for seed in completed_seeds
        }
        final_validations = {seed: steps[seed][-1] for seed in completed_seeds if steps[seed]}
        rows.append(
            {
                "scale": cell.scale,
                "tokenizer": cell.tokenizer,
                "boundary": cell.boundary,
                "task": None,
                "seeds": completed_seeds,
                "diverged": sorted(outcomes.keys() - set(completed_seeds)),
                "parameters": outcomes[completed_seeds[0]]["parameters"]
                if completed_seeds
                else None,
                "tokens": final_validations[completed_seeds[0]]["tokens"]
                if final_validations
                else None,
                "validation_nll_per_char": summarize_seeds(
                    [record[VALIDATION_NLL_KEY] for record in final_validations.values()]
                ),
                "curve": _mean_curve([steps[seed] for seed in completed_seeds]),
                "to_none": None,
            }
        )
    _compare_to_none(rows)
    return rows


def _mean_curve(runs: Sequence[Sequence[Mapping[str, Any]]]) -> LearningCurve:
    """Average the validation loss curves of training runs that took the same steps."""
    aligned = list(zip(*runs, strict=True))
    return {
        "chars": [points[0]["chars"] for points in aligned],
        "validation_nll_per_char": [
            sum(point[VALIDATION_NLL_KEY] for point in points) / len(points) for points in aligned
        ],
    }


def _compare_to_none(rows: Sequence[PretrainingRow]) -> None:
    """Set each row's `to_none` to its validation NLL minus that of the matching `none` cell."""
    base = {(row["scale"], row["tokenizer"]): row for row in rows if row["boundary"] == "none"}
    for row in rows:
        other = base.get((row["scale"], row["tokenizer"]), row)
        row["to_none"] = (
            None
            if other is row
            else compute_paired_difference(
                index_by_seed(row["seeds"], row[VALIDATION_NLL_KEY]),
                index_by_seed(other["seeds"], other[VALIDATION_NLL_KEY]),
            )
        )
