"""Quadruped task: evolve small MLP controllers that drive the robot for two seconds."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Generator, Tensor

from mlscale.core.errors import UserError
from mlscale.core.resources.allocations import FLOAT32_BYTES
from mlscale.rl.qd.archive import Elites
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, EliteVisualization, QdTask, TaskEvaluation
from mlscale.rl.qd.tasks.quadruped_episodes import (
    CONTROLLER_LAYER_SHAPES,
    EPISODE_STEPS,
    EpisodeRunner,
    EpisodeTotals,
)
from mlscale.rl.robots.backends import check_warp
from mlscale.rl.robots.motion import MOTION_PLAYER_SCRIPT, MOTION_PLAYER_STYLE, pack_motion
from mlscale.rl.robots.physics import RobotStates
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET, load_default_robot
from mlscale.rl.robots.warp_simulation import BYTES_PER_ROBOT_ON_PLANE, DETERMINISM_BYTES_PER_ROBOT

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
PHYSICS_BYTES_PER_ROBOT = {
    MUJOCO: 1_500,
    MUJOCO_WARP: BYTES_PER_ROBOT_ON_PLANE + DETERMINISM_BYTES_PER_ROBOT,
}
"""Lower bounds of the simulation state. MuJoCo Warp allocates contact buffers for every robot."""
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
        self._runner: EpisodeRunner | None = None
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
        next(self._run_episode(_to_sim_device(torch.zeros(num, self.num_genes, device=device))))

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Simulate one episode per controller and return its fitness and descriptors.

        Raises:
            WorkFailed: The simulation dropped contacts.
        """
        ((_, totals),) = deque(self._run_episode(_to_sim_device(genomes_BD)), maxlen=1)
        return TaskEvaluation(*(tensor.to(genomes_BD.device) for tensor in self._score(totals)))

    def _score(self, totals: EpisodeTotals) -> TaskEvaluation:
        fitness_B = totals.reward_B / EPISODE_STEPS
        if self._is_gait:
            return TaskEvaluation(fitness_B, totals.contacts_B4 / EPISODE_STEPS)
        return TaskEvaluation(fitness_B, totals.end_B2.clone())

    def _run_episode(self, genomes_BD: Tensor) -> Iterator[tuple[RobotStates, EpisodeTotals]]:
        """Start an episode. On a GPU, a smaller batch reuses the buffers of a larger one."""
        num = len(genomes_BD)
        device = str(genomes_BD.device)
        if self._runner is not None and not self._runner.fits(num, device):
            self._runner.close()
            self._runner = None
        if self._runner is None:
            self._runner = EpisodeRunner(self._robot, num, device)
        return self._runner.run(genomes_BD)

    def build_visualization(self, elites: Elites) -> EliteVisualization:
        """Replay the elites on their device, and return the motions with the player script."""
        max_frames = MAX_MOTION_BYTES // (BYTES_PER_FRAME * len(elites.cells_F))
        fitting = [stride for stride in FRAME_STRIDES if EPISODE_STEPS // stride < max_frames]
        stride = min(fitting, default=FRAME_STRIDES[-1])
        size = max(self._runner.capacity if self._runner else 0, MIN_REPLAY_BATCH_SIZE)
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
        for count, (states, totals) in enumerate(self._run_episode(genomes_BD), start=1):
            if count % stride == 0:
                poses.append(states.qpos())
                contacts.append(states.contacts_N4.clone())
                upright.append(totals.is_up_B.clone())
        replayed_BV, stored_BV = (
            np.column_stack([tensor.cpu().numpy() for tensor in evaluation])
            for evaluation in (self._score(totals), stored)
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
