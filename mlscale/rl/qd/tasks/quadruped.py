"""Quadruped task: evolve small MLP controllers that drive the robot for two seconds.

Additional shape suffixes: I layer inputs; O layer outputs.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Generator, Tensor

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.allocations import FLOAT32_BYTES
from mlscale.core.resources.limits import get_thread_limit
from mlscale.rl.qd.archive import Elites
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, EliteVisualization, QdTask, TaskEvaluation
from mlscale.rl.robots.backends import check_warp, make_physics
from mlscale.rl.robots.motion import MOTION_PLAYER_SCRIPT, MOTION_PLAYER_STYLE, pack_motion
from mlscale.rl.robots.observations import compute_body_frame_state, has_fallen
from mlscale.rl.robots.physics import PhysicsBackend, RobotStates
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET, NUM_JOINTS, load_default_robot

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
MAX_DISPLACEMENT_M = 1.0
MAX_MOTION_BYTES = 2_000_000
"""Size budget for all robot motions embedded in the HTML report."""
BYTES_PER_FRAME = 140
FRAME_STRIDES = (2, 4, 5, 10, 20, 25)
"""Choices for the control steps between frames. Each divides the episode, so its end is shown."""
MIN_REPLAY_BATCH_SIZE = 1024
REPLAY_TOLERANCE = 0.01
"""Difference from an elite's stored fitness or descriptors above which its motion is labeled."""
MUJOCO = "MuJoCo"
MUJOCO_WARP = "MuJoCo Warp"
PHYSICS_BYTES_PER_ROBOT = {MUJOCO: 1_500, MUJOCO_WARP: 37_000}
"""Lower bounds of the simulation state. MuJoCo Warp allocates contact buffers for every robot."""
ELITE_VIEWER_SCRIPT = """
function createViewer(element) {
  const player = robotPlayer(element);
  return ({ motion }) => player.show(motion, { title: "Motion of the selected elite" });
}
"""


class EpisodeStep(NamedTuple):
    """The robots' states after a control step, and their totals up to that step."""

    states: RobotStates
    is_up_B: Tensor
    reward_B: Tensor
    contacts_B4: Tensor
    end_B2: Tensor


class QuadrupedTask(QdTask):
    """Quadruped locomotion task whose genes are the weights and biases of an MLP controller.

    Fitness is the fraction of time upright minus 0.1 times the mean squared action. The controller
    observes base height, orientation, joint angles, velocities and a 2 Hz clock signal.

    Genomes on a CUDA device are evaluated there with MuJoCo Warp, without host transfers during an
    episode. All others are evaluated on the CPU with MuJoCo.

    Args:
        descriptor: "position" for the final (x, y) position, or "gait" for the fraction of time
            that each foot touches the ground.
    """

    name = "quadruped"
    num_genes = sum((num_in + 1) * num_out for num_in, num_out in CONTROLLER_LAYER_SHAPES)
    gene_bounds = None
    min_fitness = 0.0
    fitness = "fraction of time upright minus an action penalty"

    def __init__(self, descriptor: str = "position") -> None:
        self._robot = load_default_robot()
        self._physics: PhysicsBackend | None = None
        self._physics_device = "cpu"
        self._capacity = 0
        self.set_device("cpu")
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

    def set_device(self, device: str) -> None:
        """Record the physics backend of a device, and estimate its memory.

        Raises:
            UserError: The device is a CUDA device that MuJoCo Warp cannot use.
        """
        physics = get_physics_name(device)
        if physics == MUJOCO_WARP:
            check_warp(device)
        self.protocol = {"physics": physics}
        # The controllers' layers are copies of the genomes.
        self.bytes_per_solution = PHYSICS_BYTES_PER_ROBOT[physics] + FLOAT32_BYTES * self.num_genes

    def check_resume(self, protocol: Mapping[str, Any]) -> None:
        """Reject continuing a search with another physics backend."""
        check_same_physics(protocol, self.protocol["physics"])

    def sample(self, num: int, generator: Generator) -> Tensor:
        """Sample controllers with weight variance 1 / fan_in and zero biases."""
        layers = []
        for num_in, num_out in CONTROLLER_LAYER_SHAPES:
            weights_Bw = torch.randn(
                num, num_in * num_out, generator=generator, device=generator.device
            )
            layers += [weights_Bw.div_(math.sqrt(num_in)), weights_Bw.new_zeros(num, num_out)]
        return torch.cat(layers, dim=1)

    def warm_up(self, num: int, device: str) -> None:
        """Allocate `num` robots and take one control step, which compiles MuJoCo Warp's kernels."""
        next(self._rollout(_to_sim_device(torch.zeros(num, self.num_genes, device=device))))

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Simulate one episode per controller and return its fitness and descriptors.

        Raises:
            WorkFailed: The simulation dropped contacts.
        """
        (last,) = deque(self._run_episode(_to_sim_device(genomes_BD)), maxlen=1)
        return TaskEvaluation(*(tensor.to(genomes_BD.device) for tensor in self._score(last)))

    def _score(self, last: EpisodeStep) -> TaskEvaluation:
        descriptors_BK = last.contacts_B4 / EPISODE_STEPS if self._is_gait else last.end_B2
        return TaskEvaluation(last.reward_B / EPISODE_STEPS, descriptors_BK)

    def _run_episode(self, genomes_BD: Tensor) -> Iterator[EpisodeStep]:
        """Yield every control step of an episode. The next step may overwrite its tensors."""
        num = len(genomes_BD)
        zeros = genomes_BD.new_zeros
        is_up_B = genomes_BD.new_ones(num, dtype=torch.bool)
        down_B3 = zeros(num, 3)
        down_B3[:, 2].fill_(-1.0)
        reward_B = zeros(num)
        contacts_B4 = zeros(num, NUM_FEET)
        end_B2 = zeros(num, 2)
        for states, actions_B12, diverged_B in self._rollout(genomes_BD):
            body = compute_body_frame_state(states, down_B3)
            is_up_B &= ~(has_fallen(states, body, self._robot.fallen_height) | diverged_B)
            reward_B += is_up_B * (1 - ACTION_PENALTY * actions_B12.square().mean(dim=1))
            contacts_B4 += states.contacts_N4
            # A fallen robot keeps the position at which it fell.
            end_B2 = states.position_N3[:, :2].where(is_up_B[:, None], end_B2)
            yield EpisodeStep(states, is_up_B, reward_B, contacts_B4, end_B2)

    def _rollout(self, genomes_BD: Tensor) -> Iterator[tuple[RobotStates, Tensor, Tensor]]:
        """Yield the states, actions (B, 12) and divergence flags (B,) after each control step."""
        num = len(genomes_BD)
        physics = self._prepare_physics(num, str(genomes_BD.device))
        physics.reset(np.arange(self._capacity), self._robot.home_19, np.zeros(18))
        home_12 = torch.from_numpy(self._robot.home_12).float().to(genomes_BD.device)
        targets_N12 = home_12.repeat(self._capacity, 1)  # robots without a controller stand still
        layers = unpack_controller_layers(genomes_BD)
        states = RobotStates(*(tensor[:num] for tensor in physics.states))
        for step in range(EPISODE_STEPS):
            clock = math.sin(2 * math.pi * CLOCK_SIGNAL_HZ * CONTROL_STEP_S * step)
            actions_B12 = compute_actions(layers, build_observations(states, clock))
            targets_N12[:num] = home_12 + ACTION_SCALE_RAD * actions_B12
            diverged_N = physics.step(targets_N12)
            states = RobotStates(*(tensor[:num] for tensor in physics.states))
            yield states, actions_B12, diverged_N[:num]
        if physics.has_overflowed():
            raise WorkFailed(
                "the physics simulation dropped contacts because a buffer was full",
                "use a smaller --batch-size or another --device",
            )

    def _prepare_physics(self, num: int, device: str) -> PhysicsBackend:
        """Return a simulation of at least `num` robots.

        On a GPU, a smaller batch reuses the buffers and the CUDA graph of a larger one.
        """
        fits = num == self._capacity if device == "cpu" else num <= self._capacity
        if self._physics is None or device != self._physics_device or not fits:
            self._physics = None  # free the old buffers first
            self._physics = make_physics(
                self._robot, num, device, get_thread_limit(), deterministic=True
            )
            self._physics_device = device
            self._capacity = num
        return self._physics

    def build_visualization(self, elites: Elites) -> EliteVisualization:
        """Replay the elites on their device, and return the motions with the player script."""
        max_frames = MAX_MOTION_BYTES // (BYTES_PER_FRAME * len(elites.cells_F))
        fitting = [stride for stride in FRAME_STRIDES if EPISODE_STEPS // stride < max_frames]
        stride = min(fitting, default=FRAME_STRIDES[-1])
        size = max(self._capacity, MIN_REPLAY_BATCH_SIZE)
        motions = []
        for start in range(0, len(elites.cells_F), size):
            rows = slice(start, start + size)
            stored = TaskEvaluation(elites.fitness_F[rows], elites.descriptors_FK[rows])
            motions += self._record_motions(elites.genomes_FD[rows], stored, stride)
        return EliteVisualization(
            MOTION_PLAYER_SCRIPT + ELITE_VIEWER_SCRIPT, MOTION_PLAYER_STYLE, motions
        )

    def _record_motions(
        self, genomes_BD: Tensor, stored: TaskEvaluation, stride: int
    ) -> list[dict[str, Any]]:
        """Record each controller's episode, with a caption if it falls or differs from `stored`."""
        genomes_BD = _to_sim_device(genomes_BD)
        num = len(genomes_BD)
        poses = [torch.from_numpy(self._robot.home_19).to(genomes_BD).expand(num, -1)]
        contacts = [genomes_BD.new_zeros(num, NUM_FEET, dtype=torch.bool)]
        upright = [genomes_BD.new_ones(num, dtype=torch.bool)]
        for count, step in enumerate(self._run_episode(genomes_BD), start=1):
            if count % stride == 0:
                poses.append(step.states.qpos())
                contacts.append(step.states.contacts_N4.clone())
                upright.append(step.is_up_B.clone())
        replayed_BV, stored_BV = (
            np.column_stack([tensor.cpu().numpy() for tensor in evaluation])
            for evaluation in (self._score(step), stored)
        )
        matches_B = (np.abs(replayed_BV - stored_BV) <= REPLAY_TOLERANCE).all(axis=1)
        qpos_BT19, contacts_BT4, is_up_BT = (
            torch.stack(frames, dim=1).cpu().numpy() for frames in (poses, contacts, upright)
        )
        return [
            pack_motion(
                self._robot,
                qpos_BT19[index],
                contacts_BT4[index],
                fps=1 / CONTROL_STEP_S / stride,
                captions=_build_captions(is_up_BT[index], matches=matches_B[index]),
            )
            for index in range(num)
        ]


def get_physics_name(device: str) -> str:
    """Return the name of the physics backend that evaluates genomes on a device."""
    return MUJOCO_WARP if device.startswith("cuda") else MUJOCO


def check_same_physics(stored: Mapping[str, Any], physics: str) -> None:
    """Check that a stored protocol or record was computed with a backend; MuJoCo if it names none.

    Raises:
        UserError: It was computed with the other backend.
    """
    previous = stored.get("physics", MUJOCO)
    if previous != physics:
        raise UserError(
            f"this run was simulated with {previous} and cannot continue with {physics}, whose "
            "results differ",
            f"use --device {'cpu' if previous == MUJOCO else 'cuda'}, or start a new run",
        )


def _to_sim_device(genomes_BD: Tensor) -> Tensor:
    """Return the genomes as float32 on the device that simulates them."""
    return (genomes_BD if genomes_BD.is_cuda else genomes_BD.cpu()).float()


def _build_captions(is_up_T: NDArray[np.bool_], *, matches: bool) -> dict[int, str]:
    """Return the captions of a motion by the frame at which they appear."""
    if not matches:
        return {0: "this replay differs from the evaluated episode"}
    return {} if is_up_T[-1] else {int(is_up_T.argmin()): "fallen"}


def unpack_controller_layers(genomes_BD: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Split genomes into the weights (B, I, O) and biases (B, 1, O) of each layer."""
    layers = []
    start = 0
    for num_in, num_out in CONTROLLER_LAYER_SHAPES:
        middle = start + num_in * num_out
        end = start + (num_in + 1) * num_out
        # Copy to contiguous memory, because the weights are read at every control step.
        weights_Bw = genomes_BD[:, start:middle].clone(memory_format=torch.contiguous_format)
        biases_BO = genomes_BD[:, middle:end].clone(memory_format=torch.contiguous_format)
        layers.append((weights_Bw.view(-1, num_in, num_out), biases_BO[:, None]))
        start = end
    return layers


def build_observations(states: RobotStates, clock: float) -> Tensor:
    """Build the (B, 36) controller observations from the robot states and the clock signal."""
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
    if len(inputs_BI) == 1:  # With MKL_CBWR, a single matmul rounds differently than a batch.
        pair = [(weights.expand(2, -1, -1), bias.expand(2, -1, -1)) for weights, bias in layers]
        return compute_actions(pair, inputs_BI.expand(2, -1))[:1]
    x_B1I = inputs_BI[:, None]
    for weights_BIO, bias_B1O in layers:
        x_B1I = torch.baddbmm(bias_B1O, x_B1I, weights_BIO).tanh_()
    return x_B1I[:, 0]
