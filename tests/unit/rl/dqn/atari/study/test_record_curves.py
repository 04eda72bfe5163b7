"""Tests for the learning curve of `atari study` relative to the world records."""

import numpy as np
import pytest
from scipy.stats import trim_mean

from mlscale.rl.atari.games import find_game, get_benchmark_games
from mlscale.rl.dqn.atari.study.record_curves import compute_record_curves


def test_record_curves_are_iqm_over_games_with_record_and_all_agents():
    without_record = next(game.rom_id for game in get_benchmark_games() if game.record is None)
    cells = [(agent, game) for agent in "ab" for game in ("pong", "breakout", without_record)]
    cells.append(("a", "qbert"))
    rng = np.random.default_rng(0)
    records = [
        {"agent": agent, "game": game, "seed": seed, "step": step, "return": rng.uniform(0, 20)}
        for agent, game in cells
        for seed in range(4)
        for step in (8, 16, 24)
    ]
    rows = [{"agent": agent, "game": game, "seeds": [0, 1, 2]} for agent, game in cells]
    curves, games = compute_record_curves(records, rows, [32, 64])
    assert games == ["pong", "breakout"]
    for curve, agent in zip(curves, "ab", strict=True):
        normalized = {8: [], 16: [], 24: []}
        for record in records:
            game = find_game(record["game"])
            if record["agent"] == agent and record["game"] in games and record["seed"] < 3:
                ratio = (record["return"] - game.random) / (game.record - game.random)
                normalized[record["step"]].append(ratio)
        assert curve["frames"] == [32, 64]
        assert curve["iqm"] == pytest.approx([trim_mean(normalized[s], 0.25) for s in (8, 16)])
        assert curve["low"][-1] < curve["iqm"][-1] < curve["high"][-1]
    assert compute_record_curves(records, [rows[2]], [32, 64]) == ([], [])
