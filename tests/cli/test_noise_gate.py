"""Tests for `mlscale runs check --tolerance noise`, and for repeated baselines."""

import json
from pathlib import Path
from xml.etree import ElementTree as ET

import numpy as np
import pytest
from matrix import nightly
from scipy import optimize, stats
from simulated_evaluations import check_with_noise, has_failure, make_document, make_evaluation

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.gates.declarations import MetricSet
from mlscale.core.runs.results import Metric, Result
from mlscale.rl.atari.games import find_game, get_benchmark_games, parse_games
from mlscale.rl.atari.metrics.episode_samples import read_episode_samples

NUM_CHECKS = 200
SHAPES = {  # each has mean 0 and standard deviation 1
    "normal": lambda rng, size: rng.normal(size=size),
    "right-skewed": lambda rng, size: rng.exponential(size=size) - 1,
    "left-skewed": lambda rng, size: 1 - rng.exponential(size=size),
    "rare losses": lambda rng, size: (0.1 - (rng.random(size) < 0.1)) / 0.3,
}


@pytest.fixture(autouse=True)
def working_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_training(seed, **values):
    metrics = {
        name: Metric(value, "fraction of test targets" if name == "accuracy" else "", 1)
        for name, value in values.items()
    }
    return make_document(
        Result(study="batch.train", metrics=metrics, test_set={"examples": 100}), seed
    )


def check(document, baselines, *flags):
    arguments = ["runs", "check", "run.json", *flags]
    Path("run.json").write_text(json.dumps(document))
    for number, baseline in enumerate(baselines):
        Path(f"base{number}.json").write_text(json.dumps(baseline))
        arguments += ["--baseline", f"base{number}.json"]
    return run_command(arguments)


def compute_t_test_drop(error, degrees_of_freedom, num_tests):
    """Return the drop that a one-sided, Bonferroni-corrected t-test detects with 80% power."""
    critical = stats.t.isf(0.05 / num_tests, degrees_of_freedom)
    return error * optimize.brentq(
        lambda shift: stats.nct.sf(critical, degrees_of_freedom, shift) - 0.8, 0, 2 * critical + 2
    )


@pytest.mark.parametrize(
    ("shape", "num_games", "baseline_episodes", "run_episodes"),
    [
        ("right-skewed", 2, 5, 5),
        nightly("normal", 8, 5, 5),
        nightly("normal", 8, 2, 2),
        nightly("left-skewed", 8, 30, 5),
        nightly("rare losses", 1, 30, 3),
        nightly("right-skewed", 57, 3, 3),
    ],
)
def test_episode_noise_limits_false_alarms_and_detects_stated_drop(
    shape, num_games, baseline_episodes, run_episodes
):
    rng = np.random.default_rng(0)
    games = [game for game in get_benchmark_games() if game.record][:num_games]

    def evaluate(num_episodes, seed, drop=0.0):
        """Every game has a human-normalized score of 0.8, with a deviation of 0.2."""
        ratios = {game: 0.8 - drop + 0.2 * SHAPES[shape](rng, num_episodes) for game in games}
        return make_evaluation(
            {
                game.rom_id: game.random + (game.human - game.random) * ratios[game]
                for game in games
            },
            seed,
        )

    unchanged = [
        check_with_noise(evaluate(run_episodes, 1), [evaluate(baseline_episodes, 0)])
        for _ in range(NUM_CHECKS)
    ]
    assert np.mean([has_failure(gates) for gates in unchanged]) <= 0.08
    drop = np.mean([gates["hns_mean"]["detectable_drop"] for gates in unchanged])
    worse = [
        check_with_noise(evaluate(run_episodes, 1, drop), [evaluate(baseline_episodes, 0)])
        for _ in range(NUM_CHECKS)
    ]
    assert np.mean([has_failure(gates) for gates in worse]) >= 0.75
    error = 0.2 * np.sqrt((1 / baseline_episodes + 1 / run_episodes) / len(games))
    freedom = len(games) * (baseline_episodes + run_episodes - 2)
    assert drop <= 1.5 * compute_t_test_drop(error, freedom, len(unchanged[0]))


@pytest.mark.parametrize(
    ("num_baselines", "num_metrics", "correlation"),
    [(2, 1, 0), (3, 2, 0.9), (5, 10, 0), (10, 4, 0.5)],
)
def test_seed_noise_limits_false_alarms_and_detects_stated_drop(
    num_baselines, num_metrics, correlation
):
    rng = np.random.default_rng(0)
    names = tuple(f"loss_{number}" for number in range(num_metrics))
    covariance = correlation + (1 - correlation) * np.eye(num_metrics)
    checks = []
    for _ in range(NUM_CHECKS):
        values = rng.multivariate_normal(np.zeros(num_metrics), covariance, num_baselines + 1)
        document, *baselines = (
            make_training(seed, **dict(zip(names, row.tolist(), strict=True)))
            for seed, row in enumerate(values)
        )
        checks.append(check_with_noise(document, baselines, MetricSet(lower=names)))
    assert np.mean([has_failure(gates) for gates in checks]) <= 0.08
    gates = [gates["loss_0"] for gates in checks]
    assert np.mean([g["value"] + g["detectable_drop"] > g["threshold"] for g in gates]) >= 0.75
    t_drop = compute_t_test_drop(np.sqrt(1 + 1 / num_baselines), num_baselines - 1, num_metrics)
    assert np.mean([gate["detectable_drop"] for gate in gates]) <= 1.5 * t_drop


def test_episode_margin_of_one_game_is_that_of_a_t_test():
    baseline, run = [30, 41, 35, 52, 44, 38], [33, 29, 45, 40, 27, 36]
    gates = check_with_noise(
        make_evaluation({"breakout": run}),
        [make_evaluation({"breakout": baseline})],
        only=("score_*",),
    )
    bound = stats.ttest_ind(baseline, run, alternative="greater").confidence_interval().low
    gate = gates["score_breakout"]
    margin = np.mean(baseline) - np.mean(run) - bound
    assert gate["baseline"] - gate["threshold"] == pytest.approx(margin, rel=0.05)


def test_resampled_metrics_equal_those_of_the_evaluation():
    rng = np.random.default_rng(0)
    games = {
        game.rom_id: rng.uniform(0, 2 * game.human, (3, 4))
        if game.human > 0
        else rng.normal(size=(3, 4))
        for game in parse_games("atari5")
    }
    document = make_evaluation(games)
    sample = read_episode_samples(document, [document]).run
    metrics = sample.compute_metrics([np.array([values]) for _, values in sample.groups])
    expected = {name: metric["value"] for name, metric in document["metrics"].items()}
    assert {name: value[0] for name, value in metrics.items()} == pytest.approx(expected)


def test_constant_scores_pass_and_any_drop_fails(capsys):
    baseline = make_evaluation({"pong": [21] * 3, "freeway": [0] * 3})
    assert (
        check(
            make_evaluation({"pong": [21] * 7, "freeway": [0] * 7}),
            [baseline],
            "--tolerance",
            "noise",
        )
        == 0
    )
    assert " any" in capsys.readouterr().out
    assert (
        check(
            make_evaluation({"pong": [20] * 3, "freeway": [0] * 3}),
            [baseline],
            "--tolerance",
            "noise",
        )
        == 3
    )


def test_lost_record_fails_although_the_mean_of_both_runs_is_the_record():
    record = find_game("breakout").record
    baseline, run = (
        make_evaluation({"breakout": record + shift + np.arange(5)}) for shift in (198, -202)
    )
    assert has_failure(check_with_noise(run, [baseline], only=("records_broken",)))


def test_baselines_of_one_policy_pool_their_episodes_and_retrained_ones_do_not():
    rng = np.random.default_rng(0)
    scores = [{"breakout": rng.normal(100, 10, 5)} for _ in range(4)]
    run = make_evaluation(scores.pop(), seed=9)
    for policies, source in (
        ("aaa", "episodes"),
        ("abc", "3 baselines"),
        ([None] * 3, "3 baselines"),
    ):
        baselines = [
            make_evaluation(*item) for item in zip(scores, range(3), policies, strict=True)
        ]
        assert check(run, baselines, "--tolerance", "noise", "--out", "check", "--overwrite") == 0
        assert json.loads(Path("check/result.json").read_text())["protocol"]["noise"] == source


@pytest.mark.parametrize(
    ("document", "baselines", "cause"),
    [
        (make_training(0, test_loss=1), [make_training(1, test_loss=1)], "repeat --baseline"),
        (make_training(0, test_loss=1), [make_training(1, test_loss=v) for v in (1, 2)], "seed 1"),
        (
            make_training(0, accuracy=0.1),
            [make_training(s, accuracy=0.4 * s) for s in (1, 2)],
            "no run could",
        ),
        (make_evaluation({"pong": [1]}), [make_evaluation({"pong": [2]})], "--episodes"),
    ],
    ids=["one baseline", "one seed", "too noisy", "one episode"],
)
def test_unknown_noise_is_an_error(document, baselines, cause, capsys):
    assert check(document, baselines, "--tolerance", "noise") == 2
    assert cause in " ".join(capsys.readouterr().err.split())


def test_evaluation_without_episodes_is_an_error(capsys):
    baseline = make_evaluation({"pong": [1, 2]})
    del baseline["tables"]["agents"][0]["games"][0]["episode_scores"]
    assert check(make_evaluation({"pong": [0, 2]}), [baseline], "--tolerance", "noise") == 2
    assert "does not list its episodes" in " ".join(capsys.readouterr().err.split())
    assert check(make_evaluation({"pong": [0, 2]}), [baseline]) == 3


@pytest.mark.parametrize(("accuracy", "code"), [(0.89, 0), (0.85, 3)])
def test_tied_accuracies_allow_for_the_step_of_one_example(accuracy, code):
    baselines = [make_training(seed, accuracy=0.9) for seed in range(3)]
    assert check(make_training(9, accuracy=accuracy), baselines, "--tolerance", "noise") == code


@pytest.mark.parametrize(
    ("mae", "flags", "code"),
    [(1.1, "", 0), (9, "", 2), (9, "--direction mae:lower", 3), (None, "--direction mae:lower", 3)],
)
def test_noise_of_task_metric_decides_whether_it_needs_a_direction(mae, flags, code):
    baselines = [make_training(seed, test_loss=1, mae=1 + seed / 10) for seed in range(4)]
    document = make_training(9, test_loss=1, mae=mae)
    assert check(document, baselines, "--tolerance", "noise", *flags.split()) == code


def test_incomplete_run_fails_with_noise():
    document = make_training(9, test_loss=1) | {"status": "failed"}
    assert check(document, [make_training(0, test_loss=1)], "--tolerance", "noise") == 3


@pytest.mark.parametrize(("loss", "is_within_noise"), [(1.2, True), (2.0, False)])
def test_failed_tolerance_points_to_noise_only_within_it(loss, is_within_noise, capsys):
    baselines = [make_training(seed, test_loss=0.9 + seed / 10) for seed in range(3)]
    assert check(make_training(9, test_loss=loss), baselines, "--tolerance", "10%") == 3
    captured = capsys.readouterr()
    assert "<= 1.100" in captured.out  # 10% above their mean
    assert ("--tolerance noise" in " ".join(captured.err.split())) == is_within_noise


def test_detectable_drop_is_in_the_result_and_in_junit():
    baselines = [make_training(seed, test_loss=0.9 + seed / 10) for seed in range(3)]
    assert (
        check(
            make_training(9, test_loss=1), baselines, "--tolerance", "noise", "--junit", "out.xml"
        )
        == 0
    )
    paths = sorted(Path().glob("base*.json"))
    (gate,) = mlscale.run("runs.check", run="run.json", baseline=paths, tolerance="noise").gates
    assert f"detectable drop {gate['detectable_drop']:.4f}" in ET.parse("out.xml").findtext(
        ".//system-out"
    )


@pytest.mark.slow
def test_noise_of_rl_eval_comes_from_its_episodes():
    mlscale.run("rl.train", preset="tiny", env="CartPole-v1", out="agent")
    baseline, run = (
        mlscale.run("rl.eval", run="agent", episodes=20, epsilon=0.5, seed=seed, out=f"s{seed}")
        for seed in (0, 1)
    )
    result = mlscale.run(
        "runs.check", run="s1", baseline="s0", tolerance="noise", only="mean_return"
    )
    returns = [item.tables["episodes"]["return"] for item in (baseline, run)]
    margin = stats.t.isf(0.05, 38) * np.sqrt(np.var(returns, axis=1, ddof=1).sum() / 20)
    assert result.gates[0]["baseline"] - result.gates[0]["threshold"] == pytest.approx(
        margin, rel=0.05
    )
    assert run_command(["runs", "check", "s1", "--baseline", "s0", "--tolerance", "noise"]) == 0


def test_stored_check_with_a_single_baseline_can_be_repeated():
    assert (
        check(make_training(0, test_loss=1), [make_training(1, test_loss=1)], "--out", "out") == 0
    )
    config = json.loads(Path("out/config.json").read_text())
    Path("out/config.json").write_text(json.dumps(config | {"baseline": "base0.json"}))
    assert run_command(["runs", "resume", "out"]) == 0
