"""Terminal summaries and usage errors of the `mlscale pretrain` commands."""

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


def test_summarize_fill_groups_candidates_by_mask(capsys: pytest.CaptureFixture[str]) -> None:
    text = "a [MASK] [MASK]"
    rows = [
        {"text": text, "mask": mask, "token": "is", "probability": 0.256, "filled": "filled"}
        for mask in (1, 1, 2)
    ]
    print_summary(summarize_fill({"tables": {"fillings": rows}}), make_console())
    lines = capsys.readouterr().out.splitlines()
    assert [line.rstrip() for line in lines] == [
        f"{text} (mask 1)",
        "25.6%  is  filled",
        "25.6%  is  filled",
        f"{text} (mask 2)",
        "25.6%  is  filled",
    ]


def test_summarize_finetune_shows_scores_and_baselines(capsys: pytest.CaptureFixture[str]) -> None:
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
                {"baseline": "random-start", "mean": 0.15, "ci95": [0.1, 0.2], "p_texts": 1e-4},
                {"baseline": "bag-of-words", "mean": 0.15, "ci95": [0.1, 0.2], "p_texts": 0.0123},
            ],
            "verdict": "the trained model beats its baselines",
            "classes": [by_class("trained", "good"), by_class("bag-of-words", "good")],
        },
    }
    print_summary(summarize_finetune(document), make_console())
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines == [
        "model macro f1 95% CI accuracy",
        "trained 0.750 0.700 to 0.800 0.750",
        "bag-of-words 0.600 0.600",
        "movies: trained on 7,000 examples, evaluated on 2,014; 2 seeds",
        "baseline improvement 95% CI p",
        "random-start 0.150 0.100 to 0.200 1.0e-4",
        "bag-of-words 0.150 0.100 to 0.200 0.012",
        "Improvement of the pretrained model, with CIs over seeds and examples; p is from a "
        "permutation test.",
        "the trained model beats its baselines",
        "trained, by class precision recall F1 support",
        "good 0.500 0.250 0.333 1,007",
        "saved to model/: seed 1, epoch 4 (best validation macro f1: 0.812)",
    ]
    document["tables"]["classes"] = [by_class("trained", str(index)) for index in range(11)]
    del document["tables"]["differences"][1]["p_texts"]
    print_summary(summarize_finetune(document), make_console())
    out = capsys.readouterr().out
    assert "by class" not in out
    assert "with CIs over seeds.\n" in out


def test_summarize_predict_lists_labels_and_escapes_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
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
        "90.0% good",
        "10.0% bad",
        "predicted text",
        r"PER Ann\x1b[2J Ann\x1b[2J went",
    ]
    assert lines[-2:] == [
        "... and 10 more; use --out FILE.csv to write all predictions",
        "30 texts; predicted labels: PER (30)",
    ]


@pytest.mark.parametrize(
    ("predicted", "shown"),
    [
        (3.25, "3.25"),
        ([], "no spans"),
        ([{"label": "PER", "text": "Ann", "probability": 0.9}], "90.0% PER Ann"),
    ],
)
def test_summarize_predict_shows_number_or_spans_for_single_text(
    predicted: Any, shown: str, capsys: pytest.CaptureFixture[str]
) -> None:
    tables = {"predictions": [{"text": "Ann went", "predicted": predicted}], "labels": []}
    print_summary(
        summarize_predict({"metrics": {"texts": {"value": 1}}, "protocol": {}, "tables": tables}),
        make_console(),
    )
    assert " ".join(capsys.readouterr().out.split()) == shown


def test_summarize_study_shows_boundary_effects_within_80_columns(
    capsys: pytest.CaptureFixture[str],
) -> None:
    names = {"task": "movies", "scale": "low", "tokenizer": "wordpiece", "score": "macro_f1"}
    trained, random = ({"mean": mean, "ci95": None} for mean in (0.7, 0.5))
    scores = {"seeds": [0], "trained": trained, "random-start": random, "bag-of-words": None}
    more = {"mean": 0.02, "ci95": [-0.01, 0.05]}
    answer: dict[str, Any] = {
        "task": "movies",
        "scale": "low",
        "score": "macro_f1",
        "answer": "no difference",
        "over_texts": False,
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
        "tokenizer boundary trained random BoW vs. none 95% CI",
        "wordpiece none 0.700 0.500 - -",
        "wordpiece subword-index 0.700 0.500 - 0.020 -0.010 to 0.050",
        "no difference",
        "",
        "20M characters of text, 1 epoch; 1 seed; 95% CIs over seeds",
    ]
    answer["over_texts"] = True
    print_summary(summarize_study(document), make_console())
    assert capsys.readouterr().out.endswith("95% CIs over seeds and examples\n")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["fill", "able"], "'able' contains no [MASK]"),
        (["finetune", "none"], "--task is required"),
        (["finetune", "x", "--task", "y", "--baselines", "dice"], "'dice'"),
        (["predict", "last", "fine"], "no completed run of `mlscale pretrain finetune`"),
        (["study"], "--tasks is required"),
        (["study", "--tasks", "x.csv"], "x.csv: no such file"),
        (["study", "--tasks", "x", "--boundaries", "marker"], "--boundaries must include none"),
    ],
)
def test_pretrain_usage_error_is_brief_and_writes_no_files(
    arguments: list[str],
    error: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    assert run_command(["pretrain", *arguments]) == 2
    lines = capsys.readouterr().err.splitlines()
    assert lines[0].startswith("error: ")
    assert error in lines[0]
    assert len(lines) <= 2
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
