"""Tests for `rl explore` on environments other than MountainCar."""

from pathlib import Path

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.rl.dqn import explore
from mlscale.rl.dqn.config import ExplorationConfig
from mlscale.rl.dqn.explore import StateCoverage
from mlscale.rl.dqn.terminal import summarize_explore

ENV_SOURCE = """
import gymnasium

class Task(gymnasium.Env):
    action_space = gymnasium.spaces.Discrete(2)
    observation_space = gymnasium.spaces.Discrete(5)

    def __init__(self, info):
        self.info = info

    def reset(self, *, seed=None, options=None):
        self.t = 0
        return 0, {}

    def step(self, action):
        self.t += 1
        return self.t, 0.04, self.t == 3, False, self.info

def make(**info):
    return Task(info)
"""


@pytest.mark.parametrize(
    ("settings", "goals"),
    [({}, None), ({"env_kwargs": {"is_success": True}}, 4), ({"success_return": 0.5}, 0)],
)
def test_explore_runs_applicable_policies_and_distinguishes_unknown_from_zero(
    tmp_path: Path, settings: dict, goals: int | None
) -> None:
    (tmp_path / "task.py").write_text(ENV_SOURCE)
    config = ExplorationConfig(env=f"{tmp_path}/task.py:make", episodes=4, seeds=1, **settings)
    run = Run("rl.explore", config)
    result = explore.run(config, run)
    rows = [(row["policy"], row["goals"], row["cells"]) for row in result.tables["policies"]]
    assert rows == [("random", [goals], [3]), ("mbe", [goals], [3])]
    assert bool(result.metrics) == (goals is not None)
    assert any("--success-return" in note for note in run.notes) == (goals is None)
    table, *_ = summarize_explore({"protocol": result.protocol, "tables": result.tables})
    assert table.columns[-1].header == "observations visited"
    assert table.rows[0][1] == ("unknown" if goals is None else str(goals))


def test_explore_rejects_requested_oracle_before_running_any_policy() -> None:
    config = ExplorationConfig(env="CartPole-v1", policies=("random", "oracle"))
    run = Run("rl.explore", config)
    with pytest.raises(UserError, match="no exact dynamics model for CartPole-v1"):
        explore.run(config, run)
    assert not run.records


def test_explore_caps_episodes_and_notes_it() -> None:
    config = ExplorationConfig(env="CliffWalking-v1", episodes=2, seeds=1, max_episode_steps=5)
    run = Run("rl.explore", config)
    explore.run(config, run)
    assert any(note.startswith("4 episodes were truncated") for note in run.notes)


def test_state_coverage_skips_dimension_with_equal_bounds() -> None:
    cells = StateCoverage(np.array([0.5, 0.0, 0.0]), np.array([0.5, 40.0, 40.0]))
    for s in ([0.5, 1, 1], [0.5, 1, 2], [0.5, 1.2, 2.2]):
        cells.add(np.array(s, np.float32))
    assert (cells.count, cells.is_discrete) == (2, False)
