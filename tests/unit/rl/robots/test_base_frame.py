"""Tests that the imported robot does not depend on the base frame of its file."""

import re

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.prepare import prepare_robot


@pytest.fixture
def write_in_frame(robot, tmp_path):
    def write(yaw_degrees, height=0.0, *, has_names=True):
        frame = f'<frame pos="0 0 {height}" euler="0 0 {np.radians(yaw_degrees)}">'
        text = re.sub(r'(<inertial pos="0 0 0" mass="6")', rf"{frame}\1", robot.xml)
        text = re.sub(r"(</body>\s*</worldbody>)", r"</frame>\1", text)
        text = text.replace('qpos="0 0 0.31', f'qpos="0 0 {0.31 - height}')
        if not has_names:
            text = re.sub(r"\b([LR])F_", r"\1A_", text)
        (tmp_path / "robot.xml").write_text(text)
        return tmp_path / "robot.xml"

    return write


def assert_same_robot(actual, expected):
    poses = [robot.compute_kinematics(robot.home_19) for robot in (actual, expected)]
    np.testing.assert_allclose(actual.home_19, expected.home_19, atol=1e-6)
    for name in ("xanchor", "xaxis", "xipos"):
        np.testing.assert_allclose(*(getattr(pose, name) for pose in poses), atol=1e-6)
    inertias = [
        np.einsum("ij,j,kj->ik", axes, robot.model.body_inertia[1], axes)
        for robot, pose in zip((actual, expected), poses, strict=True)
        for axes in [pose.ximat[1].reshape(3, 3)]
    ]
    np.testing.assert_allclose(*inertias, atol=1e-6)


@pytest.mark.parametrize(("yaw", "height"), [(90, 0), (180, 0), (-45, 0.31), (0, 0.33)])
def test_base_frame_is_derived_from_the_legs(robot, write_in_frame, yaw, height):
    imported = prepare_robot(write_in_frame(yaw, height))
    assert_same_robot(imported, robot)
    differences = " ".join(imported.differences)
    assert ("turned" in differences) == bool(yaw)
    assert ("moved" in differences) == bool(height)


def test_sideways_frame_without_leg_names_needs_the_forward_axis(robot, write_in_frame):
    path = write_in_frame(90, has_names=False)
    with pytest.raises(UserError, match="sideways"):
        prepare_robot(path)
    assert_same_robot(prepare_robot(path, forward_axis="y"), robot)
    assert_same_robot(prepare_robot(write_in_frame(0, has_names=False)), robot)
