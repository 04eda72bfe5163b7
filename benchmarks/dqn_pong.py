"""Contenders of the Pong task of `dqn.py`, each in a process of its own.

So none gains or loses by another's threads or by how another has set the C library's allocator.
CleanRL's contender is its script as it is, stopped while others train.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib.metadata import version
from multiprocessing import get_context
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

THREADS = 2
NUM_ENVS = 8
STEPS_PER_UPDATE = 4
BATCH, DISCOUNT, LR, MAX_GRAD_NORM, EPSILON = 32, 0.99, 2.5e-4, 10.0, 0.05
TARGET_EVERY_STEPS = 2_000
REPLAY_STEPS = 10_000
START_STEPS = REPLAY_STEPS + NUM_ENVS  # without an update, so that the replay is full by then
CLEANRL_STEPS = 1_024  # between two reports of its script


class Training(NamedTuple):
    """One contender's training, in its process.

    Attributes:
        train: Trains for so many environment steps more.
        num_updates: Returns how many updates were ever done.
    """

    train: Callable[[int], Any]
    num_updates: Callable[[], int]


class Contender:
    """A training in a process of its own that has filled its replay.

    Args:
        make: Makes it, there.
        arguments: For `make`.
        options: For `make`.
    """

    def __init__(self, make: Callable[..., Training], *arguments: str, **options: Any) -> None:
        begin = partial(_begin, partial(make, *arguments, **options))
        self._process = ProcessPoolExecutor(1, get_context("spawn"), begin)
        self._process.submit(_train, START_STEPS).result()

    def __call__(self, steps: int) -> None:
        """Train for so many environment steps more.

        Raises:
            RuntimeError: There were more or fewer updates than one in four steps.
        """
        updates = self._process.submit(_train, steps).result()
        if updates * STEPS_PER_UPDATE != steps:
            raise RuntimeError(f"{updates} updates in {steps} steps")


class Parallel:
    """A training of mlscale's parallel learner in a process of its own.

    Args:
        options: For `mlscale_parallel`.
    """

    def __init__(self, **options: Any) -> None:
        begin = partial(_begin, partial(mlscale_parallel, **options))
        self._process = ProcessPoolExecutor(1, get_context("spawn"), begin)

    def __call__(self, steps: int) -> None:
        """Train for so many environment steps more."""
        self._process.submit(_train, steps).result()


class CleanRL:
    """CleanRL's script for parallel Q-learning, on Pong with its own settings.

    Args:
        script: `cleanrl/pqn_atari_envpool.py` of https://github.com/vwxyzjn/cleanrl.
    """

    def __init__(self, script: Path) -> None:
        command = [sys.executable, "-u", str(script), "--env-id", "Pong-v5", "--no-cuda"]
        variables = {**os.environ, "OMP_NUM_THREADS": str(THREADS)}
        self._process = subprocess.Popen(
            command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        self._wait_for(1)

    def _wait_for(self, reports: int) -> None:
        """Let it train until it has reported its speed some times more, then stop it."""
        self._process.send_signal(signal.SIGCONT)
        for line in self._process.stdout or ():
            reports -= line.startswith("SPS:")
            if not reports:
                break
        if reports:
            raise RuntimeError("CleanRL's script ended: run it by itself to see why")
        self._process.send_signal(signal.SIGSTOP)

    def __call__(self, steps: int) -> None:
        """Train for so many environment steps more, a multiple of those between two reports."""
        self._wait_for(steps // CLEANRL_STEPS)

    def __del__(self) -> None:
        self._process.kill()


def contenders(cleanrl: Path | None, *, variants: bool) -> dict[str, Callable[[int], None]]:
    """Return who trains on Pong: CleanRL's script where it is given, variants where asked for."""
    others: dict[str, Callable[[int], None]] = {}
    if cleanrl is not None:
        others["CleanRL, PQN"] = CleanRL(cleanrl)
    if variants:
        others |= {
            "mlscale dqn, float32": Contender(mlscale_pong, "dqn", number_format="float32"),
            "mlscale dqn_mbe": Contender(mlscale_pong, "dqn_mbe"),
            "mlscale dqn_rnd": Contender(mlscale_pong, "dqn_rnd"),
            "SB3, SubprocVecEnv": Contender(sb3_pong, subprocesses=True),
        }
    return {
        "mlscale dqn, parallel": Parallel(agent="dqn"),
        "mlscale dqn_mbe, parallel": Parallel(agent="dqn_mbe"),
        "mlscale dqn, parallel, nature": Parallel(agent="dqn", network="nature"),
        "mlscale dqn": Contender(mlscale_pong, "dqn"),
        **others,
        f"Stable-Baselines3 {version('stable-baselines3')}": Contender(sb3_pong),
    }


def _begin(make: Callable[[], Training]) -> None:
    global training  # the one thing that this process is for
    import torch
    from threadpoolctl import threadpool_limits

    torch.set_num_threads(THREADS)
    threadpool_limits(THREADS)
    training = make()


def _train(steps: int) -> int:
    """Train for so many environment steps more and return how many updates there were."""
    before = training.num_updates()
    training.train(steps)
    return training.num_updates() - before


def mlscale_pong(agent: str, *, number_format: str = "auto") -> Training:
    """Return mlscale's training of an agent."""
    from mlscale.core.allocator import keep_freed_memory
    from mlscale.rl.dqn.atari.config import AtariTrainConfig, LatentMbeConfig
    from mlscale.rl.dqn.atari.parts import atari_parts
    from mlscale.rl.dqn.config import ExploreConfig, LearnerConfig
    from mlscale.rl.dqn.training.trainer import Trainer

    keep_freed_memory()  # as `mlscale atari train` does
    learn = LearnerConfig(
        lr=LR,
        batch=BATCH,
        discount=DISCOUNT,
        max_grad_norm=MAX_GRAD_NORM,
        target="plain",
        n_step=1,
        replay_steps=REPLAY_STEPS,
        start_steps=START_STEPS + 1,
        train_every_steps=STEPS_PER_UPDATE,
        target_every_steps=TARGET_EVERY_STEPS,
    )
    explore = ExploreConfig(
        only_steps=REPLAY_STEPS, schedule="linear", linear_steps=1, epsilon_final=EPSILON
    )
    config = AtariTrainConfig(
        agent=agent,
        game="pong",
        protocol="nature",
        network="nature",
        number_format=number_format,
        lanes=NUM_ENVS,
        learn=learn,
        explore=explore,
        mbe=LatentMbeConfig(fit_from_steps=START_STEPS),  # or it takes minutes to fill the replay
    )
    parts = atari_parts(config, "cpu", lambda _done, _total: None)
    trainer = Trainer(config, agent, parts)

    def train(steps: int) -> None:
        for _ in range(steps // NUM_ENVS):
            trainer.advance()

    return Training(train, lambda: int(parts.learner.saved()["adam/0/step"]))


def mlscale_parallel(**settings: str) -> Training:
    """Return mlscale's training from many emulators at once, past its first exploration."""
    import dataclasses

    from mlscale.core.allocator import keep_freed_memory
    from mlscale.rl.dqn.atari.parts import parallel_parts
    from mlscale.rl.dqn.atari.presets import parallel
    from mlscale.rl.dqn.training.parallel import ParallelTrainer

    keep_freed_memory()
    defaults = parallel()
    explore = dataclasses.replace(defaults.explore, linear_steps=1)
    config = dataclasses.replace(defaults, explore=explore, protocol="nature", **settings)
    parts = parallel_parts(config, "cpu")
    trainer = ParallelTrainer(config, parts)

    def train(steps: int) -> None:
        for _ in range(steps // config.steps_at_once):
            trainer.advance()

    return Training(train, lambda: trainer.step)


def sb3_pong(*, subprocesses: bool = False) -> Training:
    """Return the training of Stable-Baselines3's DQN."""
    from stable_baselines3 import DQN
    from stable_baselines3.common.env_util import make_atari_env
    from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecFrameStack

    envs = make_atari_env(  # its wrapper skips frames, clips rewards and begins with no-ops
        "ale_py:ALE/Pong-v5",
        NUM_ENVS,
        seed=0,
        vec_env_cls=SubprocVecEnv if subprocesses else DummyVecEnv,
        env_kwargs={"frameskip": 1, "repeat_action_probability": 0.0},
        wrapper_kwargs={"terminal_on_life_loss": False},
    )
    model = DQN(
        "CnnPolicy",
        VecFrameStack(envs, 4),
        learning_rate=LR,
        batch_size=BATCH,
        gamma=DISCOUNT,
        max_grad_norm=MAX_GRAD_NORM,
        buffer_size=REPLAY_STEPS,
        learning_starts=START_STEPS,
        train_freq=1,
        gradient_steps=NUM_ENVS // STEPS_PER_UPDATE,
        target_update_interval=TARGET_EVERY_STEPS,
        exploration_initial_eps=EPSILON,
        exploration_final_eps=EPSILON,
        device="cpu",
        seed=0,
    )
    return Training(
        lambda steps: model.learn(steps, reset_num_timesteps=False), lambda: model._n_updates
    )
