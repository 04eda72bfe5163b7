"""Lower bound of the memory and threads that training an Atari agent takes."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from mlscale.core.resources.allocations import (
    ADAM_BYTES_PER_PARAM,
    FLOAT32_BYTES,
    Allocation,
    count_mlp_parameters,
    estimate_torch_threads,
)
from mlscale.core.resources.devices import resolve_dtype
from mlscale.rl.dqn.atari.config import AtariAgentConfig
from mlscale.rl.dqn.atari.frame_buffer import FRAME_BYTES, FRAME_SHAPE, FRAME_STACK_SIZE
from mlscale.rl.dqn.atari.mbe import CANDIDATES_PER_SAMPLE
from mlscale.rl.dqn.atari.networks import ENCODER_SPECS
from mlscale.rl.dqn.memory import estimate_replay, estimate_rnd
from mlscale.rl.dqn.replay.buffer import get_transition_bytes
from mlscale.rl.dqn.replay.step_ring import StepRingBuffer

STACK_BYTES = FRAME_STACK_SIZE * FRAME_BYTES
EMULATOR_BYTES = 500_000
NUM_ACTIVATIONS = {
    "compact": 2_000,
    "compact_wide": 3_000,
    "small": 10_000,
    "nature": 21_000,
    "nature_norm": 42_000,
    "impala": 280_000,
}
"""Values per frame stack that each network keeps for the backward pass, at least. The first
layer may be computed only once for identical patches."""
HELD_STEP_BYTES = 16
"""Memory per candidate transition and held step while the dynamics model samples a batch."""


def estimate_training(
    config: AtariAgentConfig, agents: Collection[str], device: str
) -> Iterator[Allocation]:
    """Yield the allocations of a training run of the largest of `agents`."""
    yield estimate_torch_threads(config.threads)
    yield Allocation("the emulators", config.num_envs * EMULATOR_BYTES, ("num_envs",))
    if config.learner == "parallel":
        batch_size = min(config.rollout.batch_size, config.steps_at_once)
        key = "rollout.batch_size"
        yield from _estimate_rollout(config, device)
    else:
        batch_size = config.learn.batch_size if config.learn.batch_size <= config.steps else 0
        key = "learn.batch_size"
        yield from _estimate_replay_learner(config, batch_size)
    dtype = resolve_dtype(config.dtype, device) if device == "cpu" else config.dtype
    value_bytes = FLOAT32_BYTES if dtype == "float32" else 2
    num_bytes = batch_size * NUM_ACTIVATIONS[config.network] * value_bytes
    yield Allocation("the activations", num_bytes, (key,), device)
    explorers: list[list[Allocation]] = [[]]
    if "dqn_mbe" in agents:
        explorers.append(_estimate_mbe(config))
    if "dqn_rnd" in agents and config.learner == "replay":
        explorers.append(estimate_rnd(config.rnd, ENCODER_SPECS["small"].num_features, batch_size))
    yield from max(explorers, key=lambda items: sum(item.num_bytes for item in items))


def _estimate_rollout(config: AtariAgentConfig, device: str) -> Iterator[Allocation]:
    stack_bytes = FRAME_STACK_SIZE * ENCODER_SPECS[config.network].frame_size ** 2
    yield Allocation(
        "a rollout", config.steps_at_once * stack_bytes, ("rollout.steps", "num_envs"), device
    )
    num_features = ENCODER_SPECS[config.network].num_features
    num_bytes = config.steps_at_once * num_features * FLOAT32_BYTES
    # Only dqn_mbe writes to the buffer of transitions.
    num_transitions = config.steps_at_once + (config.explore.hold_steps - 1) * config.num_envs
    reserved_bytes = num_bytes + num_transitions * get_transition_bytes(num_features)
    settings = ("rollout.steps", "explore.hold_steps", "num_envs")
    yield Allocation("a rollout's features", num_bytes, settings, reserved_bytes=reserved_bytes)


def _estimate_replay_learner(config: AtariAgentConfig, batch_size: int) -> Iterator[Allocation]:
    learn = config.learn
    transition_bytes = FRAME_BYTES + 1 + StepRingBuffer.BYTES_PER_STEP
    yield from estimate_replay(learn, config.steps, config.num_envs, transition_bytes)
    padded_bytes = FRAME_STACK_SIZE * (FRAME_SHAPE[0] + 2 * learn.shift_pixels) ** 2
    sample_bytes = 2 * STACK_BYTES + (padded_bytes if learn.shift_pixels else 0)
    yield Allocation(
        "a batch", batch_size * sample_bytes, ("learn.batch_size", "learn.shift_pixels")
    )


def _estimate_mbe(config: AtariAgentConfig) -> list[Allocation]:
    mbe = config.mbe
    num_features = ENCODER_SPECS[config.network].num_features
    # A checkpoint copies the whole window, even if it is not filled.
    window_bytes = mbe.window * FLOAT32_BYTES * num_features
    num_params = count_mlp_parameters(num_features, mbe.hidden, num_features)
    sample_bytes = FLOAT32_BYTES * (2 * num_features + mbe.hidden)
    sample_bytes += CANDIDATES_PER_SAMPLE * config.explore.hold_steps * HELD_STEP_BYTES
    if config.learner == "replay":
        sample_bytes += 2 * STACK_BYTES
    batch_size = mbe.batch_size if mbe.fit_from_steps <= config.steps else 0
    return [
        Allocation("the window of recent states", window_bytes, ("mbe.window",)),
        Allocation("the dynamics model", num_params * ADAM_BYTES_PER_PARAM, ("mbe.hidden",)),
        Allocation(
            "a batch of the dynamics model",
            batch_size * sample_bytes,
            ("mbe.batch_size", "mbe.hidden", "explore.hold_steps"),
        ),
    ]
