"""The result of a grid, and the study's question answered for each task and size.

Do word boundaries help? Only tokenizers whose trained encoders beat both baselines are asked.
Differences are averaged over cells within a seed, and then over seeds; as in `finetune`, they have
to hold for other training runs and for other texts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.results import Metric, Result
from mlscale.pretrain.finetune.comparison import Scored, direction
from mlscale.pretrain.finetune.job import BAG_OF_WORDS, RANDOM_START, TRAINED
from mlscale.pretrain.finetune.results import note_diverged, verdict
from mlscale.pretrain.finetune.scores import UNITS
from mlscale.pretrain.study.cells import CELL
from mlscale.pretrain.study.summary import beside_none, pretraining_rows, task_rows
from mlscale.pretrain.training.config import NLL

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.pretrain.study.jobs import Setup

Row = dict[str, Any]
CONVENTIONS = {
    "difference to none": "of encoders with the same kind of tokeniser, size and seed",
    "answers": "differences averaged over the tokenisers that discriminate, within a seed, then "
    "over seeds",
    "floors": "random-start: the same encoder fine-tuned from random weights; bag-of-words: a "
    "linear model without order of words",
    "discriminates": "a tokeniser's trained encoders, averaged over its cells within a seed, "
    "clearly beat both baselines",
    "clearly": "for other training runs and other texts: the 95 % interval, of the variance over "
    "seeds and that of a bootstrap over texts, leaves out zero, and p_texts, of a permutation test "
    "over texts, is at most 0.05",
    "over seeds alone": "intervals of scores, of pre-training and of `above` in the table of "
    "cells; differences with runs of earlier versions, which kept no answers to single texts",
    "masked words": "nats a character of whole masked words of text held out; to compare "
    "tokenisers by, not ways of giving boundaries, which are not asked the same",
    "interval": "95 %, each comparison by itself: of twenty, one is expected to leave out zero by "
    "chance",
}
"""What the numbers mean."""


def answers(rows: Sequence[Row], scored: Mapping[str, Scored]) -> list[Row]:
    """Return an answer for every task and size.

    Returns:
        Rows with task, scale, score, discriminates (whether any tokenizer beats its baselines; None
        where one seed cannot tell), left_out (tokenizers that do not, where others do), floors and
        effects (by baseline and by boundary, over the others, as `Scored.less` gives them),
        over_texts (whether all differences are judged over texts too), and answer, in words.
    """
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        groups.setdefault((row["task"], row["scale"]), []).append(row)
    return [
        {"task": task, "scale": scale, "score": own[0]["score"], **_answer(own, scored[task])}
        for (task, scale), own in groups.items()
    ]


def _answer(rows: Sequence[Row], scored: Scored) -> Row:
    """Return the answer of the cells of one task and size."""
    trained = dict.fromkeys(row["tokenizer"] for row in rows if row["seeds"])
    above = {
        name: _above_floors([row for row in rows if row["tokenizer"] == name], scored)
        for name in trained
    }
    known = [one for one in above.values() if all(one.values())]
    can_tell = bool(known) and None not in map(_is_clear, known)
    clear = [name for name, one in above.items() if _is_clear(one)]
    left_out = [name for name in trained if clear and name not in clear]
    asked = [row for row in rows if row["tokenizer"] not in left_out]
    effects = _effects(asked, scored)
    # of one tokenizer they are known already, and texts are slow to draw
    floors = next(iter(above.values())) if len(above) == 1 else _above_floors(asked, scored)
    judged = [*effects.values(), *(found for one in above.values() for found in one.values())]
    return {
        "discriminates": bool(clear) or (False if can_tell else None),
        "left_out": left_out,
        "floors": floors,
        "effects": effects,
        "over_texts": all("p_texts" in one for one in judged if one),
        "answer": _in_words(effects, left_out) if clear else _why_none(rows, known),
    }


def _above_floors(rows: Sequence[Row], scored: Scored) -> dict[str, Row | None]:
    """Return by how much trained encoders of some cells beat each baseline."""
    return {
        floor: scored.less([(scored.of(row, TRAINED), scored.of(row, floor)) for row in rows])
        for floor in (RANDOM_START, BAG_OF_WORDS)
    }


def _effects(rows: Sequence[Row], scored: Scored) -> dict[str, Row | None]:
    """Return what each way of giving boundaries changes, over tokenizers."""
    names = dict.fromkeys(row["boundary"] for row in rows if row["boundary"] != "none")
    return {
        name: scored.less([beside_none(scored, row) for row in rows if row["boundary"] == name])
        for name in names
    }


def _is_clear(floors: Mapping[str, Row | None]) -> bool | None:
    """Return whether pre-training beats both baselines; None where that is not known."""
    found = [direction(one) if one else None for one in floors.values()]
    if 0 in found or -1 in found:
        return False
    return None if None in found else True


def _why_none(rows: Sequence[Row], above: Sequence[Mapping[str, Row | None]]) -> str:
    """Return in words why there is no answer."""
    if above:
        return verdict(
            [{"floor": name, **(one or {})} for floors in above for name, one in floors.items()]
        )
    if any(row["seeds"] for row in rows):
        return "no seed has both trained encoders and their baselines in all cells"
    has_diverged = any(row["diverged"] for row in rows)
    return "all training runs diverged" if has_diverged else "not trained yet"


def _in_words(effects: Mapping[str, Row | None], left_out: Sequence[str]) -> str:
    """Return in words what each way of giving boundaries changes."""
    parts = []
    labels = {1: "better", -1: "worse", 0: "no clear difference", None: "too few seeds to tell"}
    for sign, kind in labels.items():
        names = [
            f"{name} ({one['mean']:+.3f})"
            for name, one in effects.items()
            if one and direction(one) == sign
        ]
        parts += [f"{kind}: {', '.join(names)}"] if names else []
    parts = parts or ["nothing to compare with none"]
    if left_out:
        parts.append(f"without {', '.join(left_out)}, not clearly above the baselines")
    return "; ".join(parts)


def outcome(run: Run, setup: Setup, *, status: Status) -> Result:
    """Return the result of a run's records, and write its report."""
    # What the records come to.
    tasks = {task.name: task for task in setup.tasks.values()}
    scored = {
        name: Scored(task, [one for one in run.records if one.get("task") == name], CELL)
        for name, task in tasks.items()
    }
    headlines = {name: task.headline for name, task in tasks.items()}
    rows = task_rows(run.records, setup.cells, headlines, scored)
    pretrained = pretraining_rows(run.records, setup.cells)
    note_diverged(run, sum(record.get("outcome") == "diverged" for record in run.records))
    # What the numbers hold under.
    one_text = next(iter(setup.texts.values()))
    protocol: dict[str, Any] = {
        "cells": len(setup.cells),
        "seeds": setup.config.seeds,
        "chars": int(one_text.chars_D.sum()),
        "epochs": setup.config.epochs,
        "vocabulary_size": setup.config.vocab_size,
        "tasks": {
            name: {
                "score": task.headline,
                "learnt_from": min(len(task.train), setup.config.train_texts or len(task.train)),
                "measured_on": len(task.measured),
                "data": task.source.to_json(),
            }
            for name, task in tasks.items()
        },
        "data": one_text.source.to_json(),
        **CONVENTIONS,
    }
    result = Result(
        study=run.study,
        metrics=_metrics(rows, pretrained),
        protocol=protocol,
        tables={"answers": answers(rows, scored), "cells": rows, "pretraining": pretrained},
        status=status,
    )
    if setup.config.report and run.path is not None and any(row["seeds"] for row in pretrained):
        from mlscale.pretrain.study.report import write_report

        write_report(run, result)
    return result


def label(row: Row) -> str:
    """Return what a row's cell is called."""
    return f"{row['scale']}/{row['tokenizer']}/{row['boundary']}"


def _metrics(rows: list[Row], pretrained: list[Row]) -> dict[str, Metric]:
    found = {
        f"{label(row)}/{NLL}": Metric(
            row[NLL]["mean"],
            "nats a character of whole masked words",
            len(row["seeds"]),
            row[NLL]["ci95"],
        )
        for row in pretrained
        if row[NLL]
    }
    for row in rows:
        for model in (TRAINED, RANDOM_START):
            if row[model]:
                found[f"{label(row)}/{row['task']}/{model}"] = Metric(
                    row[model]["mean"],
                    UNITS[row["score"]],
                    len(row[model]["values"]),
                    row[model]["ci95"],
                )
    return found
