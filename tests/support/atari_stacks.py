"""The wrapper stacks of RL libraries, each with an independent record of whole games."""

from typing import Any

import ale_py
import gymnasium as gym
import pytest

gym.register_envs(ale_py)


def make_base(env_id: str, **options: Any) -> gym.Env:
    """Return an ALE environment whose `return_queue` lists the raw scores of whole games."""
    return gym.wrappers.RecordEpisodeStatistics(gym.make(env_id, **options), stats_key="game")


def make_ram(game: str = "SpaceInvaders", **options: Any) -> gym.Env:
    return make_base(f"ALE/{game}-v5", obs_type="ram", **options)


def make_sb3(game: str = "SpaceInvaders", env_id: str = "", **options: Any) -> gym.Env:
    pytest.importorskip("cv2")
    wrappers = pytest.importorskip("stable_baselines3.common.atari_wrappers")
    return wrappers.AtariWrapper(make_base(env_id or f"{game}NoFrameskip-v4"), **options)


def make_cleanrl(game: str = "SpaceInvaders") -> gym.Env:
    """The wrappers of CleanRL's `ppo_atari.py`."""
    pytest.importorskip("cv2")
    wrappers = pytest.importorskip("stable_baselines3.common.atari_wrappers")
    env = wrappers.NoopResetEnv(make_base(f"{game}NoFrameskip-v4"), noop_max=30)
    env = wrappers.EpisodicLifeEnv(wrappers.MaxAndSkipEnv(env, skip=4))
    env = wrappers.ClipRewardEnv(wrappers.FireResetEnv(env))
    env = gym.wrappers.GrayscaleObservation(gym.wrappers.ResizeObservation(env, (84, 84)))
    return gym.wrappers.FrameStackObservation(env, 4)


def make_gymnasium(game: str = "SpaceInvaders", **options: Any) -> gym.Env:
    pytest.importorskip("cv2")
    env = gym.wrappers.AtariPreprocessing(make_base(f"{game}NoFrameskip-v4"), **options)
    return gym.wrappers.FrameStackObservation(gym.wrappers.ClipReward(env, -1, 1), 4)


def make_tianshou(game: str = "SpaceInvaders") -> gym.Env:
    wrappers = pytest.importorskip("tianshou.env.atari.atari_wrapper")
    return wrappers.wrap_deepmind(make_base(f"{game}NoFrameskip-v4"))


class LifeEpisodes(gym.Wrapper):
    """A user's own wrapper that ends an episode at a lost life, and may continue the game."""

    def __init__(self, env: gym.Env, *, continues: bool) -> None:
        super().__init__(env)
        self.continues = continues
        self.is_over = True
        self.num_lives = 0

    def step(self, action):
        observation, reward, terminated, truncated, info = self.env.step(action)
        self.is_over = terminated or truncated
        is_lost, self.num_lives = 0 < info["lives"] < self.num_lives, info["lives"]
        return observation, min(reward, 1), terminated or is_lost, truncated, info

    def reset(self, **options):
        if self.is_over or not self.continues:
            observation, info = self.env.reset(**options)
        else:
            observation, *_, info = self.env.step(0)
        self.num_lives = info["lives"]
        return observation, info


def make_custom() -> gym.Env:
    return LifeEpisodes(make_ram(), continues=True)
