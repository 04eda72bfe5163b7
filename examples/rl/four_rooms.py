"""A custom Gymnasium environment with a sparse reward: cross four rooms to reach the goal.

Explore it, then train and evaluate an agent on a smaller grid:

    mlscale rl explore --env examples/rl/four_rooms.py:make_env --episodes 10 --seeds 2
    mlscale rl train --env examples/rl/four_rooms.py:make_env --env-kwargs size=7 \
        --steps 8000 --explore.only-steps 2000 --gamma 0.9 --out runs/rooms
    mlscale rl eval runs/rooms --episodes 10
"""

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

MOVES = np.array([(-1, 0), (0, 1), (1, 0), (0, -1)])  # up, right, down, left
CELL_PIXELS = 32


class FourRooms(gymnasium.Env):
    """A square grid that two walls divide into four rooms, with one door between neighbors."""

    metadata = {"render_modes": ["rgb_array"], "render_fps": 8}  # noqa: RUF012

    def __init__(self, size: int, render_mode: str | None = None) -> None:
        self.size, self.render_mode = size, render_mode
        self.action_space = spaces.Discrete(len(MOVES))
        self.observation_space = spaces.MultiDiscrete([size, size])  # row, column
        middle, doors = size // 2, [size // 4, size - 1 - size // 4]
        self.walls = np.zeros((size, size), bool)
        self.walls[middle, :] = self.walls[:, middle] = True
        self.walls[middle, doors] = self.walls[doors, middle] = False

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[np.ndarray, dict]:
        """Start at a random cell of the top left room."""
        super().reset(seed=seed)
        self.position = self.np_random.integers(0, self.size // 2, 2)
        return self.position, {}

    def step(self, action: int) -> tuple[np.ndarray, float, bool, bool, dict]:
        """Move one cell. Only the bottom right corner gives a reward."""
        target = (self.position + MOVES[action]).clip(0, self.size - 1)
        if not self.walls[tuple(target)]:
            self.position = target
        at_goal = bool((self.position == self.size - 1).all())
        return self.position, float(at_goal), at_goal, False, {"is_success": at_goal}

    def render(self) -> np.ndarray:
        """Return an RGB image of the walls, the goal and the agent, for `mlscale rl watch`."""
        image = np.full((self.size, self.size, 3), 235, np.uint8)
        image[self.walls], image[-1, -1] = 70, (60, 170, 90)
        image[tuple(self.position)] = (210, 60, 50)
        return image.repeat(CELL_PIXELS, axis=0).repeat(CELL_PIXELS, axis=1)


def make_env(size: int = 11, render_mode: str | None = None) -> gymnasium.Env:
    """Create the environment. `--env-kwargs` sets the parameters."""
    return gymnasium.wrappers.TimeLimit(FourRooms(size, render_mode), max_episode_steps=200)
