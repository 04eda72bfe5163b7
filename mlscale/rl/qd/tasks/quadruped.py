"""Quadruped task: evolve small MLP controllers that drive the robot for two seconds.

Additional shape suffixes: I layer inputs; O layer outputs.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from mlscale.rl.qd.tasks.base import BehaviorDescriptor, EliteVisualization, QdTask, TaskEvaluation
from mlscale.rl.robots.motion import MOTION_PLAYER_SCRIPT, MOTION_PLAYER_STYLE, pack_motion
from mlscale.rl.robots.observations import compute_body_frame_state, has_fallen
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET, NUM_JOINTS, load_default_robot

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Elites
    from mlscale.rl.robots.physics import RobotStates

EPISODE_STEPS = 100
CONTROLLER_INPUT_SIZE, CONTROLLER_HIDDEN_SIZE = 36, 32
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
MAX_DISPLACEMENT_M = 1.0
MAX_MOTION_BYTES = 2_000_000
"""Size budget for all robot motions embedded in the HTML report."""
BYTES_PER_FRAME = 140
ELITE_VIEWER_SCRIPT = """
function createViewer(element) {
  const player = robotPlayer(element);
  return ({ motion }) => player.show(motion, { title: "Motion of the selected elite" });
}
"""


class QuadrupedTask(QdTask):
    """Quadruped locomotion task whose genes are the weights and biases of an MLP controller.

    Fitness is the fraction of time upright minus 0.1 times the mean squared action. The controller
    observes base height, orientation, joint angles, velocities and a 2 Hz clock signal.

    Args:
        descriptor: "position" for the final (x, y) position, or "gait" for the fraction of time
            that each foot touches the ground.
    """

    name = "quadruped"
    num_genes = sum((num_in + 1) * num_out for num_in, num_out in CONTROLLER_LAYER_SHAPES)
    gene_bounds = None
    fitness = "fraction of time upright minus an action penalty"

    def __init__(self, descriptor: str = "position") -> None:
        self._robot = load_default_robot()
        self._physics: CpuPhysics | None = None
        self._num = 0
        self._is_gait = descriptor == "gait"
        self.descriptors = (
            tuple(
                BehaviorDescriptor(f"{foot.replace('_', ' ')} down", 0.0, 1.0)
                for foot in self._robot.feet
            )
            if self._is_gait
            else tuple(
                BehaviorDescriptor(f"end {axis} (m)", -MAX_DISPLACEMENT_M, MAX_DISPLACEMENT_M)
                for axis in "xy"
            )
        )

    def sample(self, num: int, generator: Generator) -> Tensor:
        """Sample controllers with weight variance 1 / fan_in and zero biases."""
        import torch

        layers = []
        for num_in, num_out in CONTROLLER_LAYER_SHAPES:
            weights_Bw = torch.randn(
                num, num_in * num_out, generator=generator, device=generator.device
            )
            layers += [weights_Bw.div_(math.sqrt(num_in)), weights_Bw.new_zeros(num, num_out)]
        return torch.cat(layers, dim=1)

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Simulate one episode per controller and return its fitness and descriptors."""
        import torch

        num = len(genomes_BD)
        is_up_B, down_B3 = torch.ones(num, dtype=torch.bool), torch.tensor([[0.0, 0, -1]] * num)
        fitness_B, contacts_B4, end_B2 = (
            torch.zeros(num),
            torch.zeros(num, NUM_FEET),
            torch.zeros(num, 2),
        )
        for states, actions_B12, diverged_B in self._rollout(genomes_BD.cpu()):
            body = compute_body_frame_state(states, down_B3)
            is_up_B &= ~(has_fallen(states, body, self._robot.fallen_height) | diverged_B)
            fitness_B += is_up_B * (1 - ACTION_PENALTY * actions_B12.square().mean(dim=1))
            contacts_B4 += states.contacts_N4
            # A fallen robot keeps the position at which it fell.
            end_B2 = states.position_N3[:, :2].where(is_up_B[:, None], end_B2)
        descriptors_BK = contacts_B4 / EPISODE_STEPS if self._is_gait else end_B2
        device = genomes_BD.device
        return TaskEvaluation((fitness_B / EPISODE_STEPS).to(device), descriptors_BK.to(device))

    def _rollout(self, genomes_BD: Tensor) -> Iterator[tuple[RobotStates, Tensor, Tensor]]:
        """Yield the states, actions (B, 12) and divergence flags (B,) after each control step."""
        import torch

        num = len(genomes_BD)
        if self._physics is None or self._num != num:
            self._physics, self._num = CpuPhysics(self._robot, num), num
        physics = self._physics
        physics.reset(np.arange(num), self._robot.home_19, np.zeros(18))
        home_12 = torch.from_numpy(self._robot.home_12).float()
        layers = unpack_controller_layers(genomes_BD)
        for step in range(EPISODE_STEPS):
            clock = math.sin(2 * math.pi * CLOCK_SIGNAL_HZ * CONTROL_STEP_S * step)
            actions_B12 = compute_actions(layers, build_observations(physics.states, clock))
            diverged_B = physics.step(home_12 + ACTION_SCALE_RAD * actions_B12)
            yield physics.states, actions_B12, diverged_B

    def build_visualization(self, elites: Elites) -> EliteVisualization:
        """Record each elite's motion and return it with the player script."""
        max_frames = MAX_MOTION_BYTES // (BYTES_PER_FRAME * len(elites.cells_F))
        stride = -(-EPISODE_STEPS // min(max(max_frames, 5), EPISODE_STEPS // 2))
        frames, contacts = [], []
        for step, (states, *_) in enumerate(self._rollout(elites.genomes_FD.cpu())):
            if step % stride == 0:
                frames.append(states.qpos().numpy())
                contacts.append(states.contacts_N4.numpy().copy())
        qpos_FT19, contacts_FT4 = np.stack(frames, axis=1), np.stack(contacts, axis=1)
        motions = [
            pack_motion(self._robot, qpos_T19, contacts_T4, fps=1 / CONTROL_STEP_S / stride)
            for qpos_T19, contacts_T4 in zip(qpos_FT19, contacts_FT4, strict=True)
        ]
        return EliteVisualization(
            MOTION_PLAYER_SCRIPT + ELITE_VIEWER_SCRIPT, MOTION_PLAYER_STYLE, motions
        )


def unpack_controller_layers(genomes_BD: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Split genomes into the weights (B, I, O) and biases (B, 1, O) of each layer."""
    import torch

    layers, start = [], 0
    for num_in, num_out in CONTROLLER_LAYER_SHAPES:
        middle, end = start + num_in * num_out, start + (num_in + 1) * num_out
        # Copy to contiguous memory, because the weights are read at every control step.
        weights_Bw = genomes_BD[:, start:middle].clone(memory_format=torch.contiguous_format)
        biases_BO = genomes_BD[:, middle:end].clone(memory_format=torch.contiguous_format)
        layers.append((weights_Bw.view(-1, num_in, num_out), biases_BO[:, None]))
        start = end
    return layers


def build_observations(states: RobotStates, clock: float) -> Tensor:
    """Build the (B, 36) controller observations from the robot states and the clock signal."""
    import torch

    speeds = (states.velocity_N3, states.angular_velocity_N3, states.joint_velocities_N12)
    return torch.cat(
        [
            states.position_N3[:, 2:],
            states.quaternion_N4,
            states.joints_N12,
            *(SPEED_SCALE * speed for speed in speeds),
            states.joints_N12.new_full((len(states.joints_N12), 1), clock),
        ],
        dim=1,
    )


def compute_actions(layers: list[tuple[Tensor, Tensor]], inputs_BI: Tensor) -> Tensor:
    """Run each controller on its own observation; return (B, O) actions in [-1, 1]."""
    import torch

    x_B1I = inputs_BI[:, None]
    for weights_BIO, bias_B1O in layers:
        x_B1I = torch.baddbmm(bias_B1O, x_B1I, weights_BIO).tanh_()
    return x_B1I[:, 0]
