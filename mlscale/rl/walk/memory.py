"""Lower bound of the memory and threads that locomotion training takes."""

from __future__ import annotations

from mlscale.core.resources.allocations import (
    ADAM_BYTES_PER_PARAM,
    FLOAT32_BYTES,
    Allocation,
    count_mlp_parameters,
)
from mlscale.rl.robots.warp_simulation import estimate_warp_bytes
from mlscale.rl.walk.config import LocomotionConfig
from mlscale.rl.walk.observations import ObservationLayout
from mlscale.rl.walk.policy import NUM_ACTIONS

ROBOT_BYTES = 2_000
"""Memory for the simulation state of one robot on the CPU."""
INDEX_BYTES = 8


def estimate_training(
    config: LocomotionConfig, device: str = "cpu", threads: int | None = None
) -> list[Allocation]:
    """Estimate the resources of the simulation, the networks, a rollout and a PPO update."""
    layout = ObservationLayout.from_config(config)
    learn = config.learn
    num_params = count_mlp_parameters(layout.num_actor_observations, *learn.hidden, NUM_ACTIONS)
    num_params += count_mlp_parameters(layout.num_observations, *learn.hidden, 1)
    num_samples = config.num_envs * config.num_steps_per_env
    rollout_settings = ("batch_size", "num_steps_per_env", "num_envs")
    robot_bytes = config.num_envs * ROBOT_BYTES
    if device != "cpu":
        has_terrain = config.terrain != "flat"
        robot_bytes = estimate_warp_bytes(config.num_envs, device, has_terrain=has_terrain)
    # Observations, actions, action means, and the shuffled order of each epoch
    sample_bytes = learn.epochs * INDEX_BYTES
    sample_bytes += FLOAT32_BYTES * (layout.num_observations + 2 * NUM_ACTIONS)
    activation_bytes = num_samples // learn.minibatches * FLOAT32_BYTES * sum(learn.hidden)
    num_threads = min(threads or 1, config.num_envs) - 1 if device == "cpu" else 0
    return [
        Allocation("the robots", robot_bytes, ("num_envs",), device),
        Allocation("the networks", num_params * ADAM_BYTES_PER_PARAM, ("learn.hidden",), device),
        Allocation("a rollout", num_samples * sample_bytes, rollout_settings, device),
        Allocation(
            "the activations", activation_bytes, ("learn.hidden", *rollout_settings), device
        ),
        Allocation("the threads", 0, ("threads",), num_threads=num_threads),
    ]
