"""Study statistics and findings, computed from synthetic records."""

from typing import Any

import pytest

from mlscale.core.data.labeled.base import Example, make_labeled_dataset
from mlscale.pretrain.finetune.comparison import TaskScores
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.study.cells import GRID_CELL_KEYS, GridCell
from mlscale.pretrain.study.results import build_boundary_findings
from mlscale.pretrain.study.summary import build_pretraining_rows, build_task_rows
from mlscale.pretrain.training.config import VALIDATION_NLL_KEY

CELLS = [
    GridCell(scale="low", tokenizer=tokenizer, boundary=boundary)
    for tokenizer in ("bpe", "unigram")
    for boundary in ("none", "binary")
]
NONE, BINARY, UNIGRAM_NONE, UNIGRAM_BINARY = CELLS
TEXTS = [Example(str(index), "ab"[index % 2]) for index in range(80)]
TASK = make_labeled_dataset("t", {"train": TEXTS, "dev": TEXTS}, origin="t")


def make_task_rows(logged: list[dict[str, Any]], cells: list[GridCell]) -> list[dict[str, Any]]:
    return build_task_rows(logged, cells, {"t": "macro_f1"}, {"t": make_task_scores(logged)})


def make_task_scores(logged: list[dict[str, Any]]) -> TaskScores:
    return TaskScores(
        TASK, [record for record in logged if record.get("task") == "t"], GRID_CELL_KEYS
    )


def make_findings(logged: list[dict[str, Any]], cells: list[GridCell]) -> list[dict[str, Any]]:
    return build_boundary_findings(make_task_rows(logged, cells), {"t": make_task_scores(logged)})


def make_finetune_records(cell: GridCell, model: str, *values: float) -> list[dict[str, Any]]:
    return [
        {
            **cell.to_record(),
            "seed": seed,
            "task": "t",
            "model": model,
            "outcome": "trained",
            "macro_f1": score,
        }
        for seed, score in enumerate(values)
    ]


def make_bag_of_words_record(value: float) -> dict[str, Any]:
    names = dict.fromkeys(("scale", "tokenizer", "boundary"))
    kind = {"task": "t", "model": "bag-of-words", "outcome": "trained"}
    return {**names, "seed": 0, **kind, "macro_f1": value}


def make_grid_records(bag_of_words_score: float) -> list[dict[str, Any]]:
    return [
        make_bag_of_words_record(bag_of_words_score),
        *make_finetune_records(NONE, "trained", 0.70, 0.72),
        *make_finetune_records(BINARY, "trained", 0.80, 0.82),
        *make_finetune_records(UNIGRAM_NONE, "trained", 0.60, 0.62),
        *make_finetune_records(UNIGRAM_BINARY, "trained", 0.72, 0.72),
        *[
            record
            for cell in CELLS
            for record in make_finetune_records(cell, "random-start", 0.50, 0.505)
        ],
    ]


def test_task_row_differences_are_paired_by_seed_and_tokenizer() -> None:
    rows = make_task_rows(make_grid_records(0.4), CELLS)
    assert [row["trained"]["mean"] for row in rows] == pytest.approx([0.71, 0.81, 0.61, 0.72])
    assert rows[0]["to_none"] is None
    assert rows[1]["to_none"]["values"] == pytest.approx([0.10, 0.10])
    assert rows[3]["to_none"]["values"] == pytest.approx([0.12, 0.10])
    assert rows[0]["above"]["random-start"]["values"] == pytest.approx([0.20, 0.215])
    assert rows[0]["above"]["bag-of-words"]["values"] == pytest.approx([0.30, 0.32])


def test_boundary_effect_averages_over_tokenizers_before_seeds() -> None:
    (finding,) = make_findings(make_grid_records(0.4), CELLS)
    assert finding["discriminates"] is True
    assert finding["effects"]["binary"]["values"] == pytest.approx([0.11, 0.10])
    # 0.105 +- 12.706 * 0.00707 / sqrt(2)
    assert finding["effects"]["binary"]["ci95"] == pytest.approx((0.0415, 0.1685), abs=1e-4)
    assert finding["answer"] == "better: binary (+0.105)"


def test_boundary_effect_is_omitted_when_baselines_are_not_beaten() -> None:
    (finding,) = make_findings(make_grid_records(0.9), CELLS)
    assert finding["discriminates"] is False
    assert finding["answer"].startswith("this run shows no clear benefit")
    assert finding["answer"].endswith("beat bag-of-words")
    (finding,) = make_findings([], CELLS)
    assert finding["answer"] == "not trained yet"


def test_boundary_effect_excludes_tokenizer_that_does_not_beat_baselines() -> None:
    # CI lower bounds: bpe 0.76 - 0.127, unigram 0.665 - 0.064, and all cells together 0.7125 -
    # 0.095
    (finding,) = make_findings(make_grid_records(0.61), CELLS)
    assert (finding["discriminates"], finding["excluded"]) == (True, ["unigram"])
    assert finding["effects"]["binary"]["values"] == pytest.approx([0.10, 0.10])
    assert finding["answer"] == (
        "too few seeds: binary (+0.100); excludes unigram (not significantly above the baselines)"
    )


def test_study_finding_groups_boundary_methods_by_significance() -> None:
    scores = {"binary": (0.801, 0.819), "wwm": (0.601, 0.619), "wb-head": (0.60, 0.84)}
    others = [GridCell(scale="low", tokenizer="bpe", boundary=method) for method in scores]  # type: ignore[arg-type]
    cells = [NONE, *others]
    logged = [
        make_bag_of_words_record(0.1),
        *make_finetune_records(NONE, "trained", 0.70, 0.72),
        *[
            record
            for cell in others
            for record in make_finetune_records(cell, "trained", *scores[cell.boundary])
        ],
        *[
            record
            for cell in cells
            for record in make_finetune_records(cell, "random-start", 0.01, 0.02)
        ],
    ]
    (finding,) = make_findings(logged, cells)
    assert finding["answer"] == (
        "better: binary (+0.100); worse: wwm (-0.100); no significant difference: wb-head (+0.010)"
    )


def test_study_finding_distinguishes_diverged_from_unpaired_runs() -> None:
    diverged = [
        {**cell.to_record(), "seed": 0, "outcome": "diverged", "why": "nan"} for cell in CELLS
    ]
    (finding,) = make_findings([make_bag_of_words_record(0.4), *diverged], CELLS)
    assert (finding["discriminates"], finding["answer"]) == (None, "all training runs diverged")
    unpaired = [
        record
        for record in make_grid_records(0.4)
        if record["model"] == "bag-of-words" or record["seed"] == (record["boundary"] == "binary")
    ]
    (finding,) = make_findings(unpaired, CELLS)
    assert finding["discriminates"] is None
    assert finding["answer"].startswith("no seed has both")


def test_study_finding_is_undetermined_with_one_seed() -> None:
    first = [record for record in make_grid_records(0.4) if record["seed"] == 0]
    (finding,) = make_findings(first, CELLS)
    assert finding["discriminates"] is None
    assert "too few seeds" in finding["answer"]


def make_record_with_errors(num: int, **names: Any) -> dict[str, Any]:
    """Return the record of a model that mispredicts the first `num` examples."""
    true = TASK.targets(TEXTS)
    predicted = [1 - label if index < num else label for index, label in enumerate(true)]
    return {"task": "t", "outcome": "trained", **names, **compute_metrics(TASK, true, predicted)}


def test_boundary_effect_uses_example_variance_when_predictions_are_stored() -> None:
    """All seeds agree, so the confidence intervals come only from the variance over examples."""
    binary, wwm = (
        GridCell(scale="low", tokenizer="bpe", boundary=way) for way in ("binary", "wwm")
    )
    cells = [NONE, binary, wwm]

    def logged(num_baseline_errors: int) -> list[dict[str, Any]]:
        names = dict.fromkeys(("scale", "tokenizer", "boundary"))
        rows = [make_record_with_errors(num_baseline_errors, **names, seed=0, model="bag-of-words")]
        for cell, num in zip(cells, (22, 20, 2), strict=True):
            for seed in range(3):
                cell_names = {**cell.to_record(), "seed": seed}
                rows.append(make_record_with_errors(num, **cell_names, model="trained"))
                rows.append(make_record_with_errors(60, **cell_names, model="random-start"))
        return rows

    (finding,) = make_findings(logged(60), cells)
    assert (finding["discriminates"], finding["over_texts"]) == (True, True)
    assert finding["answer"] == "better: wwm (+0.250); no significant difference: binary (+0.025)"
    (finding,) = make_findings(logged(16), cells)  # the encoders are wrong on 14.7 texts
    assert finding["discriminates"] is False
    assert finding["answer"].endswith("beat bag-of-words")
    earlier = [
        {name: record[name] for name in record if name != "predictions"} for record in logged(60)
    ]
    (finding,) = make_findings(earlier, cells)
    assert finding["over_texts"] is False
    assert finding["answer"].startswith("too few seeds")


def test_pretraining_rows_compare_final_validation_loss() -> None:
    def trained(cell: GridCell, seed: int, *values: float) -> list[dict[str, Any]]:
        names = {**cell.to_record(), "seed": seed}
        steps = [
            {
                **names,
                "step": step,
                "chars": 10 * step,
                "tokens": 3 * step,
                VALIDATION_NLL_KEY: value,
            }
            for step, value in enumerate(values, 1)
        ]
        return [*steps, {**names, "outcome": "pretrained", "parameters": 7}]

    logged = [
        *trained(NONE, 0, 3.0, 2.0),
        *trained(NONE, 1, 3.2, 2.2),
        *trained(BINARY, 1, 3.0, 1.9),
        {**BINARY.to_record(), "seed": 0, "outcome": "diverged", "why": "nan"},
    ]
    none, binary = build_pretraining_rows(logged, CELLS[:2])
    assert none[VALIDATION_NLL_KEY]["mean"] == pytest.approx(2.1)
    assert none["curve"] == {"chars": [10, 20], VALIDATION_NLL_KEY: pytest.approx([3.1, 2.1])}
    assert (binary["seeds"], binary["diverged"]) == ([1], [0])
    assert binary["to_none"]["values"] == pytest.approx([-0.3])
