"""Tests of saving the archive after a failed evaluation, and of seeding a run with an archive."""

import json

import numpy as np
import pytest

import mlscale
from mlscale.core.errors import UserError
from mlscale.rl.qd.archive_csv import read_archive_genomes
from mlscale.rl.qd.tasks.arm import ArmTask

SETTINGS = {"batch_size": 64, "evaluations": 640, "cells": "8,8", "report": False, "device": "cpu"}


@pytest.mark.parametrize("search", ["map-elites", "cma-me", "cma-mae"])
def test_failed_evaluation_saves_archive_and_resumes_exactly(search, tmp_path, monkeypatch):
    mlscale.run("qd run", search=search, out=tmp_path / "whole", **SETTINGS)
    mlscale.run("qd run", search=search, out=tmp_path / "half", **SETTINGS | {"evaluations": 320})
    calls, evaluate = [], ArmTask.evaluate

    def fail_once(task, genomes):
        calls.append(None)
        if len(calls) == 6:
            raise UserError("the objective raised")
        return evaluate(task, genomes)

    def read(name, file="archive.csv"):
        return (tmp_path / name / file).read_text()

    monkeypatch.setattr(ArmTask, "evaluate", fail_once)
    with pytest.raises(UserError, match="the objective raised"):
        mlscale.run("qd run", search=search, out=tmp_path / "failed", **SETTINGS)
    assert read("failed") == read("half")
    assert json.loads(read("failed", "result.json"))["status"] == "failed"

    mlscale.run("qd run", search=search, out=tmp_path / "failed", **SETTINGS)
    assert len(calls) == 11
    assert read("failed") == read("whole")
    assert read("failed", "metrics.jsonl") == read("whole", "metrics.jsonl")


def test_init_from_keeps_every_elite_of_the_source_run(tmp_path):
    mlscale.run("qd run", out=tmp_path / "source", **SETTINGS)
    settings = SETTINGS | {"batch_size": 16, "evaluations": 64, "seed": 1}
    mlscale.run("qd run", init_from=tmp_path / "source", out=tmp_path / "seeded", **settings)

    source, seeded = (
        {row[-1]: row[8] for row in np.loadtxt(path / "archive.csv", delimiter=",", skiprows=1)}
        for path in (tmp_path / "source", tmp_path / "seeded")
    )
    assert len(source) > 16
    assert all(seeded[cell] >= fitness - 1e-6 for cell, fitness in source.items())
    with pytest.raises(UserError, match="have 8 genes, but sphere has 100"):
        mlscale.run(
            "qd run", task="sphere", init_from=tmp_path / "source", out=tmp_path / "x", **settings
        )


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (",solution_0,solution_1,objective\n0,0.5,1e-2,7\n1,-1,2,8\n", "utf-8"),
        ("My archive\n\nobjective;solution_1;solution_0\r\n7;0,01;0,5\r\n\r\n8;2;-1\r\n", "utf-16"),
    ],
)
def test_read_archive_genomes_accepts_ordinary_tables(text, encoding, tmp_path):
    (tmp_path / "archive.csv").write_text(text, encoding)
    np.testing.assert_allclose(read_archive_genomes(tmp_path), [[0.5, 0.01], [-1, 2]])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b\n1,2\n", "no column solution_0"),
        ("solution_0,objective\n", "no solutions"),
        ("solution_0,objective\n1,2\nnan,2\n", "line 3"),
        ("objective,solution_0,solution_1\n1,2,3\n1,2\n", "line 3"),
    ],
)
def test_read_archive_genomes_names_the_fault(text, message, tmp_path):
    (tmp_path / "archive.csv").write_text(text)
    with pytest.raises(UserError, match=message):
        read_archive_genomes(tmp_path / "archive.csv")
