"""Planar arm task: reach every point in the plane with minimal variance of the joint angles."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from mlscale.core.report.assets import read_asset
from mlscale.rl.qd.archive import Elites
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, EliteVisualization, QdTask, TaskEvaluation

NUM_JOINTS = 8
EVAL_CHUNK_SIZE = 4096
"""Number of solutions evaluated at a time, chosen to fit in the CPU cache."""


class ArmTask(QdTask):
    """Planar arm with equal-length links; genes in [0, 1] map to joint angles in [-pi, pi].

    The descriptor is the end-effector position. The base is at (0.5, 0.5) and the arm is 0.5 long.

    Source: the arm in QDax's examples, after Cully et al. 2015, "Robots that can adapt like
    animals".
    """

    name = "arm"
    descriptors = (BehaviorDescriptor("hand x", 0.0, 1.0), BehaviorDescriptor("hand y", 0.0, 1.0))
    offset = min_fitness = -1.0
    is_benchmark = True
    always_in_bounds = True
    fitness = "negative standard deviation of the joint angles"

    def __init__(self, num_joints: int = NUM_JOINTS) -> None:
        self.num_genes = num_joints

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Compute fitness (negative standard deviation of the genes) and end-effector position."""
        fitness_B = genomes_BD.new_empty(len(genomes_BD))
        hands_B2 = genomes_BD.new_empty(len(genomes_BD), 2)
        for start in range(0, len(genomes_BD), EVAL_CHUNK_SIZE):
            rows = slice(start, start + EVAL_CHUNK_SIZE)
            genes_Db = genomes_BD[rows].T
            # torch.std is many times slower along columns
            centered_Db = genes_Db - genes_Db.mean(dim=0)
            torch.sqrt(centered_Db.square_().mean(dim=0), out=fitness_B[rows])
            angles_Db = (genes_Db * (2 * math.pi)).sub_(math.pi).cumsum_(dim=0)
            hands_B2[rows, 0] = angles_Db.cos().sum(dim=0)
            hands_B2[rows, 1] = angles_Db.sin_().sum(dim=0)
        return TaskEvaluation(fitness_B.neg_(), hands_B2.div_(2 * self.num_genes).add_(0.5))

    def build_visualization(self, elites: Elites) -> EliteVisualization:
        """Return the script that draws the arm pose for a genome."""
        del elites
        return EliteVisualization(read_asset("mlscale.rl.qd.tasks", "arm.js"))
