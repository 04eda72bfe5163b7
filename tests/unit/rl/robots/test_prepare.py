import re

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.prepare import PdGains, prepare_robot


@pytest.fixture
def write_robot(robot, tmp_path):
    """Return a function that writes the built-in robot's MJCF with regex replacements applied."""

    def write(*replacements):
        text = robot.xml
        for pattern, new in replacements:
            text, count = re.subn(pattern, new, text)
            assert count
        path = tmp_path / "robot.xml"
        path.write_text(text)
        return path

    return write


MOTOR_REPLACEMENTS = (
    (r'<position kp="30" kv="0.8" forcerange="-33 33"/>', '<motor ctrlrange="-25 25"/>'),
    (r'<position name="(\w+)" joint="\w+"/>', r'<motor name="\1" joint="\1"/>'),
    (r'\s+ctrl="[^"]*"', ""),
)


def test_prepare_robot_preserves_gains_and_mass(robot, write_robot):
    prepared = prepare_robot(write_robot())
    assert prepared.joints == robot.joints
    assert prepared.feet == robot.feet
    assert prepared.mass == pytest.approx(robot.mass)
    assert prepared.stiffness_12.tolist() == [30.0] * 12
    assert prepared.damping_12.tolist() == [0.8] * 12
    assert prepared.home_19 == pytest.approx(robot.home_19)


def test_prepare_robot_derives_or_overrides_gains_for_motors(write_robot):
    path = write_robot(*MOTOR_REPLACEMENTS)
    prepared = prepare_robot(path)
    np.testing.assert_allclose(prepared.stiffness_12, 10 * 14.2 * 0.31)
    assert prepared.torque_12.tolist() == [25.0] * 12
    stiffer = prepare_robot(path, gains=PdGains(stiffness=60, damping=1))
    assert (stiffer.stiffness_12[0], stiffer.damping_12[0]) == (60, 1)


def test_prepare_robot_orders_joints_by_body_not_by_actuator(robot, write_robot):
    first, last = "LF_HAA", "RH_KFE"
    swapped = [
        (f'<position name="{first}" joint="{first}"/>', "<FIRST/>"),
        (f'<position name="{last}" joint="{last}"/>', f'<position joint="{first}"/>'),
        ("<FIRST/>", f'<position joint="{last}"/>'),
    ]
    assert prepare_robot(write_robot(*swapped)).joints == robot.joints


@pytest.mark.parametrize(
    ("replacements", "message", "hint"),
    [
        ([("</mujoco>", "")], "MuJoCo cannot load .* number=", ""),
        (
            [('<position name="RH_KFE" joint="RH_KFE"/>', ""), (r'\s+ctrl="[^"]*"', "")],
            "11 actuated hinge joints",
            "12",
        ),
        ([(r"(?s)<keyframe>.*</keyframe>", "")], "no keyframe 'home'", "<keyframe>"),
        ([("0 0.8 -1.5", "0 2.9 -0.7")], "falls over in its home pose", "--stiffness"),
        (
            [('type="sphere"', 'type="box"'), ('size="0.022"', 'size="0.02 0.02 0.02"')],
            "no foot sphere found below joint 'LF_KFE'",
            "LF_foot",
        ),
    ],
)
def test_prepare_robot_reports_invalid_mjcf_in_one_line(write_robot, replacements, message, hint):
    with pytest.raises(UserError, match=message) as caught:
        prepare_robot(write_robot(*replacements))
    assert hint in (caught.value.hint or "")
    assert "\n" not in caught.value.message


def test_prepare_robot_rejects_missing_file(tmp_path):
    with pytest.raises(UserError, match="not found"):
        prepare_robot(tmp_path / "robot.xml")


def test_prepare_robot_accepts_and_validates_foot_names(write_robot):
    names = ("LF_foot", "RF_foot", "LH_foot", "RH_foot")
    assert prepare_robot(write_robot(), feet=names).feet == names
    with pytest.raises(UserError, match="RH_hoof") as caught:
        prepare_robot(write_robot(), feet=(*names[:3], "RH_hoof"))
    assert "RH_foot" in caught.value.hint
