"""Difficulty levels of the slope and terrain curricula, following Rudin et al. 2021."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from mlscale.rl.robots.robot import CONTROL_STEP_S

MAX_LEVEL = 10
SLOPE_PER_LEVEL_RAD = math.radians(2.5)
SLOPE_PROMOTION_THRESHOLD, TERRAIN_PROMOTION_THRESHOLD = 0.8, 0.7
"""Fraction of the commanded distance above which a robot moves up a level."""
DEMOTION_THRESHOLD = 0.4
"""Fraction of the commanded distance below which a robot moves down a level."""
MIN_COMMANDED_DISTANCE_M = 0.5
"""Shorter commanded distances are uninformative, so only a fall changes the level."""


class Curriculum:
    """Per-robot difficulty levels, driven by the distance covered along the velocity command.

    Attributes:
        levels_N: Level of each robot, from 0 to `MAX_LEVEL`.
        commanded_distance_N: Commanded distance since the last level update, in meters.
        traveled_distance_N: Distance covered along the command since the last level update.
    """

    def __init__(self, num_robots: int, promotion_threshold: float, device: str) -> None:
        self._promotion_threshold = promotion_threshold
        self.levels_N = torch.zeros(num_robots, dtype=torch.long, device=device)
        self.commanded_distance_N = torch.zeros(num_robots, dtype=torch.float64, device=device)
        self.traveled_distance_N = torch.zeros_like(self.commanded_distance_N)

    def record_step(self, commands_N2: Tensor, velocity_N2: Tensor) -> None:
        """Accumulate one control step's commanded and traveled distances, in the body frame."""
        commands_N2 = commands_N2.double()
        speed_N = commands_N2.norm(dim=1)
        along_N = (commands_N2 * velocity_N2).sum(dim=1) / speed_N.clamp(min=1e-6)
        self.commanded_distance_N += CONTROL_STEP_S * speed_N
        self.traveled_distance_N += CONTROL_STEP_S * along_N.nan_to_num()

    def update_levels(self, is_due_N: Tensor, fell_N: Tensor) -> Tensor:
        """Promote or demote the robots that are due or fell; return those that passed the top."""
        commanded_N = self.commanded_distance_N
        traveled_N = self.traveled_distance_N
        is_informative_N = is_due_N & ~fell_N & (commanded_N > MIN_COMMANDED_DISTANCE_M)
        promote_N = is_informative_N & (traveled_N > self._promotion_threshold * commanded_N)
        demote_N = fell_N | (is_informative_N & (traveled_N < DEMOTION_THRESHOLD * commanded_N))
        levels_N = self.levels_N + promote_N.long() - demote_N.long()
        self.levels_N.copy_(levels_N.clamp(0, MAX_LEVEL))
        for distance_N in (commanded_N, traveled_N):
            distance_N.masked_fill_(is_due_N | fell_N, 0)
        return levels_N > MAX_LEVEL
