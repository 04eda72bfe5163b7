"""Policies that were trained with other wrappers than those of the protocols."""

import gymnasium
import numpy as np
import pytest

import mlscale
from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.files import load_agent_file
from mlscale.rl.atari.observations import resolve_observation
from mlscale.rl.atari.play.async_env import make_emulator
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

COUNTING_AGENT = """
class Agent:
    def __init__(self, task): pass
    def reset(self, num_envs): pass
    def act(self, frames):
        with open("steps.txt", "a") as file:
            file.write("x")
        return [0] * len(frames)
"""


class NoiseEnv(gymnasium.Env):
    action_space = gymnasium.spaces.Discrete(4)

    def __init__(self, shape=(128,)):
        self.observation_space = gymnasium.spaces.Box(0, 255, shape, np.uint8, seed=0)

    def reset(self, **options):
        return self.observation_space.sample(), {}

    def step(self, action):
        return self.observation_space.sample(), 1.0, False, False, {}


def test_rec709_frames_equal_those_of_gymnasium():
    spec = resolve_observation("agent", "rec709", (4, 84, 84))
    assert resolve_observation("agent", "", str(spec)) == spec
    stacks, _ = make_emulator("pong", EVAL_PROTOCOLS["saber"], spec).reset(seed=np.array([0]))
    wrapper = gymnasium.wrappers.GrayscaleObservation(NoiseEnv((84, 84, 3)))
    expected = [wrapper.observation(frame) for frame in stacks[0]]
    np.testing.assert_array_equal(spec.arrange(stacks[0]), expected)
    with pytest.raises(UserError, match="rec709"):
        resolve_observation("agent", "rgb:rec709")


@pytest.mark.slow
def test_frame_skip_sets_the_number_of_actions(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "counting_agent.py").write_text(COUNTING_AGENT)
    options = {"games": "pong", "episodes": 1, "max_frames": 160, "workers": 1, "report": False}
    result = mlscale.run("atari.eval", agent="counting_agent:Agent", frame_skip=16, **options)
    assert result.protocol["frame_skip"] == 16
    assert (tmp_path / "steps.txt").read_text() == "x" * 10


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["A2C", "DQN"])
def test_normalized_policy_is_rejected_with_a_pointer_to_env(algorithm, tmp_path, monkeypatch):
    library = pytest.importorskip("stable_baselines3")
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    monkeypatch.chdir(tmp_path)
    for name in ("rewards", "observations"):
        env = VecNormalize(DummyVecEnv([NoiseEnv]), norm_obs=name == "observations")
        settings = {"buffer_size": 20} if algorithm == "DQN" else {}
        model = getattr(library, algorithm)("MlpPolicy", env, seed=0, **settings).learn(10)
        model.save(name)
    load_agent_file(tmp_path / "rewards.zip", trust=True, deterministic=True)
    with pytest.raises(UserError, match="VecNormalize") as error:
        load_agent_file(tmp_path / "observations.zip", trust=True, deterministic=True)
    assert "--env" in error.value.hint
