"""Named settings of `mlscale atari train`. Standard library only: `--help` imports this."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from mlscale.rl.dqn.atari.config import (
    ATARI_EXPLORE,
    ATARI_LEARN,
    AtariTrainConfig,
    LatentMbeConfig,
)
from mlscale.rl.dqn.config import ExploreConfig, LearnerConfig

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mlscale.core.runs import Run

GAME = "pong"  # every preset needs one; `--game` names another


def parallel() -> AtariTrainConfig:
    """Return the defaults: many emulators on one CPU core, as the shipped agents were trained.

    Source: Gallici et al. 2024 (PQN); sizes and rates are ours, for one core.
    """
    return AtariTrainConfig(
        game=GAME,
        frames=4_000_000,
        learner="parallel",
        network="compact",
        lanes=32,
        explore=ExploreConfig(
            only_steps=0,
            schedule="linear",
            epsilon_final=0.01,
            linear_steps=150_000,
            hold_steps=4,
        ),
        mbe=LatentMbeConfig(window=1_600),
        checkpoint_every_frames=400_000,
    )


def atari100k() -> AtariTrainConfig:
    """Return settings of our own for 400k frames on one CPU core, under sticky actions."""
    return AtariTrainConfig(game=GAME)


def note_benchmark(config: AtariTrainConfig, run: Run) -> None:
    """Say so where settings are those of `atari100k`, which its name promises too much of."""
    own = atari100k()
    if (config.learner, config.frames, config.protocol, config.learn) == (
        own.learner,
        own.frames,
        own.protocol,
        own.learn,
    ):
        run.note(
            "these settings are our own, with the budget of the Atari 100k benchmark but with "
            "sticky actions: for its conditions and a recipe made for them, add --preset drq"
        )


def drq() -> AtariTrainConfig:
    """Return DrQ(eps), a data-efficient DQN, under the conditions of the Atari 100k benchmark.

    Double Q-learning is the authors' too, though with a target copy every step it changes nothing.
    Ours are: a hidden layer in each stream of the dueling head, frames from before a lost life
    that stay in the stacks after it, and a memory that holds 100,000 steps.

    Source: Kostrikov, Yarats and Fergus 2021 (DrQ) as set in Dopamine's
    `labs/atari_100k/configs/DrQ_eps.gin` for Agarwal et al. 2021.
    """
    return AtariTrainConfig(
        agent="dqn",
        game=GAME,
        protocol="atari100k",
        network="nature",
        number_format="float32",
        lanes=1,
        learn=LearnerConfig(
            lr=1e-4,
            adam_eps=1.5e-4,
            batch=32,
            n_step=10,
            target="double",
            head="duelling",
            lives_end=True,
            shift_pixels=4,
            brightness_spread=0.05,
            replay_steps=100_000,
            start_steps=1_600,
            target_every_steps=1,
        ),
        explore=ExploreConfig(
            only_steps=1_600, schedule="linear", epsilon_final=0.01, linear_steps=5_000
        ),
    )


def nature() -> AtariTrainConfig:
    """Return the settings of Mnih et al. 2015, with Adam in place of RMSProp.

    Training episodes end with the game, not with a life.

    Source: Mnih et al. 2015, extended data table 1; one emulator, as there.
    """
    return AtariTrainConfig(
        agent="dqn",
        game=GAME,
        frames=200_000_000,
        protocol="nature",
        network="nature",
        number_format="float32",
        lanes=1,
        learn=LearnerConfig(
            lr=2.5e-4 / 4,
            adam_eps=1.5e-4,
            batch=32,
            replay_steps=1_000_000,
            start_steps=50_000,
            train_every_steps=4,
            target_every_steps=40_000,
        ),
        explore=ExploreConfig(
            only_steps=50_000,
            schedule="linear",
            epsilon_final=0.1,
            linear_steps=1_000_000,
        ),
        checkpoint_every_frames=1_000_000,
    )


def tiny() -> AtariTrainConfig:
    """Return a training run that ends in seconds: a quick look that everything works."""
    return AtariTrainConfig(
        game=GAME,
        frames=4_000,
        lanes=2,
        learn=dataclasses.replace(ATARI_LEARN, start_steps=400, train_every_steps=16),
        explore=dataclasses.replace(ATARI_EXPLORE, only_steps=400, linear_steps=400),
        mbe=LatentMbeConfig(window=50, fit_from_steps=100),
        checkpoint_every_frames=2_000,
    )


TRAIN_PRESETS: dict[str, Callable[[], AtariTrainConfig]] = {
    "parallel": parallel,
    "atari100k": atari100k,
    "drq": drq,
    "nature": nature,
    "tiny": tiny,
}


def usual_preset(given: Mapping[str, Any]) -> str:
    """Return the preset that settings begin from where none is asked for.

    Args:
        given: The settings from a file and from flags. Those under `learn` are the replay's, and
            runs stored before there were two learners have them without a `learner`.
    """
    learner = given.get("learner", "replay" if "learn" in given else "parallel")
    if given.get("agent") == "dqn_rnd" and "learner" not in given:
        learner = "replay"
    return "parallel" if learner == "parallel" else "atari100k"
