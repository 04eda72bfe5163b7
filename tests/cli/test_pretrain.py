"""`mlscale pretrain`: what the terminal shows of each command, and mistakes in one line."""

from pathlib import Path
from typing import Any

import pytest

from mlscale.cli.main import run_command
from mlscale.cli.render import make_console
from mlscale.cli.summary import print_summary
from mlscale.pretrain.terminal import (
    summarize_fill,
    summarize_finetune,
    summarize_predict,
    summarize_study,
)


def test_fillings_are_grouped_by_mask(capsys: pytest.CaptureFixture[str]) -> None:
    text = "a [MASK] [MASK]"
    rows = [
        {"text": text, "mask": mask, "piece": "is", "probability": 0.256, "filled": "filled"}
        for mask in (1, 1, 2)
    ]
    print_summary(summarize_fill({"tables": {"fillings": rows}}), make_console())
    lines = capsys.readouterr().out.splitlines()
    assert [line.rstrip() for line in lines] == [
        f"{text} (mask 1)",
        "25.6 %  is  filled",
        "25.6 %  is  filled",
        f"{text} (mask 2)",
        "25.6 %  is  filled",
    ]


def test_scores_stand_beside_floors(capsys: pytest.CaptureFixture[str]) -> None:
    def row(model: str, mean: float, ci95: Any) -> dict[str, Any]:
        scores = {name: {"mean": mean, "ci95": ci95} for name in ("accuracy", "macro_f1")}
        return {"model": model, "seeds": [0, 1], "scores": scores}

    def by_class(model: str, label: str) -> dict[str, Any]:
        scores = {"precision": 0.5, "recall": 0.25, "f1": 1 / 3}
        return {"model": model, "label": label, **scores, "support": 1007}

    rows = [row("trained", 0.75, [0.7, 0.8]), row("bag-of-words", 0.6, None)]
    document: dict[str, Any] = {
        "protocol": {
            "headline": "macro_f1",
            "task": "movies",
            "texts": {"train": 7000},
            "model": {"seed": 1, "epoch": 4, "score": "macro_f1", "dev": 0.8125},
        },
        "tables": {
            "models": rows,
            "measured_texts": 2014,
            "differences": [
                {"floor": "random-start", "mean": 0.15, "ci95": [0.1, 0.2], "p_texts": 1e-4},
                {"floor": "bag-of-words", "mean": 0.15, "ci95": [0.1, 0.2], "p_texts": 0.0123},
            ],
            "verdict": "the trained model beats its floors",
            "classes": [by_class("trained", "good"), by_class("bag-of-words", "good")],
        },
    }
    print_summary(summarize_finetune(document), make_console())
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines == [
        "model macro f1 95 % accuracy",
        "trained 0.750 0.700 to 0.800 0.750",
        "bag-of-words 0.600 0.600",
        "movies: learnt from 7,000 texts, measured on 2,014; 2 seeds",
        "better than by 95 % p",
        "random-start 0.150 0.100 to 0.200 1.0e-4",
        "bag-of-words 0.150 0.100 to 0.200 0.012",
        "How much better the trained model is, over seeds and texts; p: permutation test.",
        "the trained model beats its floors",
        "trained, by class precision recall F1 support",
        "good 0.500 0.250 0.333 1,007",
        "model/ has the model of seed 1, after epoch 4: the best on the texts to choose by "
        "(macro f1 0.812)",
    ]
    document["tables"]["classes"] = [by_class("trained", str(place)) for place in range(11)]
    del document["tables"]["differences"][1]["p_texts"]  # as of an earlier version
    print_summary(summarize_finetune(document), make_console())
    out = capsys.readouterr().out
    assert "by class" not in out
    assert "How much better the trained model is, over seeds.\n" in out


def test_labels_stand_beside_texts(capsys: pytest.CaptureFixture[str]) -> None:
    answer = {"predicted": "good", "probability": 0.9, "probabilities": {"bad": 0.1, "good": 0.9}}
    document: dict[str, Any] = {
        "metrics": {"texts": {"value": 1}},
        "protocol": {"file": None},
        "tables": {"predictions": [{"text": "fine", **answer}], "labels": []},
    }
    print_summary(summarize_predict(document), make_console())
    document["metrics"]["texts"]["value"] = 30
    spans = [{"label": "PER", "text": "Ann\x1b[2J", "probability": 0.9}]
    document["tables"] = {
        "predictions": [{"text": "Ann\x1b[2J went", "predicted": spans}] * 30,
        "labels": [{"label": "PER", "times": 30}],
    }
    print_summary(summarize_predict(document), make_console())
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[:4] == [
        "90.0 % good",
        "10.0 % bad",
        "predicted text",
        r"PER Ann\x1b[2J Ann\x1b[2J went",
    ]
    assert lines[-2:] == ["... and 10 more: --out FILE.csv writes them all", "30 texts: PER 30"]


@pytest.mark.parametrize(
    ("predicted", "shown"),
    [
        (3.25, "3.25"),
        ([], "no spans"),
        ([{"label": "PER", "text": "Ann", "probability": 0.9}], "90.0 % PER Ann"),
    ],
)
def test_a_text_alone_has_its_number_or_spans(
    predicted: Any, shown: str, capsys: pytest.CaptureFixture[str]
) -> None:
    tables = {"predictions": [{"text": "Ann went", "predicted": predicted}], "labels": []}
    print_summary(
        summarize_predict({"metrics": {"texts": {"value": 1}}, "protocol": {}, "tables": tables}),
        make_console(),
    )
    assert " ".join(capsys.readouterr().out.split()) == shown


def test_a_grid_shows_what_each_way_changes(capsys: pytest.CaptureFixture[str]) -> None:
    names = {"task": "movies", "scale": "low", "tokenizer": "wordpiece", "score": "macro_f1"}
    trained, random = ({"mean": mean, "ci95": None} for mean in (0.7, 0.5))
    scores = {"seeds": [0], "trained": trained, "random-start": random, "bag-of-words": None}
    more = {"mean": 0.02, "ci95": [-0.01, 0.05]}
    answer: dict[str, Any] = {
        "task": "movies",
        "scale": "low",
        "score": "macro_f1",
        "answer": "no difference",
    }
    document = {
        "protocol": {"chars": 20_000_000, "epochs": 1.0, "seeds": 1},
        "tables": {
            "answers": [answer],
            "cells": [
                {**names, **scores, "boundary": "none", "to_none": None},
                {**names, **scores, "boundary": "subword-index", "to_none": more},
            ],
        },
    }
    print_summary(summarize_study(document), make_console())
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    assert [" ".join(line.split()) for line in lines] == [
        "movies, low: macro f1",
        "tokeniser boundary trained random words to none 95 %",
        "wordpiece none 0.700 0.500 - -",
        "wordpiece subword-index 0.700 0.500 - 0.020 -0.010 to 0.050",
        "no difference",
        "",
        "20M characters of text, read once; 1 seed; 95 % intervals over seeds",
    ]
    answer["over_texts"] = True
    print_summary(summarize_study(document), make_console())
    assert capsys.readouterr().out.endswith("95 % intervals over seeds and texts\n")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["fill", "able"], "error: 'able' has no [MASK]"),
        (["finetune", "none"], "error: --task is required"),
        (["finetune", "x", "--task", "y", "--floors", "dice"], "error: --floors cannot be 'dice'"),
        (["predict", "last", "fine"], "error: no run of `mlscale pretrain finetune` here"),
        (["study"], "error: --tasks is required"),
        (["study", "--tasks", "x.csv"], "error: --task x.csv: no such file or folder"),
        (
            ["study", "--tasks", "x", "--boundaries", "marker"],
            "error: --boundaries must have none, which others are compared with",
        ),
    ],
)
def test_mistakes_leave_nothing_behind(
    arguments: list[str],
    error: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run_command(["pretrain", *arguments]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == error
    assert len(lines) <= 2
    assert not [one for one in tmp_path.rglob("*") if one.is_file()]
