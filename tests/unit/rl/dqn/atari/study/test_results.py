"""Tests for `atari study` results: intervals over seeds, agent comparisons and curves."""

from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

import mlscale
from mlscale.cli.summary import print_summary
from mlscale.core.errors import UserError
from mlscale.core.runs.results import Result, build_result_document
from mlscale.core.runs.run import Run
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.job import compute_curve_steps
from mlscale.rl.dqn.atari.study.reference_curves import read_reference_curves
from mlscale.rl.dqn.atari.study.report import write_report
from mlscale.rl.dqn.atari.study.results import collect_agents, compare_agents
from mlscale.rl.dqn.terminal import summarize_atari_study

pytestmark = pytest.mark.renders_figures

FRAMES = 8
STEPS = [1, 2]


def make_records(
    game: str, seed: int, final: float | None, agent: str = "dqn", frames: int = FRAMES
) -> list[dict]:
    names = {"agent": agent, "game": game, "seed": seed}
    curve = [{**names, "step": step, "return": (final or 0.0) * step} for step in STEPS]
    return [*curve, {**names, "outcome": "trained", "frames": frames, "final_return": final}]


def compute_result(
    records: list[dict], path: Path | None = None, **settings: object
) -> tuple[Result, Run]:
    config = AtariStudyConfig(**{"games": "pong,breakout", "frames": FRAMES, **settings})
    run = Run("atari.study", config, path)
    run.records = records
    games = str(config.games).split(",")
    references = (
        read_reference_curves(config.compare_with, games, FRAMES, run)
        if config.compare_with
        else []
    )
    agents = collect_agents(config, games, run)
    result = compare_agents(config, agents, games, run, status="complete", references=references)
    if path is not None:
        write_report(run, result, agents)
    return result, run


def test_compare_agents_reports_mean_and_t_interval_per_game() -> None:
    records = [
        record
        for seed, final in enumerate((1.0, 2.0, 3.0))
        for record in make_records("pong", seed, final)
    ]
    result, _ = compute_result(records, agents=("dqn",))
    (pong,) = result.tables["games"]
    half = 4.302653 / np.sqrt(3)  # 97.5% quantile of the t-distribution with 2 dof
    assert pong["final_return"]["mean"] == 2.0
    assert pong["final_return"]["ci95"] == pytest.approx((2 - half, 2 + half), abs=1e-5)
    assert pong["curve"]["mean"] == [2.0, 4.0]
    assert pong["curve"]["ci95"][1] == pytest.approx((4 - 2 * half, 4 + 2 * half), abs=1e-5)
    assert result.tables["curve_frames"] == [4, 8]
    assert result.metrics["pong"].ci95 == pong["final_return"]["ci95"]


@pytest.mark.parametrize("finals", [(1.0,), (1.0, 2.0), (3.0, 3.0, 3.0), (1.0, 2.0, 7.0)])
def test_compare_agents_has_the_intervals_of_atari_score(finals, tmp_path) -> None:
    records = [
        record for seed, final in enumerate(finals) for record in make_records("pong", seed, final)
    ]
    result, _ = compute_result(records, agents=("dqn",))
    table = tmp_path / "mine.csv"
    table.write_text("game,seed,score\n" + "".join(f"pong,{k},{x}\n" for k, x in enumerate(finals)))
    scored = mlscale.run("atari.score", file=table, out=tmp_path / "out", report=False, quiet=True)
    assert result.metrics["pong"].ci95 == scored.metrics["score_pong"].ci95
    assert bool(result.tables["games"][0]["curve"]["ci95"]) == (len(finals) > 2)


def test_compare_agents_pairs_differences_by_seed() -> None:
    records = []
    for seed, (dqn, mbe) in enumerate([(1.0, 11.0), (50.0, 61.0), (7.0, 16.0)]):
        records += make_records("pong", seed, dqn)
        records += make_records("pong", seed, mbe, "dqn_mbe")
        records += make_records("breakout", seed, dqn)
    result, _ = compute_result(records, agents=("dqn", "dqn_mbe"))
    (pong,) = result.tables["differences"]
    assert (pong["game"], pong["first"], pong["second"]) == ("pong", "dqn_mbe", "dqn")
    assert (pong["values"], pong["mean"], pong["verdict"]) == ([10, 11, 9], 10, "better")
    assert list(result.metrics) == ["pong/dqn", "pong/dqn_mbe", "breakout/dqn"]


def test_compare_agents_excludes_a_run_whose_q_values_diverged() -> None:
    records = make_records("pong", 0, 1.0) + make_records("pong", 1, 9.0)
    records[-1]["warning"] = "the Q-values diverged"
    result, run = compute_result(records, agents=("dqn",))
    assert result.tables["games"][0]["final_return"]["values"] == [1.0]
    assert "excluded because the Q-values diverged" in run.notes[0]


def test_compare_agents_excludes_shorter_runs_and_runs_without_episodes() -> None:
    shorter = make_records("pong", 1, 5.0, frames=4)
    without_end = make_records("pong", 2, None)
    result, run = compute_result(
        [*make_records("pong", 0, 1.0), *shorter, *without_end[:0], without_end[-1]],
        agents=("dqn",),
    )
    (pong,) = result.tables["games"]
    assert pong["seeds"] == [0]
    assert run.notes == ["pong-s2: excluded because no episode ended within 8 frames"]


def test_write_report_writes_nothing_without_completed_runs(tmp_path: Path) -> None:
    result, _ = compute_result([], tmp_path)
    assert result.tables["games"] == []
    assert not (tmp_path / "report.html").exists()


def test_study_renders_html_report_and_80_column_summary(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    games = "montezuma_revenge,breakout,pong,qbert"
    records = [
        record
        for game in games.split(",")
        for agent in ("dqn", "dqn_mbe")
        for seed in range(3)
        for record in make_records(game, seed, -1234.5 * (seed + 1), agent)
    ]
    result, run = compute_result(records, tmp_path, games=games, agents=("dqn", "dqn_mbe"))
    html = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "<h1>dqn, dqn_mbe on 4 games</h1>" in html
    assert "pointwise 95% t-intervals" in html
    document = build_result_document(
        result, seed=0, config={}, artifacts=run.artifacts, elapsed_s=0, environment={}
    )
    print_summary(summarize_atari_study(document), Console(width=80))
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == ["montezuma_revenge", "dqn", "3", "-2,469.0", "-5,535.7", "597.7"]
    assert sum(line.startswith("montezuma_revenge") for line in lines) == 3


def test_curve_steps_of_longer_budget_are_subset_of_shorter_budget() -> None:
    assert compute_curve_steps(3).tolist() == [1, 2, 3]
    for steps in (1_000, 100_000, 1_000_000):
        points = compute_curve_steps(steps)
        assert 50 <= len(points) <= 100
        longer = compute_curve_steps(5 * steps)
        assert set(longer[longer <= steps].tolist()) <= set(points.tolist())


def write_curves(path, agent="other", game="pong", frames=range(4, 4_000, 4)):
    rows = [f"{agent},{game},{seed},{at},{at + seed}" for seed in range(3) for at in frames]
    path.write_text("\n".join(["agent,game,seed,frames,score", *rows]))
    return path


def test_reference_curves_keep_all_points_within_budget(tmp_path):
    beside = write_curves(tmp_path / "curves.csv", agent="<b>dqn")
    result, run = compute_result(
        make_records("pong", 0, 1.0), tmp_path, agents=("dqn",), compare_with=beside
    )
    (row,) = result.tables["compare_with"]
    half = 4.302653 / np.sqrt(3)
    assert (row["num_seeds"], row["frames"], row["mean"]) == (3, [4, 8], [5, 9])
    assert row["ci95"][1] == pytest.approx((9 - half, 9 + half), abs=1e-5)
    assert run.notes[-1] == f"{beside} has no curve within 8 frames for breakout"
    assert "&lt;b&gt;dqn" in (tmp_path / "figures" / "learning_curves.svg").read_text("utf-8")
    assert "<b>dqn" not in (tmp_path / "report.html").read_text("utf-8")


def test_reference_curves_of_other_games_are_named_as_ignored(tmp_path):
    directory = tmp_path / "curves"
    directory.mkdir()
    for game in ("pong", "breakout", "qbert"):
        write_curves(directory / f"{game}.csv", game=game, frames=[4, 8])
    result, run = compute_result(
        make_records("pong", 0, 1.0), agents=("dqn",), compare_with=directory
    )
    assert {row["game"] for row in result.tables["compare_with"]} == {"pong", "breakout"}
    assert "--compare-with: ignored games outside the study: qbert" in run.notes


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ({"game": "qbert"}, "no learning curve for pong, breakout"),
        ({"frames": [4]}, "no learning curve for pong, breakout"),
        ({"frames": [12, 16]}, "begin after 8 frames"),
    ],
)
def test_reference_curves_without_usable_points_are_rejected(written, cause, tmp_path):
    with pytest.raises(UserError, match=cause):
        compute_result([], compare_with=write_curves(tmp_path / "curves.csv", **written))


def test_compare_agents_warns_per_game_about_agents_that_do_not_beat_random_play() -> None:
    # The random policy scores -20.7 on Pong and 1.7 on Breakout.
    records = [*make_records("pong", 0, -15.0), *make_records("breakout", 0, 1.0)]
    _, run = compute_result(records, agents=("dqn",))
    (warning,) = (note for note in run.notes if "a random policy" in note)
    assert "Breakout" in warning
