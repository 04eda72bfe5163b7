"""Tests for merging many evaluations with `--merge-as`."""

from dataclasses import replace
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.reporter import WarningNote
from mlscale.rl.atari.scores import pooling
from mlscale.rl.atari.scores.cells import UNKNOWN_FRAMES
from mlscale.rl.atari.scores.merging import merge_evaluations
from mlscale.rl.atari.scores.names import ParsedRunPath
from mlscale.rl.atari.scores.sources import ScoreSource
from mlscale.rl.atari.scores.step_means import MeanScoreAtStep


def make_run(number, **settings):
    file = Path(f"evals/pong_seed{number}/scores.csv")
    settings = {"protocol": "saber", "agent": "random", **settings}
    source = ScoreSource(files=[file], name=ParsedRunPath(agent="evals"), settings=settings)
    return pooling.ScoredRun(
        source=replace(source, is_evaluation=True),
        file=file.as_posix(),
        agent="random",
        game=0,
        seed=0,
        totals=[MeanScoreAtStep(0, 0, 0, UNKNOWN_FRAMES, float(number), 1)],
    )


def test_merge_warns_once_and_compares_each_evaluation_once(monkeypatch):
    pairs = []
    monkeypatch.setattr(pooling, "_find_conflict", lambda *arguments: pairs.append(arguments))
    notes = []
    merged = merge_evaluations([make_run(number) for number in range(50)], "mine", {}, notes)
    pooling.group_runs(merged, (), notes)
    (warning,) = (note for note in notes if isinstance(note, WarningNote))
    assert "48 more evaluations" in warning
    assert [run.seed for run in merged] == list(range(50))
    assert len(pairs) == 49


def test_merge_finds_conflict_in_setting_that_the_first_evaluation_lacks():
    runs = [make_run(0), make_run(1, frame_skip=4), make_run(2), make_run(3, frame_skip=8)]
    with pytest.raises(UserError, match=r"seed1.*seed3.*frame_skip"):
        pooling.group_runs(merge_evaluations(runs, "mine", {}, []), (), [])
