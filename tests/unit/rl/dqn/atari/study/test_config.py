"""Settings of a study on games: presets, names of training runs, their own settings."""

import dataclasses

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS
from mlscale.rl.dqn.atari.study.config import STUDY_PRESETS, AtariStudyConfig, usual_study_preset


@pytest.mark.parametrize("name", sorted(set(TRAIN_PRESETS) - {"tiny"}))
def test_a_preset_trains_as_the_preset_of_one_training_run_does(name: str) -> None:
    study, training = STUDY_PRESETS[name](), TRAIN_PRESETS[name]()
    assert study.training(training.agent, training.game, training.seed) == training


def test_a_training_run_has_its_own_seed_and_game() -> None:
    study = AtariStudyConfig(games="pong,breakout", frames=800, lanes=3)
    training = study.training("dqn", "breakout", 4)
    assert (training.agent, training.game, training.seed) == ("dqn", "breakout", 4)
    assert (training.frames, training.lanes) == (800, 3)


def test_names_have_the_agent_where_there_are_several() -> None:
    one = AtariStudyConfig(games="pong", agents=("dqn",))
    two = dataclasses.replace(one, agents=("dqn", "dqn_mbe"))
    assert one.name_of("dqn", "ms_pacman", 2) == "ms_pacman-s2"
    assert two.name_of("dqn", "ms_pacman", 2) == "ms_pacman-dqn-s2"


@pytest.mark.parametrize("agents", [(), ("dqn", "dqn")])
def test_agents_are_named_once(agents: tuple[str, ...]) -> None:
    with pytest.raises(UserError, match="--agents must name one agent or more, each once"):
        AtariStudyConfig(games="pong", agents=agents)


@pytest.mark.parametrize(
    ("given", "preset"),
    [
        ({}, "parallel"),
        ({"agents": "dqn,dqn_rnd"}, "atari100k"),  # as typed
        ({"agents": ["dqn", "dqn_rnd"]}, "atari100k"),  # as in a file
        ({"agents": "dqn_rnd", "learner": "parallel"}, "parallel"),
        ({"learner": "replay"}, "atari100k"),
    ],
)
def test_all_agents_learn_in_the_one_way_that_each_can(given: dict, preset: str) -> None:
    assert usual_study_preset(given) == preset
