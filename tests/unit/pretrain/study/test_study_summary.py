"""Statistics of records written by hand."""

from typing import Any

import pytest

from mlscale.pretrain.finetune.comparison import TaskScores
from mlscale.pretrain.finetune.scores import compute_metrics
from mlscale.pretrain.finetune.tasks.base import Example, make_task
from mlscale.pretrain.study.cells import CELL_KEYS, GridCell
from mlscale.pretrain.study.results import build_findings
from mlscale.pretrain.study.summary import build_pretraining_rows, build_task_rows
from mlscale.pretrain.training.config import VALIDATION_NLL_KEY

CELLS = [
    GridCell(scale="low", tokenizer=tokenizer, boundary=boundary)
    for tokenizer in ("bpe", "unigram")
    for boundary in ("none", "binary")
]
NONE, BINARY, OTHER_NONE, OTHER_BINARY = CELLS
TEXTS = [Example(str(place), "ab"[place % 2]) for place in range(80)]
TASK = make_task("t", {"train": TEXTS, "dev": TEXTS}, origin="t")


def rows_of(logged: list[dict[str, Any]], cells: list[GridCell]) -> list[dict[str, Any]]:
    return build_task_rows(logged, cells, {"t": "macro_f1"}, {"t": scored(logged)})


def scored(logged: list[dict[str, Any]]) -> TaskScores:
    return TaskScores(TASK, [one for one in logged if one.get("task") == "t"], CELL_KEYS)


def answered(logged: list[dict[str, Any]], cells: list[GridCell]) -> list[dict[str, Any]]:
    return build_findings(rows_of(logged, cells), {"t": scored(logged)})


def tuned(cell: GridCell, model: str, *values: float) -> list[dict[str, Any]]:
    return [
        {
            **cell.to_record(),
            "seed": seed,
            "task": "t",
            "model": model,
            "outcome": "trained",
            "macro_f1": one,
        }
        for seed, one in enumerate(values)
    ]


def words(value: float) -> dict[str, Any]:
    names = dict.fromkeys(("scale", "tokenizer", "boundary"))
    kind = {"task": "t", "model": "bag-of-words", "outcome": "trained"}
    return {**names, "seed": 0, **kind, "macro_f1": value}


def records(floor: float) -> list[dict[str, Any]]:
    return [
        words(floor),
        *tuned(NONE, "trained", 0.70, 0.72),
        *tuned(BINARY, "trained", 0.80, 0.82),
        *tuned(OTHER_NONE, "trained", 0.60, 0.62),
        *tuned(OTHER_BINARY, "trained", 0.72, 0.72),
        *[one for cell in CELLS for one in tuned(cell, "random-start", 0.50, 0.505)],
    ]


def test_differences_are_seed_by_seed_and_within_a_tokenizer() -> None:
    rows = rows_of(records(0.4), CELLS)
    assert [row["trained"]["mean"] for row in rows] == pytest.approx([0.71, 0.81, 0.61, 0.72])
    assert rows[0]["to_none"] is None
    assert rows[1]["to_none"]["values"] == pytest.approx([0.10, 0.10])
    assert rows[3]["to_none"]["values"] == pytest.approx([0.12, 0.10])
    assert rows[0]["above"]["random-start"]["values"] == pytest.approx([0.20, 0.215])
    assert rows[0]["above"]["bag-of-words"]["values"] == pytest.approx([0.30, 0.32])


def test_an_answer_averages_over_tokenizers_before_seeds() -> None:
    (found,) = answered(records(0.4), CELLS)
    assert found["discriminates"] is True
    assert found["effects"]["binary"]["values"] == pytest.approx([0.11, 0.10])
    # 0.105 +- 12.706 * 0.00707 / sqrt(2)
    assert found["effects"]["binary"]["ci95"] == pytest.approx((0.0415, 0.1685), abs=1e-4)
    assert found["answer"] == "better: binary (+0.105)"


def test_what_does_not_beat_its_baselines_answers_nothing() -> None:
    (found,) = answered(records(0.9), CELLS)
    assert found["discriminates"] is False
    assert found["answer"].startswith("this task cannot discriminate")
    assert found["answer"].endswith("beat bag-of-words")
    (found,) = answered([], CELLS)
    assert found["answer"] == "not trained yet"


def test_a_tokenizer_that_does_not_beat_its_baselines_is_left_out() -> None:
    # lower ends: bpe 0.76 - 0.127, unigram 0.665 - 0.064, and all cells together 0.7125 - 0.095
    (found,) = answered(records(0.61), CELLS)
    assert (found["discriminates"], found["left_out"]) == (True, ["unigram"])
    assert found["effects"]["binary"]["values"] == pytest.approx([0.10, 0.10])
    assert found["answer"] == (
        "too few seeds to tell: binary (+0.100); without unigram, not clearly above the baselines"
    )


def test_ways_are_sorted_by_where_their_intervals_lie() -> None:
    ways = {"binary": (0.801, 0.819), "wwm": (0.601, 0.619), "wb-head": (0.60, 0.84)}
    others = [GridCell(scale="low", tokenizer="bpe", boundary=way) for way in ways]  # type: ignore[arg-type]
    cells = [NONE, *others]
    logged = [
        words(0.1),
        *tuned(NONE, "trained", 0.70, 0.72),
        *[one for cell in others for one in tuned(cell, "trained", *ways[cell.boundary])],
        *[one for cell in cells for one in tuned(cell, "random-start", 0.01, 0.02)],
    ]
    (found,) = answered(logged, cells)
    assert found["answer"] == (
        "better: binary (+0.100); worse: wwm (-0.100); no clear difference: wb-head (+0.010)"
    )


def test_trainings_that_diverged_are_not_called_missing() -> None:
    lost = [{**cell.to_record(), "seed": 0, "outcome": "diverged", "why": "nan"} for cell in CELLS]
    (found,) = answered([words(0.4), *lost], CELLS)
    assert (found["discriminates"], found["answer"]) == (None, "all training runs diverged")
    apart = [
        one
        for one in records(0.4)
        if one["model"] == "bag-of-words" or one["seed"] == (one["boundary"] == "binary")
    ]
    (found,) = answered(apart, CELLS)
    assert found["discriminates"] is None
    assert found["answer"].startswith("no seed has both")


def test_one_seed_is_too_few() -> None:
    first = [one for one in records(0.4) if one["seed"] == 0]
    (found,) = answered(first, CELLS)
    assert found["discriminates"] is None
    assert "too few seeds" in found["answer"]


def wrong(num: int, **names: Any) -> dict[str, Any]:
    """Return the record of a model that is wrong on the first texts."""
    true = TASK.targets(TEXTS)
    told = [1 - one if place < num else one for place, one in enumerate(true)]
    return {"task": "t", "outcome": "trained", **names, **compute_metrics(TASK, true, told)}


def test_answers_hold_for_other_texts_where_records_keep_predictions() -> None:
    """All seeds agree, so only the variance over texts gives the differences an interval."""
    binary, wwm = (
        GridCell(scale="low", tokenizer="bpe", boundary=way) for way in ("binary", "wwm")
    )
    cells = [NONE, binary, wwm]

    def logged(num_floor: int) -> list[dict[str, Any]]:
        names = dict.fromkeys(("scale", "tokenizer", "boundary"))
        found = [wrong(num_floor, **names, seed=0, model="bag-of-words")]
        for cell, num in zip(cells, (22, 20, 2), strict=True):
            for seed in range(3):
                own = {**cell.to_record(), "seed": seed}
                found.append(wrong(num, **own, model="trained"))
                found.append(wrong(60, **own, model="random-start"))
        return found

    (found,) = answered(logged(60), cells)
    assert (found["discriminates"], found["over_texts"]) == (True, True)
    assert found["answer"] == "better: wwm (+0.250); no clear difference: binary (+0.025)"
    (found,) = answered(logged(16), cells)  # the encoders are wrong on 14.7 texts
    assert found["discriminates"] is False
    assert found["answer"].endswith("beat bag-of-words")
    earlier = [{name: one[name] for name in one if name != "told"} for one in logged(60)]
    (found,) = answered(earlier, cells)
    assert found["over_texts"] is False
    assert found["answer"].startswith("too few seeds to tell")


def test_pretraining_is_compared_by_its_last_measurement() -> None:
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
        {**BINARY.names(), "seed": 0, "outcome": "diverged", "why": "nan"},
    ]
    none, binary = build_pretraining_rows(logged, CELLS[:2])
    assert none[VALIDATION_NLL_KEY]["mean"] == pytest.approx(2.1)
    assert none["curve"] == {"chars": [10, 20], VALIDATION_NLL_KEY: pytest.approx([3.1, 2.1])}
    assert (binary["seeds"], binary["diverged"]) == ([1], [0])
    assert binary["to_none"]["values"] == pytest.approx([-0.3])
