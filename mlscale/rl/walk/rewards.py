"""What a robot is rewarded for, term by term.

Source: Rudin et al., "Learning to Walk in Minutes Using Massively Parallel Deep Reinforcement
Learning" (2021), with the weights of a small robot. Their terms for torques count newton meters;
here they are shares of the robot's weight times its height, so that one weight fits robots of any
size. Letters: N robots; 12 joints; 4 feet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.robots.observations import Felt
    from mlscale.rl.walk.config import RewardConfig

TRACKING_WIDTH = 0.25
"""Squared error of a velocity at which its reward has fallen to 1/e."""
MOVES = 0.1
"""Commands below this speed, in m/s, are to stand: lifting feet is worth nothing."""


class Step(NamedTuple):
    """What a control step came to."""

    felt: Felt
    commands_N3: Tensor
    """Wanted velocity forward and to the left, m/s, and turning, rad/s."""
    joint_accelerations_N12: Tensor
    """rad/s^2."""
    action_changes_N12: Tensor
    torques_N12: Tensor
    """As shares of weight times height."""
    air_N4: Tensor
    """Seconds that each foot was in the air before it came down now; 0 for the others."""
    landed_N4: Tensor
    """Whether each foot came down now."""


def track(error_N: Tensor) -> Tensor:
    """Return exp(-e^2 / 0.25) of a squared error: 1 for a command kept exactly."""
    return (-error_N / TRACKING_WIDTH).exp()


def terms(step: Step, stride_s: float) -> dict[str, Tensor]:
    """Return every term (N,) without its weight, named as the weights are."""
    felt, commands_N3 = step.felt, step.commands_N3
    moves_N = commands_N3[:, :2].norm(dim=1) > MOVES
    return {
        "tracking": track(_squared(commands_N3[:, :2] - felt.velocity_N3[:, :2])),
        "turning": track((commands_N3[:, 2] - felt.turning_N3[:, 2]).square()),
        "bouncing": felt.velocity_N3[:, 2].square(),
        "rolling": _squared(felt.turning_N3[:, :2]),
        "tilt": _squared(felt.down_N3[:, :2]),
        "jerks": _squared(step.joint_accelerations_N12),
        "changes": _squared(step.action_changes_N12),
        "torques": _squared(step.torques_N12),
        "strides": ((step.air_N4 - stride_s) * step.landed_N4).sum(dim=1) * moves_N,
    }


def weighted(found: dict[str, Tensor], weights: RewardConfig, step_s: float) -> dict[str, Tensor]:
    """Return the terms (N,) as they count in a step of that many seconds."""
    return {name: step_s * getattr(weights, name) * term for name, term in found.items()}


def total(counted: dict[str, Tensor]) -> Tensor:
    """Return the reward (N,): never below zero, or falling early would pay."""
    return sum(counted.values()).clamp(min=0)  # type: ignore[union-attr]


def _squared(vectors_NK: Tensor) -> Tensor:
    return vectors_NK.square().sum(dim=1)
