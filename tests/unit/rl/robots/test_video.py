import importlib.util

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.video import SlopeScene, render_frames


def test_render_frames_names_missing_video_extra(robot, monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name == "OpenGL" else find(name)
    )
    with pytest.raises(UserError, match="'video' extra"):
        next(render_frames(robot, iter([robot.home_19])))


def test_slope_scene_preserves_contacts_on_tilted_floor(robot):
    far_19 = robot.home_19.copy()
    far_19[:2] = 3, 1
    level, tilted = SlopeScene(robot, 0.0), SlopeScene(robot, np.radians(10))
    for scene in (level, tilted):
        scene.set_pose(far_19)
    assert len(level.data.contact.dist) >= 4
    np.testing.assert_allclose(tilted.data.contact.dist, level.data.contact.dist, atol=1e-9)
    # The floor rises along x: 3 m along it gains 3 sin(10 degrees) in height.
    rise = 3 * np.sin(np.radians(10))
    assert tilted.data.contact.pos[:, 2].mean() == pytest.approx(rise, abs=0.05)
