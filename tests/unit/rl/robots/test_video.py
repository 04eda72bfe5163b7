import importlib.util

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.video import Scene, draw_robot


def test_a_missing_extra_is_named(robot, monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name == "OpenGL" else find(name)
    )
    with pytest.raises(UserError, match="needs the extra 'video'"):
        next(draw_robot(robot, iter([robot.home_19])))


def test_a_robot_stands_on_a_tilted_floor_as_on_a_level_one(robot):
    far_19 = robot.home_19.copy()
    far_19[:2] = 3, 1
    level, tilted = Scene(robot, 0.0), Scene(robot, np.radians(10))
    for scene in (level, tilted):
        scene.pose(far_19)
    assert len(level.data.contact.dist) >= 4
    np.testing.assert_allclose(tilted.data.contact.dist, level.data.contact.dist, atol=1e-9)
    # Uphill along x: 3 m along the floor are sin(10 degrees) as much up.
    rise = 3 * np.sin(np.radians(10))
    assert tilted.data.contact.pos[:, 2].mean() == pytest.approx(rise, abs=0.05)
