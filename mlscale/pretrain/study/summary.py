"""What the records of a grid come to: scores over seeds, beside baselines and beside `none`.

A row is of one task and one cell. All differences are of training runs with one seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.comparison import by_seed, difference, over_seeds
from mlscale.pretrain.finetune.job import BAG_OF_WORDS, RANDOM_START, TRAINED
from mlscale.pretrain.finetune.results import model_rows
from mlscale.pretrain.study.cells import cell_of
from mlscale.pretrain.training.config import NLL

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.pretrain.finetune.comparison import BySeed, Scored
    from mlscale.pretrain.study.cells import Cell

Row = dict[str, Any]
MODELS = (TRAINED, RANDOM_START, BAG_OF_WORDS)


def beside_none(scored: Scored, cell: Mapping[str, Any]) -> tuple[BySeed, BySeed]:
    """Return the encoders of a cell, and those that are the same without boundaries."""
    return scored.of(cell, TRAINED), scored.of({**cell, "boundary": "none"}, TRAINED)


def task_rows(
    records: Sequence[Mapping[str, Any]],
    cells: Sequence[Cell],
    headlines: Mapping[str, str],
    scored: Mapping[str, Scored],
) -> list[Row]:
    """Return of every task and cell what its encoders score, beside baselines and `none`.

    Returns:
        Rows with task, score, the cell's names, seeds, diverged, an entry for each of `MODELS` as
        `over_seeds` gives it, and differences: `above` (by baseline, over seeds alone, as
        `difference` gives it) and `to_none` (as `Scored.less` does). None is what is missing.
    """
    rows = []
    for task, score in headlines.items():
        of_task = [one for one in records if one.get("task") == task]
        words = [one for one in of_task if one["model"] == BAG_OF_WORDS]
        for cell in cells:
            own = [one for one in of_task if cell_of(one) == cell_of(cell.names())]
            models = model_rows([*own, *words], MODELS)
            mine, random, bag = (by_seed(one["seeds"], one["scores"].get(score)) for one in models)
            if bag:  # it has one value, which stands for every seed
                bag = dict.fromkeys(mine, next(iter(bag.values())))
            rows.append(
                {
                    "task": task,
                    "score": score,
                    **cell.names(),
                    "seeds": models[0]["seeds"],
                    "diverged": sorted({*models[0]["diverged"], *_lost(records, cell)}),
                    **{one["model"]: one["scores"].get(score) for one in models},
                    "above": {
                        RANDOM_START: difference(mine, random),
                        BAG_OF_WORDS: difference(mine, bag),
                    },
                    "to_none": None
                    if cell.boundary == "none"
                    else scored[task].less([beside_none(scored[task], cell.names())]),
                }
            )
    return rows


def _lost(records: Sequence[Mapping[str, Any]], cell: Cell) -> list[int]:
    """Return the seeds whose pre-training diverged, so that there is nothing to fine-tune."""
    return [
        one["seed"]
        for one in records
        if "task" not in one
        and one.get("outcome") == "diverged"
        and cell_of(one) == cell_of(cell.names())
    ]


def pretraining_rows(records: Sequence[Mapping[str, Any]], cells: Sequence[Cell]) -> list[Row]:
    """Return of every cell what pre-training came to.

    Returns:
        Rows with the cell's names, seeds, diverged, parameters, tokens, `NLL` as `over_seeds`
        gives it, `to_none` as `difference` does, and `curve`: means over seeds by characters read.
    """
    rows = []
    for cell in cells:
        own = [
            one for one in records if "task" not in one and cell_of(one) == cell_of(cell.names())
        ]
        ended = {one["seed"]: one for one in own if "outcome" in one}
        done = sorted(seed for seed, one in ended.items() if one["outcome"] == "pretrained")
        steps = {
            seed: sorted(
                (one for one in own if one["seed"] == seed and "step" in one),
                key=lambda one: one["step"],
            )
            for seed in done
        }
        measured = {seed: steps[seed][-1] for seed in done if steps[seed]}
        rows.append(
            {
                **cell.names(),
                "task": None,
                "seeds": done,
                "diverged": sorted(ended.keys() - set(done)),
                "parameters": ended[done[0]]["parameters"] if done else None,
                "tokens": measured[done[0]]["tokens"] if measured else None,
                NLL: over_seeds([one[NLL] for one in measured.values()]),
                "curve": _mean_curve([steps[seed] for seed in done]),
            }
        )
    _compare_to_none(rows)
    return rows


def _mean_curve(trainings: Sequence[Sequence[Mapping[str, Any]]]) -> Row:
    """Return what was measured on the way, of training runs that took the same steps."""
    together = list(zip(*trainings, strict=True))
    return {
        "chars": [points[0]["chars"] for points in together],
        NLL: [sum(one[NLL] for one in points) / len(points) for points in together],
    }


def _compare_to_none(rows: Sequence[Row]) -> None:
    """Put `to_none` into rows: what `NLL` is more than without boundaries, else the same."""
    base = {(row["scale"], row["tokenizer"]): row for row in rows if row["boundary"] == "none"}
    for row in rows:
        other = base.get((row["scale"], row["tokenizer"]), row)
        row["to_none"] = (
            None
            if other is row
            else difference(by_seed(row["seeds"], row[NLL]), by_seed(other["seeds"], other[NLL]))
        )
