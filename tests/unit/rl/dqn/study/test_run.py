"""Tests for `rl study`, `rl explore` and `rl eval`."""

import dataclasses
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.dqn import evaluate, explore
from mlscale.rl.dqn.answer import answer_study
from mlscale.rl.dqn.config import EvalConfig, ExplorationConfig, StudyConfig, TrainConfig
from mlscale.rl.dqn.explore import StateCoverage
from mlscale.rl.dqn.hyperparameters import ExploreConfig, LearnConfig, MbeConfig
from mlscale.rl.dqn.study import run as study
from mlscale.rl.dqn.study.baseline import compare_with_random_policy
from mlscale.rl.dqn.study.report import (
    build_agents_table,
    build_differences_table,
    describe_differences,
    write_report,
)
from mlscale.rl.dqn.study.results import compare_agents
from mlscale.rl.dqn.terminal import summarize_study
from mlscale.rl.dqn.train import run as train
from mlscale.rl.dqn.training.environments import SuccessCriterion
from mlscale.rl.dqn.training.episodes import compute_learning_curve, make_step_grid

LEARN = LearnConfig(hidden=(8,), batch_size=16, start_steps=16)
EXPLORE = ExploreConfig(only_steps=100)
GOAL = SuccessCriterion(None, is_goal=True)


def test_learning_curve_matches_known_values() -> None:
    records = [{"step": 10 * n, "return": float(n)} for n in range(1, 31)]
    got = compute_learning_curve(records, np.array([5.0, 10.0, 25.0, 300.0]))
    assert got.tolist() == [1.0, 1.0, 1.5, np.mean(range(11, 31))]
    assert make_step_grid(600)[[0, -1]].tolist() == [10, 600]
    with pytest.raises(ValueError, match="at least one"):
        compute_learning_curve([], make_step_grid(10))


def make_records(agent: str, seed: int, first_success: int | None) -> list[dict]:
    episodes: list[dict] = []
    for number in range(5):
        success = first_success is not None and number >= first_success
        value = -150.0 if success else -200.0
        numbers = {"episode": number, "step": 200 * (number + 1), "return": value, "length": 200}
        episodes.append({"agent": agent, "seed": seed, **numbers, "success": success})
    return [*episodes, {"agent": agent, "seed": seed, "trained_steps": 1000}]


def compute_comparison(seeds: int = 3) -> dict:
    config = StudyConfig(agents=("dqn", "dqn_mbe"), seeds=seeds, steps=1000)
    run = Run("rl.study", config)
    for seed in range(seeds):
        run.records += make_records("dqn", seed, None if seed == 0 else 4)
        run.records += make_records("dqn_mbe", seed, 1)
    return dataclasses.asdict(compare_agents(config, run, GOAL, status="complete"))


def test_compare_agents_matches_known_values() -> None:
    result = compute_comparison()
    dqn, mbe = result["tables"]["agents"]
    assert dqn["first_success_step"]["values"] == [1000, 1000, 1000]
    assert (dqn["never_succeeded"], mbe["never_succeeded"]) == (1, 0)
    assert mbe["first_success_step"]["mean"] == 400
    assert mbe["successes"]["values"] == [4, 4, 4]
    assert mbe["final_return"]["mean"] == -160
    assert dqn["final_return"]["values"] == [-200, -190, -190]
    assert result["metrics"]["dqn_mbe/final_return"]["ci95"] is None  # three identical values
    (first,) = [
        row for row in result["tables"]["differences"] if row["metric"] == "first_success_step"
    ]
    assert (first["difference"], first["ci95"]) == (600, None)
    title = "steps to first success"
    assert build_agents_table([dqn, mbe]).rows[:2] == (
        (title, "dqn", 3, 1000, None, None, 1),
        (title, "dqn_mbe", 3, 400, None, None, 0),
    )
    differences = build_differences_table(result["tables"]["differences"]).rows
    assert differences[0] == (title, "dqn", "dqn_mbe", 600, None, None)
    assert len(differences) == 4


def test_report_formats_thousands_separator(tmp_path: Path) -> None:
    config = StudyConfig(agents=("dqn",), seeds=1, steps=1000)
    run = Run("rl.study", config, tmp_path)
    run.records += make_records("dqn", 0, 1)
    write_report(run, compare_agents(config, run, GOAL, status="complete"))
    html = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "<dt>steps</dt><dd>1,000</dd>" in html


def test_compare_agents_confidence_intervals_match_scipy() -> None:
    config = StudyConfig(agents=("dqn", "dqn_mbe"), seeds=3, steps=1000)
    run = Run("rl.study", config)
    curves = []
    for seed, (dqn_first, mbe_first) in enumerate([(None, 2), (3, 0), (2, 1)]):
        episodes = make_records("dqn", seed, dqn_first)
        curves.append(compute_learning_curve(episodes[:-1], make_step_grid(1000)))
        run.records += [*episodes, *make_records("dqn_mbe", seed, mbe_first)]
    result = compare_agents(config, run, GOAL, status="complete")
    dqn, mbe = result.tables["agents"]
    assert len(result.tables["differences"]) == 4
    for row in result.tables["differences"]:
        first, second = (agent[row["metric"]]["values"] for agent in (dqn, mbe))
        assert row["ci95"] == pytest.approx(stats.ttest_rel(first, second).confidence_interval())
        assert result.metrics[f"dqn/{row['metric']}"].ci95 == pytest.approx(
            stats.ttest_1samp(first, 0).confidence_interval()
        )
    last_point = stats.ttest_1samp([curve[-1] for curve in curves], 0).confidence_interval()
    assert (dqn["curve"]["low"][-1], dqn["curve"]["high"][-1]) == pytest.approx(last_point)


def test_compare_agents_omits_ci_if_no_seed_succeeds() -> None:
    config = StudyConfig(agents=("dqn", "dqn_rnd"), seeds=8, steps=1000)
    run = Run("rl.study", config)
    for seed in range(8):
        run.records += [*make_records("dqn", seed, None), *make_records("dqn_rnd", seed, None)]
    result = compare_agents(config, run, GOAL, status="complete")
    assert result.metrics["dqn/first_success_step"].ci95 is None
    assert "first_success_step" not in [row["metric"] for row in result.tables["differences"]]


@pytest.mark.parametrize(
    ("diverged", "expected"),
    [({0}, "is inconclusive for dqn_mbe"), ({0, 1, 2, 3}, "return of dqn")],
)
def test_compare_agents_does_not_rank_diverged_runs(diverged: set[int], expected: str) -> None:
    config = StudyConfig(agents=("dqn", "dqn_mbe"), seeds=4, steps=1000)
    run = Run("rl.study", config)
    for seed in range(4):
        run.records += make_records("dqn", seed, None) + make_records("dqn_mbe", seed, seed % 2)
        if seed in diverged:
            run.records[-1]["warning"] = "the Q-values diverged"
    result = compare_agents(config, run, GOAL, status="complete")
    seeds = {row["agent"]: row["seeds"] for row in result.tables["agents"]}
    assert seeds.get("dqn_mbe", []) == sorted({0, 1, 2, 3} - diverged)
    assert "better" not in str(describe_differences(result.tables["differences"]))
    answer = answer_study(dataclasses.asdict(result) | {"config": dataclasses.asdict(config)})
    assert expected in answer
    assert "runs of dqn_mbe are excluded" in answer


def test_compare_agents_ignores_divergence_after_the_step_budget() -> None:
    config = StudyConfig(agents=("dqn",), seeds=1, steps=1000)
    run = Run("rl.study", config)
    run.records += make_records("dqn", 0, 1)
    run.records.append({"agent": "dqn", "seed": 0, "trained_steps": 2000, "warning": "diverged"})
    assert compare_agents(config, run, GOAL, status="complete").tables["agents"][0]["seeds"] == [0]


def test_compare_agents_excludes_incomplete_training_run() -> None:
    config = StudyConfig(agents=("dqn",), seeds=2, steps=1000)
    run = Run("rl.study", config)
    run.records += [*make_records("dqn", 0, 1), *make_records("dqn", 1, 1)[:-1]]
    result = compare_agents(config, run, GOAL, status="failed")
    assert result.tables["agents"][0]["seeds"] == [0]


def test_study_shows_small_returns_and_unknown_successes(tmp_path: Path) -> None:
    config = StudyConfig(agents=("dqn", "dqn_mbe"), seeds=1, steps=1000)
    run = Run("rl.study", config, tmp_path)
    for agent, value in (("dqn", 0.04), ("dqn_mbe", 0.0412)):
        *episodes, end = make_records(agent, 0, None)
        run.records += [*({**row, "return": value, "success": None} for row in episodes), end]
    result = compare_agents(config, run, SuccessCriterion(None, is_goal=False), status="complete")
    assert result.protocol["success"].startswith("unknown")
    assert "dqn/successes" not in result.metrics
    assert "--success-return" in run.notes[0]
    write_report(run, result)
    terminal = str(list(summarize_study(dataclasses.asdict(result))))
    for text in (terminal, (tmp_path / "report.html").read_text(encoding="utf-8")):
        assert "0.04120" in text
        assert "0.001200" in text
        assert "never succeeds" not in text


def test_compare_agents_counts_unreported_success_as_failure_if_any_is_reported() -> None:
    config = StudyConfig(agents=("dqn",), seeds=2, steps=1000)
    run = Run("rl.study", config)
    for record in [*make_records("dqn", 0, None), *make_records("dqn", 1, 3)]:
        run.records.append({**record, "success": record.get("success") or None})
    (row,) = compare_agents(config, run, GOAL, status="complete").tables["agents"]
    assert (row["successes"]["values"], row["never_succeeded"]) == ([0, 2], 1)


def test_describe_differences_follows_direction_of_each_metric() -> None:
    intervals = {"first_success_step": (1, 2), "successes": (1, 2), "auc": (-1, 1)}
    rows = [
        {"first": "dqn", "second": "dqn_mbe", "metric": name, "ci95": ci95}
        for name, ci95 in {**intervals, "final_return": (-2, -1)}.items()
    ]
    assert describe_differences(rows) == {
        "dqn_mbe vs. dqn": "better in steps to first success, final return; worse in successes; "
        "no significant difference in area under the curve"
    }


@pytest.mark.parametrize(
    ("steps", "schedule", "note"),
    [
        (100, EXPLORE, "all exploration for dqn, dqn_mbe:"),
        (100, ExploreConfig(baselines_too=False), "all exploration for dqn_mbe:"),
        (10, ExploreConfig(only_steps=0), "learning does not start before 64 steps"),
        (101, EXPLORE, None),
    ],
)
def test_study_notes_budget_within_exploration_only_phase(
    steps: int, schedule: ExploreConfig, note: str | None
) -> None:
    config = StudyConfig(
        agents=("dqn", "dqn_mbe"), seeds=1, steps=steps, explore=schedule, report=False
    )
    run = Run("rl.study", config)
    run.records += [*make_records("dqn", 0, 1), *make_records("dqn_mbe", 0, 1)]
    study.run(config, run)
    notes = [text for text in run.notes if "all exploration" in text]
    assert [note in text for text in notes] == ([True] if note else [])


def test_train_job_uses_env_kwargs_and_success_return() -> None:
    env_kwargs = {"desc": ["GG", "GS"], "is_slippery": False, "max_episode_steps": 1}
    config = StudyConfig(
        env="FrozenLake-v1", env_kwargs=env_kwargs, success_return=-1, steps=5, seeds=1
    )
    *episodes, _ = study.train_job(study.make_jobs(config)[0].payload, [])
    assert [(episode["length"], episode["success"]) for episode in episodes] == [(1, True)] * 5


def test_train_job_yields_only_missing_episodes_on_resume() -> None:
    config = StudyConfig(steps=850, seeds=1, learn=LEARN, explore=EXPLORE, agents=("dqn",))
    (job,) = study.make_jobs(config)

    def records(finished: list) -> list:
        return [e for e in study.train_job(job.payload, finished) if isinstance(e, dict)]

    uninterrupted = records([])
    assert [record.get("episode") for record in uninterrupted] == [0, 1, 2, 3, None]
    assert records(uninterrupted[:2]) == uninterrupted[2:]


@pytest.mark.slow
def test_rl_study_runs_jobs_and_skips_finished_ones(tmp_path: Path) -> None:
    config = StudyConfig(
        steps=400, seeds=1, learn=LEARN, explore=EXPLORE, agents=("dqn", "dqn_rnd"), workers=1
    )
    first = study.run(config, open_run("rl.study", config, out=tmp_path / "run"))
    assert (tmp_path / "run" / "report.html").exists()
    assert [row["agent"] for row in first.tables["agents"]] == ["dqn", "dqn_rnd"]
    run = open_run("rl.study", config, out=tmp_path / "again")
    run.records = [*make_records("dqn", 0, 1), *make_records("dqn_rnd", 0, 1)]
    study.run(config, run)
    assert "2 of 2 training runs are finished already" in run.notes


def test_compare_agents_notes_run_without_finished_episode() -> None:
    config = StudyConfig(agents=("dqn",), seeds=1, steps=100)
    run = Run("rl.study", config)
    run.records.append({"agent": "dqn", "seed": 0, "trained_steps": 100})
    assert compare_agents(config, run, GOAL, status="complete").metrics == {}
    assert run.notes == ["dqn/0: excluded because no episode ended within 100 steps"]


def test_state_coverage_counts_each_cell_once_within_bounds() -> None:
    cells = StateCoverage(np.array([0.0, 0.0]), np.array([40.0, 40.0]))
    for s in ([0.5, 0.5], [0.6, 0.7], [1.5, 0.5], [40.0, 40.0]):
        cells.add(np.array(s, np.float32))
    assert cells.count == 3
    assert StateCoverage(np.array([-np.inf, 0.0]), np.array([np.inf, 1.0])).count is None


def test_explore_oracle_reaches_goal_and_random_policy_does_not() -> None:
    config = ExplorationConfig(policies=("random", "oracle"), episodes=6, seeds=1)
    random, oracle = explore.run(config, Run("rl.explore", config)).tables["policies"]
    assert random["goals"] == [0]
    assert oracle["goals"][0] >= 4


@pytest.mark.slow
def test_explore_mbe_policy_reaches_goal() -> None:
    config = ExplorationConfig(policies=("mbe",), episodes=15, seeds=3)
    (mbe,) = explore.run(config, Run("rl.explore", config)).tables["policies"]
    assert min(mbe["goals"]) >= 7


def test_explore_resumes_with_missing_seed_to_same_result() -> None:
    config = ExplorationConfig(policies=("mbe",), episodes=1, seeds=2, mbe=MbeConfig(batch_size=16))
    whole, resumed = Run("rl.explore", config), Run("rl.explore", config)
    expected = explore.run(config, whole)
    resumed.log(whole.records[0])
    assert explore.run(config, resumed).tables == expected.tables
    assert resumed.records == whole.records


@pytest.fixture(params=["plain", "dueling"])
def trained_run_dir(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    learn = dataclasses.replace(LEARN, head=request.param)
    config = TrainConfig(agent="dqn", steps=250, learn=learn, explore=EXPLORE)
    run = open_run("rl.train", config, out=tmp_path / "trained")
    run.finish(train(config, run))
    return tmp_path / "trained"


def test_rl_eval_runs_requested_episodes_deterministically(trained_run_dir: Path) -> None:
    def play(**changes: float) -> tuple:
        config = EvalConfig(run=trained_run_dir, episodes=3, **changes)
        run = Run("rl.eval", config)
        return evaluate.run(config, run).metrics, run.records

    metrics, records = play(epsilon=0.5)
    assert [record["episode"] for record in records] == [0, 1, 2]
    assert metrics["mean_return"].value == np.mean([record["return"] for record in records])
    assert (metrics, records) == play(epsilon=0.5)


def test_eval_rejects_non_training_run_and_missing_checkpoint(
    trained_run_dir: Path, tmp_path: Path
) -> None:
    config = ExplorationConfig()
    other = open_run("rl.explore", config, out=tmp_path / "other")
    other.finish(evaluate.Result(study="rl.explore"))
    with pytest.raises(UserError, match=r"rl\.explore"):
        evaluate.run(EvalConfig(run=tmp_path / "other"), Run("rl.eval", config))
    for file in (trained_run_dir / "checkpoints").rglob("*"):
        if file.is_file():
            file.unlink()
    for directory in (trained_run_dir / "checkpoints").iterdir():
        directory.rmdir()
    with pytest.raises(UserError, match="no checkpoint"):
        evaluate.run(EvalConfig(run=trained_run_dir), Run("rl.eval", config))


def test_compare_with_random_policy_warns_about_agent_that_never_reaches_goal() -> None:
    config = StudyConfig(agents=("dqn", "dqn_mbe"), seeds=1, steps=1000)
    run = Run("rl.study", config)
    run.records += make_records("dqn", 0, None) + make_records("dqn_mbe", 0, 1)
    result = compare_with_random_policy(
        config, run, compare_agents(config, run, GOAL, status="complete")
    )
    assert (
        result.protocol["trivial_baseline"]
        == "a random policy: return \N{MINUS SIGN}200 over 5 episodes"
    )
    (warning,) = run.notes
    assert warning.endswith("a random policy (\N{MINUS SIGN}200) for dqn (\N{MINUS SIGN}200)")
