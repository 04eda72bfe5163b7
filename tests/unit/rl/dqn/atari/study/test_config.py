"""Tests for the `atari study` config: presets, run names and per-run settings."""

import dataclasses

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS
from mlscale.rl.dqn.atari.study.config import (
    STUDY_PRESETS,
    AtariStudyConfig,
    choose_default_study_preset,
)


@pytest.mark.parametrize("name", sorted(set(TRAIN_PRESETS) - {"tiny"}))
def test_study_preset_matches_train_preset(name: str) -> None:
    study, training = STUDY_PRESETS[name](), TRAIN_PRESETS[name]()
    assert study.make_train_config(training.agent, training.game, training.seed) == training


def test_study_training_config_has_own_seed_and_game() -> None:
    study = AtariStudyConfig(games="pong,breakout", frames=800, num_envs=3)
    training = study.make_train_config("dqn", "breakout", 4)
    assert (training.agent, training.game, training.seed) == ("dqn", "breakout", 4)
    assert (training.frames, training.num_envs) == (800, 3)


def test_run_name_includes_agent_only_if_there_are_several() -> None:
    one = AtariStudyConfig(games="pong", agents=("dqn",))
    two = dataclasses.replace(one, agents=("dqn", "dqn_mbe"))
    assert one.get_run_name("dqn", "ms_pacman", 2) == "ms_pacman-s2"
    assert two.get_run_name("dqn", "ms_pacman", 2) == "ms_pacman-dqn-s2"


@pytest.mark.parametrize("agents", [(), ("dqn", "dqn")])
def test_study_config_rejects_empty_or_duplicate_agents(agents: tuple[str, ...]) -> None:
    with pytest.raises(UserError, match="--agents"):
        AtariStudyConfig(games="pong", agents=agents)


@pytest.mark.parametrize(
    ("given", "preset"),
    [
        ({}, "parallel"),
        ({"agents": "dqn,dqn_rnd"}, "atari100k"),  # from the command line
        ({"agents": ["dqn", "dqn_rnd"]}, "atari100k"),  # from a config file
        ({"agents": "dqn_rnd", "learner": "parallel"}, "parallel"),
        ({"learner": "replay"}, "atari100k"),
    ],
)
def test_default_study_preset_uses_learner_that_all_agents_support(
    given: dict, preset: str
) -> None:
    assert choose_default_study_preset(given) == preset
