"""Tests that every layout gives the same scores, notes and errors by column as by row."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from mlscale.core.data import columns
from mlscale.core.errors import UserError
from mlscale.rl.atari.scores import settings
from mlscale.rl.atari.scores.cells import CellParser
from mlscale.rl.atari.scores.logged_values import AmbiguousLogError
from mlscale.rl.atari.scores.table import read_scores

Write = Callable[[Mapping[str, str]], Path]
NUM_ROWS = 240
RUN = "PongNoFrameskip-v4__dqn__{}__1700000000 - charts/episodic_return"
ENV_IDS = ("Pong-v4", "Boxing-v4", "CartPole-v1")
LOGS: dict[str, tuple[str, Callable[[int, str], str]]] = {
    "steps": ("step,episode_return,loss", lambda i, x: f"{1000 * i},{x},{i / 7}"),
    "consecutive steps": ("step,episode_return", lambda i, x: f"{i},{x}"),
    "implicit seeds": ("frames,score,lr", lambda i, x: f"{1000 * (i % 80)},{x or 0},0.1"),
    "iterations": ("iteration,score", lambda i, x: f"{i},{x}"),
    "schedule": ("episode,reward,epsilon", lambda i, x: f"{i},{x},{max(0.1, 1 - i / 100)}"),
    "evaluation column": ("episode,reward,eval_reward", lambda i, x: f"{i},1,{x * (i % 9 == 0)}"),
    "long": (
        "agent,env_id,seed,step,score,stage",
        lambda i, x: f"a{i % 2},{ENV_IDS[i % 3]},{i % 5},{i // 30 * 500},{x},{i % 2}",
    ),
    "resumed": (
        "time/total_timesteps,rollout/ep_rew_mean",
        lambda i, x: f"{100 * (i // 2 - 10 * (i > 150) - 20 * (i > 160))},{x}",
    ),
    "episodes at steps": ("Step,charts/episodic_return", lambda i, x: f"{i // 3 * 70},{x}"),
    "column per run": (
        f'"Step","{RUN.format(1)}","{RUN.format(2)}"',
        lambda i, x: f'"{100 * i}","{x * (i > 3)}","{i}"',
    ),
    "column per seed": (
        "step,seed1,seed2,epsilon",
        lambda i, x: f"{100 * i},{x},{i},{1 / (i + 1)}",
    ),
    "monitor": (
        '#{"t_start": 1.0, "env_id": "PongNoFrameskip-v4"}\nr,l,t',
        lambda i, x: f"{x},{900 + i % 7},{i // 2}",
    ),
}


def make_log(kind: str, odd_score: str | None = None) -> dict[str, str]:
    rng = random.Random(0)
    header, make_row = LOGS[kind]
    scores = [str(rng.randint(-21, 21)) * (rng.random() > 0.1) for _ in range(NUM_ROWS)]
    if odd_score is not None:
        scores[207] = odd_score
    rows = [make_row(index, score) for index, score in enumerate(scores)]
    return {"dqn_pong.csv": "\n".join([header, *rows, ""])}


def describe_scores(path: Path) -> Any:
    try:
        try:
            table = read_scores(path)
        except AmbiguousLogError:
            table = read_scores(path, last_episodes=7)
    except UserError as error:
        return error.message
    return table.notes, [
        (
            agent.agent,
            agent.frames,
            {game: scores.tolist() for game, scores in agent.scores.items()},
            [
                [(seed.frames.tolist(), repr(seed.scores.tolist())) for seed in curve.seeds]
                for curve in agent.curves
            ],
        )
        for agent in table.agents
    ]


def describe_scores_by_row(path: Path) -> Any:
    def refuse(*_: Any, **__: Any) -> None:
        raise columns.IrregularTableError

    with pytest.MonkeyPatch.context() as patch:
        for module in ("core.data.columns", "rl.atari.scores.columns", "rl.atari.scores.columnar"):
            patch.setattr(f"mlscale.{module}.iter_column_blocks", refuse)
        return describe_scores(path)


@pytest.fixture(autouse=True)
def use_small_arrow_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "MIN_ARROW_FILE_BYTES", 0)
    monkeypatch.setattr(columns, "ARROW_BLOCK_CHARS", 500)


@pytest.mark.parametrize("kind", LOGS)
def test_read_scores_reads_logs_by_column(
    write: Write, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    path = write(make_log(kind))
    expected = describe_scores_by_row(path)
    assert not isinstance(expected, str), expected
    monkeypatch.setattr(settings, "MIN_BATCH_ROWS", 1)
    monkeypatch.setattr(CellParser, "parse_score", lambda *_: pytest.fail("it was read by row"))
    assert describe_scores(path) == expected


@pytest.mark.parametrize("odd_score", ["3 ± 1", "oops", "1e99", "-", "-990000"])
@pytest.mark.parametrize("kind", ["steps", "long", "resumed", "column per run", "monitor"])
def test_read_scores_keeps_results_and_errors_of_odd_cells(
    write: Write, kind: str, odd_score: str
) -> None:
    path = write(make_log(kind, odd_score))
    assert describe_scores(path) == describe_scores_by_row(path)


def test_read_scores_gives_line_of_step_that_goes_back(write: Write) -> None:
    path = write({"pong.csv": "Step,charts/episodic_return\n10,1\n90,2\n20,3\n"})
    assert "line 4: Step goes back to 20" in describe_scores(path)
