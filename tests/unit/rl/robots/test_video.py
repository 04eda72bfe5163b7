import importlib.util
import re

import mujoco
import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.robot import parse_robot
from mlscale.rl.robots.terrain import TerrainTile
from mlscale.rl.robots.video import VideoScene, render_frames


def test_render_frames_names_missing_video_extra(robot, monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name: None if name == "OpenGL" else find(name)
    )
    with pytest.raises(UserError, match="'video' extra"):
        next(render_frames(robot, robot.home_19[None]))


def test_video_scene_preserves_contacts_on_tilted_floor(robot):
    far_19 = robot.home_19.copy()
    far_19[:2] = 3, 1
    level, tilted = (VideoScene(robot, far_19[None], slope) for slope in np.radians([0, 10]))
    for scene in (level, tilted):
        scene.set_frame(0)
        mujoco.mj_forward(scene.model, scene.data)
    assert len(level.data.contact.dist) >= 4
    np.testing.assert_allclose(tilted.data.contact.dist, level.data.contact.dist, atol=1e-9)
    # The floor rises along x: 3 m along it gains 3 sin(10 degrees) in height.
    rise = 3 * np.sin(np.radians(10))
    assert tilted.data.contact.pos[:, 2].mean() == pytest.approx(rise, abs=0.05)


def test_video_scene_surface_matches_tile_heights(robot):
    heights_XY = np.random.default_rng(0).uniform(-0.3, 0.3, (5, 5))
    qpos_19 = robot.home_19.copy()
    qpos_19[:3] = 0.7, -0.2, 5.0  # above the rays
    scene = VideoScene(robot, qpos_19[None], tile=TerrainTile(heights_XY, 0.5))
    scene.set_frame(0)
    cells = {(0.24, -0.24): (2, 2), (0.26, -0.26): (3, 1), (-1, 0.5): (0, 3), (3.1, 0.1): (4, 2)}
    for (x, y), cell in cells.items():
        start, down = np.array([x, y, 1.0]), np.array([0, 0, -1.0])
        distance = mujoco.mj_ray(scene.model, scene.data, start, down, None, 1, -1, None)
        assert 1 - distance == pytest.approx(heights_XY[cell])


def test_video_scene_shows_hidden_geoms_and_links_without_geoms(robot):
    xml = re.sub(r'<geom class="shank"[^>]*/>', "", robot.xml)
    xml = xml.replace('rgba="0.25 0.32 0.42 1"', 'rgba="1 1 1 0" group="3"')
    scene = VideoScene(parse_robot(xml), robot.home_19[None])
    scene.set_frame(0)
    model, data = scene.model, scene.data
    on_robot_G = model.geom_bodyid > 0
    assert (model.geom_group[on_robot_G] == 0).all()
    assert (model.geom_rgba[on_robot_G, 3] == 1).all()
    shank, foot = model.body("LH_shank"), model.geom("LH_foot")
    (capsule,) = set(np.flatnonzero(model.geom_bodyid == shank.id)) - {foot.id}
    middle_3 = (data.xpos[shank.id] + data.geom_xpos[foot.id]) / 2
    assert data.geom_xpos[capsule] == pytest.approx(middle_3)
