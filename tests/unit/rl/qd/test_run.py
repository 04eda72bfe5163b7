"""Searches as a whole: what they find, seeds, resuming, and the arm by hand."""

import math
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from mlscale.core.errors import UserError
from mlscale.core.metrics_log import read_records
from mlscale.core.results import Result
from mlscale.core.runs import Run, open_run
from mlscale.rl.qd import memory
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.archive import Archive
from mlscale.rl.qd.cells import GridCells
from mlscale.rl.qd.config import RunConfig
from mlscale.rl.qd.evolution import Evolution
from mlscale.rl.qd.search.map_elites import MapElites
from mlscale.rl.qd.tasks.arm import Arm


def config(**changes: Any) -> RunConfig:
    settings = {"evaluations": 5_000, "batch": 512, "cells": "16,16", "report": False}
    return RunConfig(**{**settings, **changes})


def go(configuration: RunConfig, path: Path) -> Result:
    run = open_run("qd.run", configuration, out=path)
    result = runs.run(configuration, run)
    run.finish(result)
    return result


def test_the_arm_by_hand() -> None:
    straight, folded = [0.5, 0.5], [0.75, 0.0]  # angles 0, 0 and pi / 2, -pi
    fitness, hands = Arm(2).evaluate(torch.tensor([straight, folded]))
    assert fitness.tolist() == [0.0, -0.375]
    assert torch.allclose(hands, torch.tensor([[1.0, 0.5], [0.5, 0.5]]), atol=1e-6)


def test_the_arm_is_the_same_in_parts_and_leaves_genomes_as_they_are() -> None:
    genomes = torch.rand(9_000, 8)
    before = genomes.clone()
    fitness, hands = Arm().evaluate(genomes)
    alone = [Arm().evaluate(genomes[k : k + 1]) for k in (0, 5_000, 8_999)]
    assert torch.equal(genomes, before)
    assert torch.allclose(fitness[[0, 5_000, 8_999]], torch.cat([one[0] for one in alone]))
    assert torch.allclose(hands[[0, 5_000, 8_999]], torch.cat([one[1] for one in alone]))
    assert np.allclose(fitness, -before.numpy().std(axis=1), atol=1e-6)


def test_children_lie_along_the_line_between_their_parents() -> None:
    archive = Archive(GridCells((2,), torch.zeros(1), torch.ones(1)), 2, 1)
    archive.add(torch.tensor([[0.4, 0.4], [0.6, 0.5]]), torch.ones(2), torch.tensor([[0.1], [0.9]]))
    draws = torch.Generator().manual_seed(0)
    children = MapElites(Arm(2), 0.0, 0.3).propose(archive, 4_000, draws)
    x, y = children.T
    assert torch.allclose(y - 0.4, (x - 0.4) / 2, atol=1e-6)
    # Half have one parent twice; the others are 0.3 of the distance away, on average squared
    away = torch.minimum((x - 0.4).abs(), (x - 0.6).abs())
    assert 0.45 < (away < 1e-6).float().mean() < 0.55
    noisy = MapElites(Arm(2), 0.05, 0.0).propose(archive, 4_000, draws)
    noise = noisy[noisy[:, 0] < 0.5] - torch.tensor([0.4, 0.4])
    assert noise[:, 1].std().item() == pytest.approx(0.05, rel=0.1)


def test_map_elites_finds_more_than_random_search(tmp_path: Path) -> None:
    found, drawn = (
        go(config(evaluations=60_000, search=search), tmp_path / search).metrics
        for search in ("map-elites", "random")
    )
    assert found["coverage"].value > drawn["coverage"].value
    assert found["qd_score"].value > 1.05 * drawn["qd_score"].value


@pytest.mark.parametrize(
    ("search", "batch", "coverage", "score"),
    [
        ("map-elites", 16_384, 0.81, 3190),
        ("map-elites", 131_072, 0.81, 3190),
        ("random", 131_072, 0.67, 2420),
    ],
)
def test_the_arm_fills_as_in_other_libraries(
    search: str, batch: int, coverage: float, score: float
) -> None:
    # pyribs comes to 0.806 and 3188 to 3193, QDax to 0.804-0.809 and 3187 to 3206
    settings = config(search=search, batch=batch, evaluations=8 * 131_072, cells="64,64")
    evolution = runs.make_evolution(settings, "cpu")
    while evolution.step < settings.evaluations:
        evolution.advance()
    assert evolution.archive.coverage == pytest.approx(coverage, abs=0.01)
    assert evolution.archive.qd_score(-1.0) == pytest.approx(score, abs=40)


def test_equal_seeds_give_equal_archives(tmp_path: Path) -> None:
    texts = []
    for name, seed in (("a", 0), ("b", 0), ("c", 1)):
        go(config(seed=seed), tmp_path / name)
        texts.append((tmp_path / name / "archive.csv").read_text())
    assert texts[0] == texts[1] != texts[2]


@pytest.mark.parametrize("changes", [{}, {"cells": "cvt:100"}, {"start": "point"}])
def test_a_run_cut_short_resumes_to_the_archive_of_an_unbroken_one(
    changes: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = config(checkpoint_every_s=1e-9, **changes)
    whole = go(settings, tmp_path / "whole")

    class Killed(Exception):
        """What no code expects."""

    def advance(evolution: Evolution) -> None:
        if evolution.step > 2_500:
            raise Killed
        original(evolution)

    original = Evolution.advance
    with monkeypatch.context() as patched:
        patched.setattr(Evolution, "advance", advance)
        run = open_run("qd.run", settings, out=tmp_path / "killed")
        with pytest.raises(Killed):
            runs.run(settings, run)
        run.finish(Result(study="qd.run", status="failed"))
    assert read_records(tmp_path / "killed" / "metrics.jsonl")
    resumed = go(settings, tmp_path / "killed")
    assert resumed.metrics == whole.metrics
    for name in ("archive.csv", "metrics.jsonl"):
        texts = [(tmp_path / run / name).read_text() for run in ("whole", "killed")]
        assert texts[0] == texts[1]


def test_the_first_batch_may_be_close_to_one_point() -> None:
    evolution = runs.make_evolution(config(batch=100, evaluations=150, start="point"), "cpu")
    evolution.advance()
    assert (evolution.archive.elites().genomes_FD - 0.5).abs().max() < 0.06
    evolution.advance()
    assert (evolution.step, evolution.generation) == (150, 2)


@pytest.mark.parametrize(("cells", "batch"), [(10**9, 10), (10, 10**9), (10**9, 10**9)])
def test_what_is_said_to_fit_into_memory_does(
    cells: int, batch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "machine_bytes", lambda _: 10**9)
    while cells + batch > 10**8:
        with pytest.raises(UserError) as found:
            memory.check_memory(Arm(), cells, batch, "cpu")
        hint = found.value.hint or ""
        fits = int(re.sub("[^0-9]", "", hint))
        cells, batch = (fits, batch) if "cells" in hint else (cells, fits)
    memory.check_memory(Arm(), cells, batch, "cpu")
    assert 68 * cells + 244 * batch > 0.99 * 10**9


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"batch": 6_000}, "--batch 6,000 is more than all 5,000 evaluations"),
        ({"cells": "0,4"}, "at least one cell"),
        ({"search": "random", "start": "point"}, "no starting point"),
        ({"bounds": (1.0, 0.0)}, "--bounds cannot be 1,0"),
        ({"gene_bounds": (0.0, 1.0, 0.0, 1.0)}, "--gene-bounds cannot be"),
        ({"line_sigma": math.nan}, "finite"),
    ],
)
def test_settings_that_cannot_be_are_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        runs.run(config(**changes), Run("qd.run", config()))
