"""What a study on games comes to, by hand: intervals over seeds, agents compared, curves."""

from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from mlscale.cli.rl_tables import draw_atari_study
from mlscale.core.errors import UserError
from mlscale.core.results import Result, to_document
from mlscale.core.runs import Run
from mlscale.rl.dqn.atari.study.beside import read_curves
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.job import curve_steps
from mlscale.rl.dqn.atari.study.results import outcome

FRAMES = 8
STEPS = [1, 2]


def records_of(
    game: str, seed: int, final: float | None, agent: str = "dqn", frames: int = FRAMES
) -> list[dict]:
    names = {"agent": agent, "game": game, "seed": seed}
    curve = [{**names, "step": step, "return": (final or 0.0) * step} for step in STEPS]
    return [*curve, {**names, "outcome": "trained", "frames": frames, "final_return": final}]


def summed(records: list[dict], path: Path | None = None, **settings: object) -> tuple[Result, Run]:
    config = AtariStudyConfig(**{"games": "pong,breakout", "frames": FRAMES, **settings})
    run = Run("atari.study", config, path)
    by_name = defaultdict(list)
    for record in records:
        by_name[config.name_of(record["agent"], record["game"], record["seed"])].append(record)
    games = str(config.games).split(",")
    beside = read_curves(config.beside, games, FRAMES, run) if config.beside else []
    return outcome(config, games, by_name, run, status="complete", beside=beside), run


def test_a_game_has_its_mean_and_students_interval_over_three_seeds() -> None:
    records = [
        one for seed, final in enumerate((1.0, 2.0, 3.0)) for one in records_of("pong", seed, final)
    ]
    result, _ = summed(records, agents=("dqn",))
    (pong,) = result.tables["games"]
    half = 4.302653 / np.sqrt(3)  # Student's 97.5 % point of two degrees of freedom
    assert pong["final_return"]["mean"] == 2.0
    assert pong["final_return"]["ci95"] == pytest.approx((2 - half, 2 + half), abs=1e-5)
    assert pong["curve"]["mean"] == [2.0, 4.0]
    assert pong["curve"]["ci95"][1] == pytest.approx((4 - 2 * half, 4 + 2 * half), abs=1e-5)
    assert result.tables["curve_frames"] == [4, 8]
    assert result.metrics["pong"].ci95 == pong["final_return"]["ci95"]


def test_outcome_has_no_interval_for_one_seed() -> None:
    records = records_of("pong", 0, 1.0)
    (pong,) = summed(records, agents=("dqn",))[0].tables["games"]
    assert (pong["seeds"], pong["final_return"]["ci95"]) == ([0], None)
    assert pong["curve"]["ci95"] == []


def test_agents_are_compared_seed_by_seed() -> None:
    records = []
    for seed, (dqn, mbe) in enumerate([(1.0, 11.0), (50.0, 61.0), (7.0, 16.0)]):
        records += records_of("pong", seed, dqn)
        records += records_of("pong", seed, mbe, "dqn_mbe")
        records += records_of("breakout", seed, dqn)
    result, _ = summed(records, agents=("dqn", "dqn_mbe"))
    (pong,) = result.tables["differences"]
    assert (pong["game"], pong["first"], pong["second"]) == ("pong", "dqn_mbe", "dqn")
    assert (pong["values"], pong["mean"], pong["found"]) == ([10, 11, 9], 10, "better")
    assert list(result.metrics) == ["pong/dqn", "pong/dqn_mbe", "breakout/dqn"]


def test_runs_that_are_not_comparable_are_left_out() -> None:
    shorter = records_of("pong", 1, 5.0, frames=4)
    without_end = records_of("pong", 2, None)
    result, run = summed(
        [*records_of("pong", 0, 1.0), *shorter, *without_end[:0], without_end[-1]], agents=("dqn",)
    )
    (pong,) = result.tables["games"]
    assert pong["seeds"] == [0]
    assert run.notes == ["pong-s2: no episode ended within 8 frames, so it is left out"]


def test_nothing_trained_is_no_page(tmp_path: Path) -> None:
    result, _ = summed([], tmp_path)
    assert result.tables["games"] == []
    assert not (tmp_path / "report.html").exists()


def test_a_study_is_shown_on_a_page_and_in_eighty_columns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    games = "montezuma_revenge,breakout,pong,qbert"
    records = [
        one
        for game in games.split(",")
        for agent in ("dqn", "dqn_mbe")
        for seed in range(3)
        for one in records_of(game, seed, -1234.5 * (seed + 1), agent)
    ]
    result, run = summed(records, tmp_path, games=games, agents=("dqn", "dqn_mbe"))
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "<h1>dqn, dqn_mbe on 4 games</h1>" in page
    assert "Shaded: pointwise 95% t-intervals" in page
    document = to_document(
        result, seed=0, config={}, artifacts=run.artifacts, elapsed_s=0, environment={}
    )
    draw_atari_study(document, Console(width=80))
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == ["montezuma_revenge", "dqn", "3", "-2,469.0", "-5,535.7", "597.7"]
    assert sum(line.startswith("montezuma_revenge") for line in lines) == 3


def test_a_longer_curve_goes_through_the_points_of_a_shorter_one() -> None:
    assert curve_steps(3).tolist() == [1, 2, 3]
    for steps in (1_000, 100_000, 1_000_000):
        points = curve_steps(steps)
        assert 50 <= len(points) <= 100
        longer = curve_steps(5 * steps)
        assert set(longer[longer <= steps].tolist()) <= set(points.tolist())


def write_curves(path, agent="other", game="pong", frames=range(4, 4_000, 4)):
    rows = [f"{agent},{game},{seed},{at},{at + seed}" for seed in range(3) for at in frames]
    path.write_text("\n".join(["agent,game,seed,frames,score", *rows]))
    return path


def test_curves_of_others_keep_every_point_within_the_budget(tmp_path):
    beside = write_curves(tmp_path / "curves.csv", agent="<b>dqn")
    result, run = summed(records_of("pong", 0, 1.0), tmp_path, agents=("dqn",), beside=beside)
    (row,) = result.tables["beside"]
    half = 4.302653 / np.sqrt(3)
    assert (row["num_seeds"], row["frames"], row["mean"]) == (3, [4, 8], [5, 9])
    assert row["ci95"][1] == pytest.approx((9 - half, 9 + half), abs=1e-5)
    assert run.notes == [f"{beside} has no curve within 8 frames of breakout"]
    assert "&lt;b&gt;dqn" in (tmp_path / "figures" / "learning_curves.svg").read_text("utf-8")
    assert "<b>dqn" not in (tmp_path / "report.html").read_text("utf-8")


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ({"game": "qbert"}, "no learning curve of pong, breakout"),
        ({"frames": [4]}, "no learning curve of pong, breakout"),
        ({"frames": [12, 16]}, "begin after 8 frames"),
    ],
)
def test_curves_with_nothing_to_show_are_refused(written, cause, tmp_path):
    with pytest.raises(UserError, match=cause):
        summed([], beside=write_curves(tmp_path / "curves.csv", **written))
