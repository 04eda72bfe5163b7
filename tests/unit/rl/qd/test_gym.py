"""Tests of the Gymnasium task, against episodes played in plain Gymnasium."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.rl.qd import run as runs
from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.tasks.policy import make_policy
from mlscale.rl.qd.tasks.registry import make_task

LINE = spaces.Box(-1.0, 3.0, (2,))
OBSERVATION_SPACES = {
    "line": LINE,
    "unbounded": spaces.Box(-np.inf, np.inf, (2,)),
    "image": spaces.Box(0, 255, (8, 8, 3), np.uint8),
    "text": spaces.Dict({"position": LINE, "mission": spaces.Text(5)}),
}


class Lab(gymnasium.Env[Any, Any]):
    """Three steps with a reward of -1, or of minus the episode number if it `remembers`."""

    def __init__(
        self, observations: str = "line", *, buttons: bool = False, remembers: bool = False
    ) -> None:
        self.observation_space = OBSERVATION_SPACES[observations]
        self.action_space = spaces.MultiBinary(2) if buttons else spaces.Discrete(2)
        self.remembers, self.num_episodes, self.num_steps = remembers, 0, 0

    def reset(self, **_: Any) -> tuple[Any, dict[str, Any]]:  # type: ignore[override]
        self.num_episodes, self.num_steps = self.num_episodes + 1, 0
        return np.zeros(2, np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.num_steps += 1
        reward = -self.num_episodes if self.remembers else -1
        return np.float32([self.num_steps, action]), reward, self.num_steps == 3, False, {}


@pytest.fixture(autouse=True)
def _register_lab() -> Iterator[None]:
    gymnasium.register("Lab-v0", Lab)
    yield
    del gymnasium.registry["Lab-v0"]


@pytest.mark.parametrize("env_id", ["Pendulum-v1", "CartPole-v1"])
def test_make_policy_reproduces_the_stored_elites(env_id: str, tmp_path: Path) -> None:
    config = RunConfig(
        task=env_id,
        descriptor="final:0,mean:2",
        hidden=(5, 4),
        episodes=2,
        max_episode_steps=20,
        seed=3,
        batch_size=16,
        evaluations=32,
        cells="30,30",
        eval_chunk_size=7,
        report=False,
    )
    runs.run(config, Run("qd.run", config, path=tmp_path))
    rows = np.loadtxt(tmp_path / "archive.csv", delimiter=",", skiprows=1)
    env = gymnasium.make(env_id, max_episode_steps=20)
    assert len(rows) > 3
    for row in rows:
        policy, outcomes = make_policy(row[:-5], env, hidden=(5, 4)), []
        for seed in (3, 4):
            observation, _ = env.reset(seed=seed)
            total, visited, is_done = 0.0, [], False
            while not is_done:
                observation, reward, terminated, truncated, _ = env.step(policy(observation))
                total, is_done = total + float(reward), terminated or truncated
                visited.append(float(observation[2]))
            outcomes.append([total, observation[0], np.mean(visited)])
        np.testing.assert_allclose(row[-5:-2], np.mean(outcomes, axis=0), rtol=1e-6)


def test_search_reports_the_return_of_its_best_policy_on_new_episodes(tmp_path: Path) -> None:
    config = RunConfig(
        task="Pendulum-v1", max_episode_steps=10, batch_size=16, evaluations=16, report=False
    )
    metrics = runs.run(config, Run("qd.run", config, path=tmp_path)).metrics
    rows = np.loadtxt(tmp_path / "archive.csv", delimiter=",", skiprows=1)
    env = gymnasium.make("Pendulum-v1")
    policy = make_policy(rows[rows[:, -5].argmax(), :-5], env)
    total = 0.0
    for index in range(32):
        observation, _ = env.reset(seed=derive_seed(0, "held-out episode", index))
        for _ in range(10):
            observation, reward, *_ = env.step(policy(observation))
            total += float(reward)
    assert metrics["held_out_fitness"].value == pytest.approx(total / 32, rel=1e-5)
    assert metrics["held_out_fitness"].value < metrics["max_fitness"].value


def test_qd_score_of_a_policy_is_its_return_on_a_new_episode(tmp_path: Path) -> None:
    options = {"max_episode_steps": 10, "batch_size": 1, "evaluations": 1, "offset": -200.0}
    config = RunConfig(task="Pendulum-v1", report=False, **options)
    metrics = runs.run(config, Run("qd.run", config, path=tmp_path)).metrics
    env = gymnasium.make("Pendulum-v1")
    policy = make_policy(np.loadtxt(tmp_path / "archive.csv", delimiter=",", skiprows=1)[:-5], env)
    observation, _ = env.reset(seed=derive_seed(derive_seed(0, "evaluation", 33, bits=63), 0))
    total = 0.0
    for _ in range(10):
        observation, reward, *_ = env.step(policy(observation))
        total += float(reward)
    assert metrics["qd_score"].value == pytest.approx(total + 200, rel=1e-5)
    assert total != pytest.approx(metrics["max_fitness"].value)


def test_make_policy_scales_observations_and_actions() -> None:
    env = Lab()
    env.action_space = spaces.Box(np.float32([2, -np.inf, 0]), np.float32([6, np.inf, np.inf]))
    weights, biases = [0.5, 4, -4, 0, 0, 0], [0, 1, 0]
    action = make_policy(weights + biases, env, hidden=())(np.float32([3, 1]))  # scaled to 1, 0
    np.testing.assert_allclose(action, [4 + 2 * np.tanh(0.5), 5, 0], rtol=1e-6)
    assert env.action_space.contains(action)
    env.action_space = spaces.Discrete(3, start=-1)
    assert make_policy(weights + biases, env, hidden=(0,))(np.float32([3, 1])) == 0
    with pytest.raises(UserError, match=r"shape \(9,\), expected \(99,\)"):
        make_policy(weights + biases, env)


def test_gym_task_derives_descriptors_and_offset() -> None:
    task = make_task(RunConfig(task="CartPole-v1", max_episode_steps=5))
    assert [axis.name for axis in task.descriptors] == ["mean observation 0", "mean observation 2"]
    assert (task.descriptors[0].high, task.offset) == (pytest.approx(4.8), 0)
    task = make_task(RunConfig(task="Lab-v0", bounds=(0.0, 1.0)))
    assert (task.descriptors[1][1:], task.offset) == ((0, 1), -6)


def test_gym_task_recreates_an_environment_that_keeps_state() -> None:
    task = make_task(RunConfig(task="Lab-v0", env_kwargs={"remembers": True}, episodes=2))
    fitness_B, descriptors_BK = task.evaluate(task.sample(40, torch.Generator()))
    assert fitness_B.tolist() == [-3] * 40
    assert descriptors_BK[:, 0].tolist() == [2] * 40


def test_gym_task_imports_the_file_that_registers_it(tmp_path: Path) -> None:
    (tmp_path / "rooms.py").write_text(
        "import gymnasium\n"
        "class Room(gymnasium.Env):\n"
        "    observation_space = action_space = gymnasium.spaces.Box(0, 1, (2,))\n"
        "    def reset(self, **_): raise OSError('no door')\n"
        "gymnasium.register('Room-v0', Room)\n"
    )
    name = f"{tmp_path}/rooms.py:Room-v0"
    with pytest.raises(UserError, match="names custom code"):
        make_task(RunConfig(task=name))
    with pytest.raises(UserError, match="raised OSError: no door") as caught:
        make_task(RunConfig(task=name, trust=True))
    del gymnasium.registry["Room-v0"]
    assert caught.value.hint == f"raised at {tmp_path / 'rooms.py'}:4"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"env_kwargs": {"buttons": True}}, "unsupported action space MultiBinary"),
        ({"env_kwargs": {"observations": "image"}}, "unsupported observation space: images"),
        ({"env_kwargs": {"observations": "text"}}, "unsupported observation space: Text"),
        ({"env_kwargs": {"observations": "unbounded"}}, "observation 0 of Lab-v0 has no finite"),
        ({"env_kwargs": {"color": 1}}, "creating the environment Lab-v0 failed"),
        ({"descriptor": "final:0,mean:2"}, "mean:2 is out of range"),
        ({"descriptor": "final:0"}, "2 cell counts for 1 descriptors"),
        ({"descriptor": "last:0"}, "--descriptor cannot be"),
        ({"descriptor": "gait"}, "requires the quadruped"),
        ({"genes": 3}, "does not support --genes"),
        ({"task": "Lab-v1"}, "unknown task"),
        ({"task": "arm", "descriptor": "mean:0"}, "requires a Gymnasium task"),
    ],
)
def test_gym_task_rejects_unsupported_settings(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        make_task(RunConfig(**{"task": "Lab-v0", **changes}))
