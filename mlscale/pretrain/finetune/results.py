"""The result of a fine-tuning: scores with intervals, and whether pre-training paid.

That one model is better must hold for other training runs and for other texts: intervals of
differences have the variance of both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.comparison import over_seeds
from mlscale.core.report.numbers import counted
from mlscale.core.results import Metric, Result
from mlscale.pretrain.finetune.comparison import Scored, direction
from mlscale.pretrain.finetune.job import TRAINED, chosen
from mlscale.pretrain.finetune.predictions import predictions_of
from mlscale.pretrain.finetune.scores import UNITS, by_class, confusion, counts_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.pretrain.finetune.config import FinetuneConfig
    from mlscale.pretrain.finetune.predictions import Predictions
    from mlscale.pretrain.finetune.tasks.base import Task
    from mlscale.pretrain.trained import Trained

Row = dict[str, Any]
MOST_SHOWN = 20
"""Classes of a confusion matrix."""


def outcome(
    run: Run, config: FinetuneConfig, task: Task, trained: Trained, *, status: Status
) -> Result:
    """Return the result of a run's records, and write its report."""
    # What the records come to.
    rows = model_rows(run.records, (TRAINED, *config.floors))
    predicted = predictions_of(run.records)
    differences = compare(task, run.records, config.floors)
    note_diverged(run, sum(len(row["diverged"]) for row in rows))
    # What the numbers hold under.
    protocol = {
        "task": task.name,
        "kind": task.kind,
        "headline": task.headline,
        "labels": list(task.labels),
        "texts": {"train": len(chosen(task, config)), "dev": len(task.dev), "test": len(task.test)},
        "measured_on": "test" if task.test else "dev",
        "epoch": "of each training run the one with the best headline on dev",
        "boundary": trained.boundary.name,
        "tokenizer": trained.tokenizer.name,
        "parameters": sum(one.numel() for one in trained.model.parameters()),
        "number_format": config.number_format,
        "interval": "95% t-interval over seeds, for these evaluation texts",
        "differences": "95 %, of other training runs and other texts: the variance over seeds "
        "and that of a bootstrap over texts; p_texts is a permutation test over texts",
        "data": task.source.to_json(),
    }
    metrics = {
        f"{row['model']}/{name}": Metric(
            found["mean"], UNITS[name], len(row["seeds"]), found["ci95"]
        )
        for row in rows
        for name, found in row["scores"].items()
    }
    result = Result(
        study=run.study,
        metrics=metrics,
        protocol=protocol,
        tables={
            "models": rows,
            "differences": differences,
            "verdict": verdict(differences),
            **class_tables(task, {row["model"]: predicted.get(row["model"], {}) for row in rows}),
            "measured_texts": len(task.measured),
        },
        status=status,
    )
    if config.report and run.path is not None and any(row["seeds"] for row in rows):
        from mlscale.pretrain.finetune.report import write_report

        write_report(run, result)
    return result


def note_diverged(run: Run, num_diverged: int) -> None:
    """Report training runs that the means and intervals exclude."""
    if num_diverged:
        run.note(
            f"{counted(num_diverged, 'training run')} diverged; scores and intervals exclude "
            "diverged runs, which favors the affected models"
        )


def model_rows(records: Sequence[Mapping[str, Any]], models: Sequence[str]) -> list[Row]:
    """Return of each model its seeds, those that diverged, and its scores over seeds.

    Args:
        records: Of training runs; the last of each says what it came to.
        models: In the order of rows.
    """
    rows = []
    for model in models:
        own = {one["seed"]: one for one in records if one["model"] == model and "outcome" in one}
        done = [own[seed] for seed in sorted(own) if own[seed]["outcome"] == "trained"]
        names = [name for name in UNITS if done and name in done[0]]
        rows.append(
            {
                "model": model,
                "seeds": [one["seed"] for one in done],
                "diverged": [seed for seed in sorted(own) if own[seed]["outcome"] == "diverged"],
                "scores": {name: over_seeds([one[name] for one in done]) for name in names},
            }
        )
    return rows


def compare(
    task: Task, records: Sequence[Mapping[str, Any]], baselines: Sequence[str]
) -> list[Row]:
    """Return how much better the trained model is than each baseline, over seeds and texts.

    Returns:
        Rows with floor (the baseline), score, and what `Scored.less` returns but for seeds.
    """
    scored = Scored(task, records)
    rows = []
    for name in baselines:
        found = scored.less([(scored.of({}, TRAINED), scored.of({}, name))])
        if found is not None:
            del found["seeds"]
            rows.append({"floor": name, "score": task.headline, **found})
    return rows


def class_tables(task: Task, predicted: Predictions) -> Row:
    """Return the tables `classes`, of scores by class and model, and `confusion`.

    Returns:
        Rows of `classes` with model, label, precision, recall, f1 (means over seeds) and support,
        how often the class is there. `confusion` has labels and, of each model, how many texts of
        each class (a row) were predicted to be of each, a mean over seeds; {} of more than
        `MOST_SHOWN` classes, and of texts with tags or several labels.
    """
    known = {model: list(answers.values()) for model, answers in predicted.items() if answers}
    if task.kind == "number" or not known:
        return {"classes": [], "confusion": {}}
    true = task.targets(task.measured)
    classes = [
        {"model": model, **row}
        for model, answers in known.items()
        for row in by_class(task, np.stack([counts_of(task, true, one).sum(0) for one in answers]))
    ]
    if task.kind != "classes" or len(task.labels) > MOST_SHOWN:
        return {"classes": classes, "confusion": {}}
    counts = {model: confusion(task, true, answers) for model, answers in known.items()}
    return {"classes": classes, "confusion": {"labels": list(task.labels), "counts": counts}}


def verdict(differences: Sequence[Row]) -> str:
    """Return in words whether the trained model is better than its baselines; "" without any."""
    if not differences:
        return ""
    below = dict.fromkeys(one["floor"] for one in differences if direction(one) in {0, -1})
    if below:
        return (
            f"this task cannot discriminate: the trained model does not clearly beat "
            f"{' and '.join(below)}"
        )
    if any(one["ci95"] is None for one in differences):
        return "too few seeds to tell whether the trained model beats its baselines"
    return "the trained model beats its baselines, so this task can show what pre-training changes"
