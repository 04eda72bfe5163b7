"""A resumed study does not mix the windows of two releases."""

import json

from mlscale.core.runs.run import Run
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.study.stored_returns import update_stored_returns


def test_update_stored_returns_averages_the_episodes_again_once(tmp_path):
    config = AtariStudyConfig(games="pong", agents=("dqn",), frames=4_000, seeds=1)
    log = tmp_path / config.get_run_name("dqn", "pong", 0) / "metrics.jsonl"
    log.parent.mkdir()
    log.write_text("".join(json.dumps({"step": 100 * k, "return": k}) + "\n" for k in range(1, 11)))
    run = Run("atari.study", config, tmp_path)
    summary = {"outcome": "trained", "frames": 4_000, "episodes": 10, "final_return": 5.5}
    run.records = [{"agent": "dqn", "game": "pong", "seed": 0} | summary]
    for _ in range(2):
        update_stored_returns(config, [700], run)
    _, point, updated = run.records
    assert (point["return"], updated["final_return"]) == (5.5, 8)
