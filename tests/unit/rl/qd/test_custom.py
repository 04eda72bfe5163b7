"""Tests of custom quality-diversity tasks given as `module:function`."""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mlscale
from mlscale.commands.qd import RUN_METRICS
from mlscale.core.errors import UserError
from mlscale.core.gates.comparability import find_mismatches
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.run_config import RunConfig

SOURCE = {
    "with_numpy": """
import numpy as np
def solve(genomes):
    assert isinstance(genomes, np.ndarray)
    return -np.std(genomes, axis=1), genomes[:, :2]
def some_nan(genomes):
    fitness, descriptors = solve(genomes)
    fitness[::4] = np.nan
    return fitness, descriptors
def all_nan(genomes): return np.full(len(genomes), np.nan), genomes[:, :2]
def far(genomes): return solve(genomes)[0], genomes[:, :2] * 3
def two_columns(genomes): return np.ones((len(genomes), 2)), genomes[:, :2]
def three(genomes): return np.ones(len(genomes)), genomes
def no_pair(genomes): return np.ones(len(genomes))
def words(genomes): return ["good"] * len(genomes), genomes[:, :2]
def raises(genomes): raise ValueError("legs must be longer\\nthan arms")
def writes(genomes):
    genomes *= 0
    return genomes[:, 0], genomes[:, :2]
def signed(genomes): return np.where(genomes[:, 0] > 0.5, 1.0, -1.0), genomes[:, :2]
def noisy(genomes): return np.random.randn(len(genomes)), genomes[:, :2]
def lucky(genomes): return 1 + 0.1 * np.random.randn(len(genomes)), genomes[:, :2]
def no_single_rows(genomes): return solve(genomes.squeeze())
number = 3
""",
    "with_torch": """
import torch as t
def solve(genomes): return -genomes.std(dim=1, correction=0), genomes[:, :2]
""",
    "broken": "import nothing_of_that_name",
}


@pytest.fixture(autouse=True)
def _modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in SOURCE.items():
        (tmp_path / f"{name}.py").write_text(text)
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)


def run_custom_task(task: str, **changes: Any) -> tuple[Result, Run]:
    settings = {
        "evaluations": 4_000,
        "batch_size": 400,
        "cells": "9,9",
        "genes": 3,
        "offset": -1.0,
        "trust": True,
    }
    config = RunConfig(task=task, report=False, **{**settings, **changes})
    run = Run("qd.run", config)
    return runs.run(config, run), run


def test_custom_task_scores_match_between_numpy_and_torch() -> None:
    (with_numpy, run), (with_torch, _) = (
        run_custom_task("with_numpy:solve"),
        run_custom_task("with_torch:solve"),
    )
    assert with_numpy.metrics["qd_score"].value == pytest.approx(
        with_torch.metrics["qd_score"].value, rel=1e-3
    )
    assert with_numpy.metrics["coverage"].value == 1.0
    assert run.notes == []


def test_custom_task_may_modify_its_input_in_place() -> None:
    result, _ = run_custom_task("with_numpy:writes")
    assert result.metrics["coverage"].value == 1 / 81


def test_custom_task_uses_given_gene_and_descriptor_bounds() -> None:
    ends = {"gene_bounds": (-2.0, 6.0), "bounds": (-2.0, 6.0, 2.0, 6.0)}
    result, run = run_custom_task("with_numpy:solve", **ends, offset=-4.0)
    assert result.protocol["descriptors"] == ["descriptor 0, -2 to 6", "descriptor 1, 2 to 6"]
    assert result.metrics["coverage"].value == 1.0
    assert "out-of-bounds" in run.notes[0]


def test_custom_task_takes_one_pair_of_bounds_per_gene() -> None:
    ends = {"genes": None, "gene_bounds": (0.0, 0.5, 0.0, 1.0, 7.0, 8.0), "cells": "2,2"}
    result, _ = run_custom_task("with_numpy:solve", **ends, bounds=(0.0, 1.01))
    assert result.metrics["coverage"].value == 0.5
    best = -np.std([0.5, 1.0, 7.0])
    assert best - 0.05 < result.metrics["max_fitness"].value <= best + 1e-6


def test_qd_run_warns_once_about_dropped_and_clipped_solutions() -> None:
    _, run = run_custom_task("with_numpy:some_nan", eval_chunk_size=100)
    (note,) = run.notes
    assert "1,000 of 4,000 solutions were dropped" in note
    _, run = run_custom_task("with_numpy:far", search="random")
    (note,) = run.notes
    assert "out-of-bounds" in note
    assert "widen --bounds" in note
    _, run = run_custom_task("with_numpy:solve", offset=0.0)
    assert "below the offset of 0, and counts as zero" in run.notes[0]


def test_qd_score_needs_an_offset_only_if_an_elite_is_negative() -> None:
    result, run = run_custom_task("with_numpy:solve", offset=None)
    assert "qd_score" not in result.metrics
    assert "--offset" in run.notes[0]
    assert {record["qd_score"] for record in run.records} == {None}
    result, _ = run_custom_task("with_numpy:signed", offset=None, bounds=(0.5, 1.0), cells="1,1")
    assert result.metrics["qd_score"].value == 1


def test_qd_score_counts_an_elite_below_the_offset_as_zero() -> None:
    result, _ = run_custom_task("with_numpy:signed", offset=0.5, cells="2,2")
    assert result.metrics["qd_score"].value == 2 * (1 - 0.5)


def test_noisy_task_reports_the_fitness_of_its_best_elite_in_new_evaluations() -> None:
    metrics = run_custom_task("with_numpy:noisy")[0].metrics
    low, high = metrics["held_out_fitness"].ci95
    assert low < 0 < high < 1 < 3 < metrics["max_fitness"].value
    assert "held_out_fitness" not in run_custom_task("with_numpy:solve")[0].metrics


def test_qd_score_of_a_noisy_task_is_that_of_new_evaluations() -> None:
    result, run = run_custom_task("with_numpy:lucky", offset=0.0, cells="4,4")
    # 16 elites with the mean 1 and the standard deviation 0.1
    assert result.metrics["qd_score"].value == pytest.approx(16, abs=1.2)
    assert run.records[-1]["qd_score"] > 18.5
    earlier = {"protocol": {k: v for k, v in result.protocol.items() if k != "qd_score"}}
    (mismatch,) = find_mismatches(RUN_METRICS, {"protocol": result.protocol}, earlier)
    assert mismatch.startswith("qd_score")
    result, run = run_custom_task("with_numpy:solve")
    assert result.metrics["qd_score"].value == run.records[-1]["qd_score"]
    assert "qd_score" not in result.protocol


def test_study_of_a_noisy_task_has_one_definition_of_the_qd_score(tmp_path: Path) -> None:
    def run_study(seeds: int) -> Any:
        options = {"task": "with_numpy:lucky", "genes": 2, "cells": "4,4", "offset": 0.0}
        options |= {"batch_sizes": (256, 512), "evaluations": 1024, "workers": 1, "report": False}
        return mlscale.run("qd.study", out=tmp_path / "run", seeds=seeds, quiet=True, **options)

    result = run_study(2)
    assert result.metrics["batch_256/qd_score"].value == pytest.approx(16, abs=1)
    assert result.protocol["qd_score"] == "new evaluations"
    log = tmp_path / "run/metrics.jsonl"  # as in 0.7.0, whose records have no such score
    log.write_text(log.read_text().replace("held_out_", "other_"))
    result = run_study(3)
    assert result.metrics["batch_256/qd_score"].value > 18.5
    assert "qd_score" not in result.protocol


def test_search_keeps_its_result_if_the_best_elite_cannot_be_evaluated_again() -> None:
    result, run = run_custom_task("with_numpy:no_single_rows")
    assert result.metrics["coverage"].value == 1
    assert "could not be evaluated again" in run.notes[0]


@pytest.mark.parametrize(
    ("task", "changes", "message"),
    [
        ("with_numpy:all_nan", {}, "none of the first 400 solutions"),
        ("with_numpy:two_columns", {}, r"fitness of shape \(400, 2\), expected \(400,\)"),
        ("with_numpy:three", {}, r"descriptors of shape \(400, 3\), expected \(400, 2\)"),
        ("with_numpy:no_pair", {}, "returned a ndarray; expected"),
        ("with_numpy:words", {}, "non-numeric fitness"),
        ("with_numpy:raises", {}, "raised ValueError: legs must be longer"),
        ("with_numpy:number", {}, "no function 'number'"),
        ("with_numpy:solved", {}, "no function 'solved'"),
        ("broken:solve", {}, "importing broken failed: ModuleNotFoundError"),
        ("with_numpy:solve", {"genes": None}, "--genes is required"),
        ("with_numpy:solve", {"gene_bounds": (0.0, 1.0) * 2}, "2 LOW,HIGH pairs for 3 genes"),
        ("with_numpy:solve", {"cells": "cvt:50"}, "number of descriptors"),
        ("with_numpy:solve", {"bounds": (0.0, 1.0) * 3}, "3 LOW,HIGH pairs for 2 descriptors"),
        ("with_numpy:solve", {"cells": "9999999,9999999"}, "cells: the run needs at least .* TB"),
        (
            "with_numpy:solve",
            {"batch_size": 10**11, "evaluations": 10**12},
            "not enough memory for a batch",
        ),
        ("with_numpy:solve", {"trust": False}, "names custom code"),
        ("quadrupe", {}, "unknown task 'quadrupe'"),
    ],
)
def test_custom_task_rejects_invalid_function_or_config(
    task: str, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(UserError, match=message):
        run_custom_task(task, **changes)


def test_unknown_task_function_suggests_closest_name() -> None:
    with pytest.raises(UserError) as caught:
        run_custom_task("with_numpy:solved")
    assert caught.value.hint == "did you mean with_numpy:solve?"
