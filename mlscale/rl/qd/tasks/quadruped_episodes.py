"""Episodes of the quadruped task, with two CUDA graphs around each physics step.

Additional shape suffixes: N simulated robots; I layer inputs; O layer outputs.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.core.resources.limits import get_thread_limit
from mlscale.core.training.graphs import GraphedStep
from mlscale.rl.robots.backends import make_physics
from mlscale.rl.robots.observations import compute_body_frame_state, has_fallen
from mlscale.rl.robots.physics import RobotStates, copy_selected_rows
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET, NUM_JOINTS, Robot

EPISODE_STEPS = 100
CONTROLLER_INPUT_SIZE = 36
CONTROLLER_HIDDEN_SIZE = 32
CONTROLLER_LAYER_SHAPES = (
    (CONTROLLER_INPUT_SIZE, CONTROLLER_HIDDEN_SIZE),
    (CONTROLLER_HIDDEN_SIZE, CONTROLLER_HIDDEN_SIZE),
    (CONTROLLER_HIDDEN_SIZE, NUM_JOINTS),
)
ACTION_SCALE_RAD = 0.5
"""Maximum offset of a joint target from the standing pose, in radians."""
CLOCK_SIGNAL_HZ = 2.0
SPEED_SCALE = 0.1
ACTION_PENALTY = 0.1


class EpisodeTotals(NamedTuple):
    """The outcome of the episodes so far."""

    is_up_B: Tensor
    reward_B: Tensor
    contacts_B4: Tensor
    """The number of steps in which each foot touched the ground."""
    end_B2: Tensor
    """The position of the base. A fallen robot keeps the one at which it fell."""


class EpisodeRunner:
    """Simulates up to `capacity` controllers at once. Robots without a controller stand still."""

    def __init__(self, robot: Robot, capacity: int, device: str) -> None:
        self.capacity = capacity
        self._device = device
        self._robot = robot
        self._physics = make_physics(
            robot, capacity, device, get_thread_limit(), deterministic=True
        )
        zeros = functools.partial(torch.zeros, device=device)
        self._home_19 = torch.tensor(robot.home_19, device=device)
        self._home_12 = self._home_19[7:].float()
        self._down_N3 = torch.tensor([0.0, 0.0, -1.0], device=device).repeat(capacity, 1)
        phase_per_step = 2 * math.pi * CLOCK_SIGNAL_HZ * CONTROL_STEP_S
        clock = [math.sin(phase_per_step * step) for step in range(EPISODE_STEPS)]
        self._clock_T = torch.tensor(clock, device=device)
        self._index_1 = zeros(1, dtype=torch.long)  # of the current step
        self._layers = [
            (zeros(capacity, num_in, num_out), zeros(capacity, 1, num_out))
            for num_in, num_out in CONTROLLER_LAYER_SHAPES
        ]
        self._actions_N12 = zeros(capacity, NUM_JOINTS)
        self._totals = EpisodeTotals(
            is_up_B=zeros(capacity, dtype=torch.bool),
            reward_B=zeros(capacity),
            contacts_B4=zeros(capacity, NUM_FEET),
            end_B2=zeros(capacity, 2),
        )
        make_step = functools.partial(GraphedStep, device=device, state=self._list_tensors)
        self._controller_step = make_step(self._act, name="controller step")
        self._fitness_step = make_step(self._observe, name="fitness step")

    def fits(self, num_controllers: int, device: str) -> bool:
        """Return whether to use this runner for a batch. Idle robots cost the CPU too much time."""
        if device != self._device:
            return False
        return (
            num_controllers == self.capacity
            if device == "cpu"
            else num_controllers <= self.capacity
        )

    def close(self) -> None:
        """Drop the steps, whose references to this runner would delay freeing its buffers."""
        del self._controller_step, self._fitness_step

    def _list_tensors(self) -> list[Tensor]:
        return [*self._physics.list_tensors(), *self._totals, self._actions_N12, self._index_1]

    def run(self, genomes_BD: Tensor) -> Iterator[tuple[RobotStates, EpisodeTotals]]:
        """Yield the states and totals after each control step, which the next one overwrites.

        Raises:
            WorkFailed: The simulation dropped contacts.
        """
        num = len(genomes_BD)
        self._reset(genomes_BD)
        totals = EpisodeTotals(*(tensor[:num] for tensor in self._totals))
        for _ in range(EPISODE_STEPS):
            self._controller_step()
            self._physics.simulate()
            self._fitness_step()
            yield RobotStates(*(tensor[:num] for tensor in self._physics.states)), totals
        # On a plane, the buffers already hold every possible contact.
        if self._physics.enlarge_full_buffers():
            raise WorkFailed(
                "the physics simulation dropped contacts because a buffer was full",
                "use a smaller --batch-size or another --device",
            )

    def _reset(self, genomes_BD: Tensor) -> None:
        num = len(genomes_BD)
        for layer, values in zip(self._layers, unpack_controller_layers(genomes_BD), strict=True):
            for tensor, value in zip(layer, values, strict=True):
                tensor[:num] = value
                tensor[num:].zero_()
        for tensor in (*self._totals, self._index_1):
            tensor.zero_()
        all_N = self._totals.is_up_B.fill_(True)
        self._physics.reset(all_N, self._home_19, self._home_19.new_zeros(18))

    def _act(self) -> None:
        clock_1 = self._clock_T.index_select(0, self._index_1)
        observations_NI = build_observations(self._physics.states, clock_1)
        self._actions_N12.copy_(compute_actions(self._layers, observations_NI))
        self._physics.set_targets(self._home_12 + ACTION_SCALE_RAD * self._actions_N12)

    def _observe(self) -> None:
        diverged_N = self._physics.finish_step()
        states = self._physics.states
        is_up_N, reward_N, contacts_N4, end_N2 = self._totals
        body = compute_body_frame_state(states, self._down_N3)
        is_up_N &= ~(has_fallen(states, body, self._robot.fallen_height) | diverged_N)
        reward_N += is_up_N * (1 - ACTION_PENALTY * self._actions_N12.square().mean(dim=1))
        contacts_N4 += states.contacts_N4
        copy_selected_rows(end_N2, is_up_N, states.position_N3[:, :2])
        self._index_1 += 1


def unpack_controller_layers(genomes_BD: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Split genomes into the weights (B, I, O) and biases (B, 1, O) of each layer."""
    layers = []
    start = 0
    for num_in, num_out in CONTROLLER_LAYER_SHAPES:
        middle = start + num_in * num_out
        end = start + (num_in + 1) * num_out
        weights_BIO = genomes_BD[:, start:middle].view(-1, num_in, num_out)
        layers.append((weights_BIO, genomes_BD[:, None, middle:end]))
        start = end
    return layers


def build_observations(states: RobotStates, clock_1: Tensor) -> Tensor:
    """Build the (B, 36) controller observations from the robot states and the clock signal."""
    speeds = (states.velocity_N3, states.angular_velocity_N3, states.joint_velocities_N12)
    return torch.cat(
        [
            states.position_N3[:, 2:],
            states.quaternion_N4,
            states.joints_N12,
            *(SPEED_SCALE * speed for speed in speeds),
            clock_1.expand(len(states.joints_N12), 1),
        ],
        dim=1,
    )


def compute_actions(layers: list[tuple[Tensor, Tensor]], inputs_BI: Tensor) -> Tensor:
    """Run each controller on its own observation; return (B, O) actions in [-1, 1]."""
    if len(inputs_BI) == 1:  # With MKL_CBWR, a single matmul rounds differently than a batch.
        pair = [(weights.expand(2, -1, -1), bias.expand(2, -1, -1)) for weights, bias in layers]
        return compute_actions(pair, inputs_BI.expand(2, -1))[:1]
    x_B1I = inputs_BI[:, None]
    for weights_BIO, bias_B1O in layers:
        x_B1I = torch.baddbmm(bias_B1O, x_B1I, weights_BIO).tanh_()
    return x_B1I[:, 0]
