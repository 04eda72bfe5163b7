"""Tests for the DrQ(eps) preset: lost lives, resumption and the Atari 100k note."""

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.runs.checkpoints import load_checkpoint
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.emulators import AtariVectorEnv, FrameCollector
from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer
from mlscale.rl.dqn.atari.presets import (
    TRAIN_PRESETS,
    make_atari100k_preset,
    make_drq_preset,
    note_atari100k_deviation,
)
from mlscale.rl.dqn.atari.train import run as train

PROTOCOL = EVAL_PROTOCOLS["atari100k"]


def test_frame_buffer_life_loss_ends_return_but_not_frame_stack() -> None:
    replay, no = FrameReplayBuffer(8, 1, gamma=0.5, n_step=3), np.zeros(1, bool)
    stack = np.zeros((1, 4, 84, 84), np.uint8)
    for row in range(8):
        stack[:, 3] = 10 + row
        following = np.roll(stack, -1, axis=1)
        following[:, 3] = 11 + row
        lost = np.array([row == 2])
        replay.add(stack, np.zeros(1, np.int64), np.ones(1, np.float32), following, no, no, lost)
        stack = following
    batch = replay.take(np.arange(5))
    assert batch.r_t_B.tolist() == [1.75, 1.5, 1.0, 1.75, 1.75]
    assert batch.discount_t_B.tolist() == [0, 0, 0, 0.125, 0.125]
    assert batch.s_tm1_BD[3:, :, 0, 0].tolist() == [[10, 11, 12, 13], [11, 12, 13, 14]]
    assert batch.s_t_BD[3, :, 0, 0].tolist() == [13, 14, 15, 16]


@pytest.mark.parametrize("lives_end", [False, True])
def test_frame_collector_continues_episode_after_life_loss(lives_end: bool) -> None:
    emulators = AtariVectorEnv("breakout", PROTOCOL, 1, 0)
    replay = FrameReplayBuffer(2_000, 1)
    experience = FrameCollector(emulators, replay, lambda _d, _t: None, lives_end=lives_end)
    rng, num_steps, num_lost, ended = np.random.default_rng(0), 0, 0, []
    while not ended:
        step = experience.step(rng.integers(0, len(emulators.action_ids), 1))
        ended, num_steps = list(step.ended), num_steps + 1
        num_lost += int(emulators.lost_L[0])
        assert bool(step.terminated_L[0]) == bool(ended)
    experience.close()
    assert ended[0].length == num_steps  # summed over all lives
    assert num_lost == 5
    assert replay.steps.terminated_TL.sum() == (5 if lives_end else 1)


def make_small_drq_config(**changes: Any) -> AtariTrainConfig:
    base = make_drq_preset()
    learn = dataclasses.replace(base.learn, start_steps=60, batch_size=4, replay_steps=150)
    explore = dataclasses.replace(base.explore, only_steps=50, linear_steps=50)
    settings = {"game": "breakout", "network": "small", "learn": learn, "explore": explore}
    return dataclasses.replace(base, **(settings | changes))


@pytest.mark.slow
def test_drq_resumed_run_equals_uninterrupted_run(tmp_path: Path) -> None:
    ends = []
    for name, stops in (("unbroken", [800]), ("halves", [400, 800])):
        for frames in stops:
            config = make_small_drq_config(frames=frames)
            run = open_run("atari.train", config, out=tmp_path / name)
            train(config, run)
            run._close_log()
        ends.append((load_checkpoint(tmp_path / name / "checkpoints", 200), run.records))
    ((tensors, state), records), ((tensors_again, state_again), records_again) = ends
    assert records == records_again
    assert state == state_again
    assert tensors.keys() == tensors_again.keys()
    for name, tensor in tensors.items():
        assert np.array_equal(tensor.numpy(), tensors_again[name].numpy()), name


def test_atari100k_deviation_note_appears_only_for_that_preset() -> None:
    def notes(config: AtariTrainConfig) -> list[str]:
        run = Run("atari.train", config)
        note_atari100k_deviation(config, run)
        return run.notes

    preset = dataclasses.replace(make_atari100k_preset(), game="breakout", agent="dqn", seed=3)
    assert len(notes(preset)) == 1
    assert "--preset drq" in notes(preset)[0]
    assert not any(notes(make()) for name, make in TRAIN_PRESETS.items() if name != "atari100k")
    assert not notes(dataclasses.replace(preset, frames=4_000_000))
    assert not notes(dataclasses.replace(preset, protocol="atari100k"))
