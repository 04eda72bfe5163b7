"""Tests for replay buffers that exceed the machine's memory: errors and advance warnings."""

import dataclasses
import re
from typing import Any

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer
from mlscale.rl.dqn.atari.presets import make_tiny_preset
from mlscale.rl.dqn.atari.train import run as train_atari
from mlscale.rl.dqn.config import LearnConfig, TrainConfig
from mlscale.rl.dqn.replay import buffer as buffer_module
from mlscale.rl.dqn.replay.buffer import ReplayBuffer, warn_if_buffer_exceeds_ram
from mlscale.rl.dqn.replay.sampling import PrioritizedSampler
from mlscale.rl.dqn.train import run as train

UNALLOCATABLE_CAPACITY = 10**18  # exceeds any address space, even with overcommit
OVERFLOWING_CAPACITY = 10**20  # exceeds NumPy's maximum array size


@pytest.mark.parametrize("number", [UNALLOCATABLE_CAPACITY, OVERFLOWING_CAPACITY])
@pytest.mark.parametrize(
    ("make", "bytes_each"),
    [
        (lambda number: ReplayBuffer(number, 2, 3), 38),  # 2 x 12 (states) + 14 (step)
        (lambda number: FrameReplayBuffer(number, 2), 7_071),  # 84 x 84 + 1 (age) + 14 (step)
    ],
)
def test_oversized_replay_buffer_raises_user_error_with_size(
    number: int, make: Any, bytes_each: int
) -> None:
    with pytest.raises(UserError) as caught:
        make(number)
    assert f"{number:,} transitions: {number * bytes_each / 1e9:,.1f} GB" in caught.value.message
    assert "learn.replay_steps" in caught.value.hint
    assert f"{bytes_each:,} bytes" in caught.value.hint


def test_replay_buffer_nbytes_matches_bytes_per_transition() -> None:
    replay, frames = ReplayBuffer(100, 2, 3), FrameReplayBuffer(100, 2)
    assert replay.nbytes == 100 * 38
    assert frames.nbytes == (100 + 4 * 2) * 7_071 + 84 * 84  # 4 spare rows and a blank frame


def test_prioritized_sampler_allocation_failure_raises_user_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    buffer = ReplayBuffer(128, 1, 1)

    def fail_allocation(num_leaves: int) -> None:
        raise MemoryError

    monkeypatch.setattr("mlscale.rl.dqn.replay.sampling.SumTree", fail_allocation)
    with pytest.raises(UserError, match=r"priorities of 128 transitions: 0\.0"):
        PrioritizedSampler(buffer, 0.5, 0.4, 100)


def test_rl_train_and_atari_train_reject_oversized_replay_buffer() -> None:
    flat = TrainConfig(learn=LearnConfig(replay_steps=UNALLOCATABLE_CAPACITY))
    base = make_tiny_preset()
    frames = dataclasses.replace(
        base,
        learn=dataclasses.replace(base.learn, replay_steps=UNALLOCATABLE_CAPACITY),
        game="breakout",
    )
    pattern = re.escape(f"replay buffer of {UNALLOCATABLE_CAPACITY:,} transitions: ")
    with pytest.raises(UserError, match=pattern):
        train(flat, Run("rl.train", flat))
    with pytest.raises(UserError, match=pattern):
        train_atari(frames, Run("atari.train", frames))


@pytest.mark.parametrize(
    ("steps", "ram_bytes", "warns"),
    [
        (1_000, 38 * 100, False),  # capacity is 100 transitions
        (1_000, 38 * 100 - 1, True),
        (50, 38 * 50, False),  # only half the buffer gets filled
        (50, 38 * 50 - 1, True),
        (1_000, None, False),
    ],
)
def test_warn_if_buffer_exceeds_ram_notes_only_when_exceeded(
    monkeypatch: pytest.MonkeyPatch, steps: int, ram_bytes: int | None, warns: bool
) -> None:
    monkeypatch.setattr(buffer_module, "get_memory_bytes", lambda: ram_bytes)
    run = Run("rl.train", TrainConfig())
    warn_if_buffer_exceeds_ram(ReplayBuffer(100, 2, 3), steps, run)
    assert bool(run.notes) == warns
    assert not warns or "grow to 0.0 GB" in run.notes[0]


def test_machine_memory_size_is_plausible() -> None:
    number = buffer_module.get_memory_bytes()
    assert number is None or number > np.zeros(1_000).nbytes


def test_train_rejects_replay_buffer_that_outgrows_ram(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.rl.dqn.training.components.get_memory_bytes", lambda: 30 * 10)
    config = TrainConfig(steps=10, agent="dqn", learn=LearnConfig(hidden=(2,)))
    train(config, Run("rl.train", config))  # a MountainCar transition takes 30 bytes
    config = dataclasses.replace(config, steps=11)
    with pytest.raises(UserError, match="replay buffer of 11 transitions") as caught:
        train(config, Run("rl.train", config))
    assert "learn.replay_steps" in str(caught.value.hint)
