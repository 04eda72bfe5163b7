"""What the report of a grid says beside its figures."""

from typing import Any

import pytest

from mlscale.core.report.blocks import FigureBlock, Report, SortableTable
from mlscale.core.results import Result
from mlscale.core.runs import Run
from mlscale.pretrain.study import report
from mlscale.pretrain.study.config import make_tiny_config
from mlscale.pretrain.training.config import VALIDATION_NLL_KEY

ANSWER = "this task cannot discriminate: the trained model does not clearly beat bag-of-words"


def found(*values: float) -> dict[str, Any]:
    return {"values": values, "mean": sum(values) / len(values), "ci95": None}


def test_figures_say_what_they_do_not_show(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"scale": "low", "tokenizer": "bpe", "boundary": "binary", "seeds": [0]}
    models = {"trained": found(0.6), "random-start": found(0.5), "bag-of-words": found(0.7)}
    cell = {**names, **models, "task": "t", "score": "macro_f1", "to_none": found(0.1)}
    curve = {"chars": [1], VALIDATION_NLL_KEY: [2.0]}
    trained = {
        **names,
        "diverged": [],
        "tokens": 3,
        VALIDATION_NLL_KEY: found(2.0),
        "to_none": found(-0.2),
    }
    tables = {
        "answers": [{"task": "t", "scale": "low", "answer": ANSWER, "over_texts": False}],
        "cells": [cell],
        "pretraining": [{**trained, "curve": curve}],
    }
    made: list[Report] = []
    monkeypatch.setattr(report, "draw", lambda *_, **__: "<svg/>")
    monkeypatch.setattr("mlscale.core.report.build.write_page", lambda _, page: made.append(page))
    report.write_report(Run("pretrain.study", make_tiny_config()), Result(study="s", tables=tables))
    _, task, pretraining, _ = made[0].sections
    forest = task.blocks[0]
    assert isinstance(forest, FigureBlock)
    assert ANSWER in forest.caption
    scores = task.blocks[1]
    assert isinstance(scores, SortableTable)
    assert "over seeds alone" in scores.caption
    curves, table = pretraining.blocks  # no forest: its differences would be of unequal questions
    assert isinstance(curves, FigureBlock)
    assert "not asked the same" in curves.caption
    assert isinstance(table, SortableTable)
    for way in ("marker", "space-token", "binary", "word-index", "subword-index", "wwm"):
        assert way in table.caption
