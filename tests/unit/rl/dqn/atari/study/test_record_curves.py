"""Tests for the learning curve of `atari study` relative to the world records."""

import numpy as np
import pytest
from scipy.stats import trim_mean

import mlscale
from mlscale.core.runs.run import Run
from mlscale.rl.atari.games import find_game, get_benchmark_games
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.record_curves import compute_record_curves
from mlscale.rl.dqn.atari.study.results import collect_agents, compare_agents


def test_study_has_the_curves_and_intervals_of_score_on_games_of_all_agents(tmp_path):
    without_record = next(game.rom_id for game in get_benchmark_games() if game.record is None)
    games = ["pong", "breakout", without_record, "qbert"]
    cells = [(agent, game) for agent in ("dqn", "dqn_mbe") for game in games][:-1]
    config = AtariStudyConfig(games=",".join(games), agents=("dqn", "dqn_mbe"), seeds=3, frames=8)
    run = Run("atari.study", config)
    rng = np.random.default_rng(0)
    lines = ["agent,game,seed,frames,score"]
    normalized = {"dqn": [], "dqn_mbe": []}
    for agent, game in cells:
        for seed in range(3):
            names = {"agent": agent, "game": game, "seed": seed}
            first, last = rng.uniform(0, 20, 2).tolist()
            run.records += [
                {**names, "step": 1, "return": first},
                {**names, "step": 2, "return": last},
                {**names, "outcome": "trained", "frames": 8, "final_return": last},
            ]
            if game in games[:2]:
                lines += [f"{agent},{game},{seed},4,{first}", f"{agent},{game},{seed},8,{last}"]
                low, high = find_game(game).random, find_game(game).record
                normalized[agent].append((last - low) / (high - low))
    agents = collect_agents(config, games, run)
    curves, shared = compute_record_curves(agents)
    assert shared == ["breakout", "pong"]
    for curve in curves:
        assert curve["iqm"][-1] == pytest.approx(trim_mean(normalized[curve["agent"]], 0.25))

    (tmp_path / "returns.csv").write_text("\n".join(lines))
    scored = mlscale.run(
        "atari.score", file=tmp_path / "returns.csv", out=tmp_path / "run", report=False
    )
    assert curves == scored.tables["learning_curves"]["aggregates"]
    metric = compare_agents(config, agents, games, run, status="complete").metrics["pong/dqn"]
    assert metric.ci95 == pytest.approx(scored.metrics["dqn/score_pong"].ci95)
    assert compute_record_curves([agents[0].select_games([without_record])]) == ([], [])
