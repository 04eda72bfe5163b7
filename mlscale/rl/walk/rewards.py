"""Reward terms for velocity-tracking locomotion.

Source: Rudin et al. 2021, "Learning to Walk in Minutes Using Massively Parallel Deep Reinforcement
Learning", with weights tuned for a small robot. The paper measures torques in N m; here they are
normalized by the robot's weight times its height, so that one reward weight suits robots of any
size. Shape suffixes: N robots; 12 joints; 4 feet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from mlscale.rl.walk.hyperparameters import RewardConfig

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.robots.observations import BodyFrameState

TRACKING_SIGMA = 0.25
"""Squared velocity error at which the tracking reward drops to 1/e."""
MIN_COMMAND_SPEED_M_S = 0.1
"""Commands slower than this mean standing still, so foot air time is not rewarded."""
CLEARANCE_SPEED_OFFSET_M_S = 0.5
"""Added to the sum of the foot speeds, so that feet at rest earn no clearance reward."""
MAX_CLEARANCE_DEFICIT = 1.5
"""Limit of a foot's distance below its target height, relative to that height."""
REWARD_TERM_NAMES = (
    "tracking", "turning", "bouncing", "rolling", "tilt", "jerks", "changes", "torques", "strides",
    "clearance", "slip", "base_height", "collisions",
)  # fmt: skip
"""The keys of `compute_reward_terms`."""


class RewardInputs(NamedTuple):
    """Quantities from one control step that the reward terms depend on."""

    body_frame: BodyFrameState
    commands_N3: Tensor
    """Commanded forward velocity (m/s), leftward velocity (m/s) and yaw rate (rad/s)."""
    joint_accelerations_N12: Tensor
    """Joint accelerations, in rad/s^2."""
    action_changes_N12: Tensor
    torques_N12: Tensor
    """Joint torques, normalized by the robot's weight times its height."""
    air_N4: Tensor
    """Air time of each foot in seconds; only counted for feet that landed in this step."""
    landed_N4: Tensor
    """Whether each foot landed in this step."""
    contacts_N4: Tensor
    foot_speeds_N4: Tensor
    """Horizontal speed of each foot, in m/s."""
    foot_heights_N4: Tensor
    """Height of each foot above the ground that it approaches, in standing heights."""
    base_height_N: Tensor
    """Height of the base above the ground, in standing heights."""
    collisions_N: Tensor
    """Whether any part other than a foot touches the ground."""


def to_built_in_size(step: RewardInputs, speed_scale: float) -> RewardInputs:
    """Return the inputs that the same gait gives on the built-in robot; see `scaling`."""
    if speed_scale == 1:
        return step
    body = step.body_frame
    commands_N3 = step.commands_N3.clone()
    commands_N3[:, :2].mul_(1 / speed_scale)
    commands_N3[:, 2].mul_(speed_scale)
    return step._replace(
        body_frame=body._replace(
            velocity_N3=body.velocity_N3 / speed_scale,
            angular_velocity_N3=body.angular_velocity_N3 * speed_scale,
        ),
        commands_N3=commands_N3,
        joint_accelerations_N12=step.joint_accelerations_N12 * speed_scale**2,
        air_N4=step.air_N4 / speed_scale,
        foot_speeds_N4=step.foot_speeds_N4 / speed_scale,
    )


def compute_tracking_reward(error_N: Tensor) -> Tensor:
    """Map a squared velocity error to exp(-error / 0.25), which is 1 for perfect tracking."""
    return (-error_N / TRACKING_SIGMA).exp()


def compute_reward_terms(step: RewardInputs, config: RewardConfig) -> dict[str, Tensor]:
    """Compute the unweighted (N,) reward terms, keyed by their `RewardConfig` field names."""
    body = step.body_frame
    commands_N3 = step.commands_N3
    is_moving_N = commands_N3[:, :2].norm(dim=1) > MIN_COMMAND_SPEED_M_S
    return {
        "tracking": compute_tracking_reward(
            _squared_norm(commands_N3[:, :2] - body.velocity_N3[:, :2])
        ),
        "turning": compute_tracking_reward(
            (commands_N3[:, 2] - body.angular_velocity_N3[:, 2]).square()
        ),
        "bouncing": body.velocity_N3[:, 2].square(),
        "rolling": _squared_norm(body.angular_velocity_N3[:, :2]),
        "tilt": _squared_norm(body.down_N3[:, :2]),
        "jerks": _squared_norm(step.joint_accelerations_N12),
        "changes": _squared_norm(step.action_changes_N12),
        "torques": _squared_norm(step.torques_N12),
        "strides": ((step.air_N4 - config.stride_s) * step.landed_N4).sum(dim=1) * is_moving_N,
        "clearance": _compute_clearance_reward(step, config.clearance_target) * is_moving_N,
        "slip": (step.foot_speeds_N4.square() * step.contacts_N4).sum(dim=1),
        "base_height": (step.base_height_N - config.base_height_target).square(),
        "collisions": step.collisions_N.float(),
    }


def _compute_clearance_reward(step: RewardInputs, target: float) -> Tensor:
    """Score the feet's heights, 1 at or above the target and 0 on the ground, weighted by speed.

    The weights are normalized, so that the term does not depend on how fast the robot walks.
    """
    deficit_N4 = (1 - step.foot_heights_N4 / target).clamp(0, MAX_CLEARANCE_DEFICIT)
    weighted_N = ((1 - deficit_N4.square()) * step.foot_speeds_N4).sum(dim=1)
    return weighted_N / (step.foot_speeds_N4.sum(dim=1) + CLEARANCE_SPEED_OFFSET_M_S)


def scale_reward_terms(
    terms: dict[str, Tensor], weights: RewardConfig, step_s: float
) -> dict[str, Tensor]:
    """Multiply each (N,) reward term by its weight and the step duration."""
    return {name: step_s * getattr(weights, name) * term for name, term in terms.items()}


def sum_reward_terms(terms: dict[str, Tensor]) -> Tensor:
    """Sum the weighted terms, clipped at zero so that falling early is never advantageous."""
    return sum(terms.values()).clamp(min=0)  # type: ignore[union-attr]


def _squared_norm(vectors_NK: Tensor) -> Tensor:
    return vectors_NK.square().sum(dim=1)
