"""Uneven terrain: columns with vertical sides on a square grid, one layout per robot.

One table of column heights determines the collision geometry, the height scan and the animations.
A height field would be cheaper, but it turns risers into ramps and so overstates stair climbing.
Additional shape suffixes: L layouts; X and Y grid cells; P query points.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

if TYPE_CHECKING:
    from mlscale.rl.robots.robot import Floats

TerrainType = Literal["stairs_up", "stairs_down", "rough", "obstacles", "slope"]

NUM_LAYOUTS_PER_TYPE = 32
TILE_RADIUS_M = 8.0
"""Distance from the origin to the edge of a layout. The edge heights continue beyond it."""
OBSTACLE_COVERAGE = 0.5
"""Total area of the obstacles, including their overlaps, as a fraction of the layout's area."""
MIN_OBSTACLE_CELLS, MAX_OBSTACLE_CELLS = 2, 4


class TerrainTile(NamedTuple):
    """The ground of one robot.

    Attributes:
        heights_XY: Column heights in meters. The central cell is centered at the origin.
        cell_size: Side length of a column, in meters.
    """

    heights_XY: Floats
    cell_size: float


class TerrainShape(NamedTuple):
    """Geometry that all layouts of a `Terrain` share.

    Attributes:
        cell_size: Side length of a column, which is also the stair tread depth, in meters.
        platform_radius: Minimum distance from the origin to the edge of the level start platform.
        max_step_height: Largest step height that will be used, in meters.
        landing_probability: Probability that a stair tread is level with the previous one.
    """

    cell_size: float
    platform_radius: float
    max_step_height: float
    landing_probability: float = 0.0

    @property
    def num_platform_rings(self) -> int:
        """Number of rings of cells around the central cell that belong to the start platform."""
        return max(0, math.ceil(self.platform_radius / self.cell_size - 0.5))


def generate_layout(
    terrain_type: TerrainType, shape: TerrainShape, rng: np.random.Generator
) -> Floats:
    """Generate the (X, Y) column heights of one layout, in units of the step height.

    Stairs form a square pyramid around the start platform. Rough ground has an independent height
    in [-0.5, 0.5] per cell. Obstacles are rectangular blocks of height 1. A slope is level, because
    it is simulated by tilting gravity.
    """
    radius = math.ceil(TILE_RADIUS_M / shape.cell_size) + shape.num_platform_rings
    distance_X = np.abs(np.arange(-radius, radius + 1))
    # Square rings around the platform, which is ring 0
    ring_XY = np.maximum(np.maximum.outer(distance_X, distance_X) - shape.num_platform_rings, 0)
    heights_XY = np.zeros(ring_XY.shape)
    if terrain_type in ("stairs_up", "stairs_down"):
        has_riser = rng.random(radius + 1) >= shape.landing_probability  # one value per ring
        has_riser[0] = False
        direction = 1 if terrain_type == "stairs_up" else -1
        heights_XY += direction * has_riser.cumsum()[ring_XY]
    elif terrain_type == "rough":
        heights_XY += rng.uniform(-0.5, 0.5, ring_XY.shape)
    elif terrain_type == "obstacles":
        mean_area = ((MIN_OBSTACLE_CELLS + MAX_OBSTACLE_CELLS) / 2) ** 2
        num_obstacles = round(OBSTACLE_COVERAGE * ring_XY.size / mean_area)
        corners = rng.integers(0, len(ring_XY), (num_obstacles, 2))
        sizes = rng.integers(MIN_OBSTACLE_CELLS, MAX_OBSTACLE_CELLS + 1, (num_obstacles, 2))
        for (x, y), (length, width) in zip(corners, sizes, strict=True):
            heights_XY[x : x + length, y : y + width] = 1
    return np.where(ring_XY > 0, heights_XY, 0.0)


class Terrain:
    """The ground of a batch of robots: a terrain type, a layout and a step height for each.

    The layouts are sampled from `rng`. Robots initially cycle through the layouts of their type,
    with a step height of zero.

    Attributes:
        types: Terrain type of each robot.
        layout_ids_N: Index of each robot's layout among those of its type.
        step_heights_N: Step height of each robot's terrain, in meters.
    """

    def __init__(
        self,
        types: Sequence[TerrainType],
        shape: TerrainShape,
        rng: np.random.Generator,
        device: str = "cpu",
    ) -> None:
        self.types = tuple(types)
        self.shape = shape
        distinct_types = sorted(set(types))
        layouts = [
            generate_layout(terrain_type, shape, rng)
            for terrain_type in distinct_types
            for _ in range(NUM_LAYOUTS_PER_TYPE)
        ]
        self._layouts_LXY = torch.from_numpy(np.stack(layouts)).float().to(device)
        self._first_layout_N = torch.tensor(
            [NUM_LAYOUTS_PER_TYPE * distinct_types.index(name) for name in types], device=device
        )
        self.layout_ids_N = torch.arange(len(types), device=device) % NUM_LAYOUTS_PER_TYPE
        self.step_heights_N = torch.zeros(len(types), device=device)

    def get_heights(self, x_NP: Tensor, y_NP: Tensor) -> Tensor:
        """Look up the (N, P) ground heights at each robot's world-frame points."""
        side = self._layouts_LXY.shape[1]
        radius = side // 2
        # The cell (i, j), counted from the central one. Every step scans all robots, so the (N, P)
        # arithmetic is in place, and stays in floats until a single conversion.
        i_NP = (x_NP / self.shape.cell_size).round_().clamp_(-radius, radius)
        j_NP = (y_NP / self.shape.cell_size).round_().clamp_(-radius, radius)
        # In the flattened table, layouts[layout, radius + i, radius + j] is at center + offset.
        center_N = (self._first_layout_N + self.layout_ids_N) * side**2 + side**2 // 2
        offset_NP = i_NP.mul_(side).add_(j_NP)  # i * side + j
        offset_NP.nan_to_num_()  # a NaN position reads the central cell
        index_NP = offset_NP.long().add_(center_N[:, None])
        return self._layouts_LXY.take(index_NP).mul_(self.step_heights_N[:, None])

    def get_tile(self, robot_index: int) -> TerrainTile:
        """Return one robot's ground, e.g. for rendering."""
        layout_XY = self._layouts_LXY[(self._first_layout_N + self.layout_ids_N)[robot_index]]
        heights_XY = layout_XY * self.step_heights_N[robot_index]
        return TerrainTile(heights_XY.cpu().double().numpy(), self.shape.cell_size)
