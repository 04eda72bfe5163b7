"""A working directory with a user's environment file."""

import sys
from collections.abc import Iterator
from pathlib import Path

import gymnasium
import pytest

LAB_SOURCE = '''
import random
import gymnasium as gym, numpy as np, torch
from gymnasium.spaces import Box, Discrete

class Task(gym.Env):
    """`reset` and `step` evaluate the given expressions, in which `s` is the observation."""

    metadata = {"render_modes": ["rgb_array"], "render_fps": 1}

    def __init__(self, step="s, 1.0, t == 3, False, {}", reset="s, {}", size=2, render_mode=None):
        self.action_space, self.observation_space = Discrete(2, start=5), Box(0, 1, (size,))
        self.code = {"step": compile(step, "<step>", "eval"), "reset": reset}
        self.s, self.total, self.render_mode = np.zeros(size, np.float32), 0, render_mode
        self.layout, self.unseeded = np.random.rand(), np.random.default_rng()

    def reset(self, *, seed=None, options=None):
        self.t = self.s[:] = 0
        return eval(self.code["reset"], globals(), vars(self))

    def step(self, action):
        self.t, self.total = self.t + 1, self.total + 1
        self.s[:] = self.t  # one buffer for all observations
        return eval(self.code["step"], globals(), {**vars(self), "a": action, "env": self})

    def render(self):
        return np.zeros((64, 64, 3), np.uint8)

def make(**kwargs):
    return Task(**kwargs)

def car():
    return gym.wrappers.TransformReward(gym.make("MountainCar-v0"), abs)

gym.register("Task-v0", Task, max_episode_steps=20, reward_threshold=3.0)
'''


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    directory = tmp_path / "project"
    directory.mkdir()
    (directory / "lab.py").write_text(LAB_SOURCE)
    monkeypatch.chdir(directory)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield directory
    sys.modules.pop("lab", None)
    gymnasium.registry.pop("Task-v0", None)
