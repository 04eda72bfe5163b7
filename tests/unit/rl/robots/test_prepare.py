import re

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.rl.robots.prepare import Gains, prepare_robot


@pytest.fixture
def write(robot, tmp_path):
    """Write the own robot with some of its text replaced."""

    def write(*replacements):
        text = robot.xml
        for pattern, new in replacements:
            text, count = re.subn(pattern, new, text)
            assert count
        path = tmp_path / "robot.xml"
        path.write_text(text)
        return path

    return write


MOTORS = (
    (r'<position kp="30" kv="0.8" forcerange="-33 33"/>', '<motor ctrlrange="-25 25"/>'),
    (r'<position name="(\w+)" joint="\w+"/>', r'<motor name="\1" joint="\1"/>'),
    (r'\s+ctrl="[^"]*"', ""),
)


def test_a_prepared_robot_keeps_its_gains_and_weight(robot, write):
    found = prepare_robot(write())
    assert found.joints == robot.joints
    assert found.feet == robot.feet
    assert found.mass == pytest.approx(robot.mass)
    assert found.stiffness_12.tolist() == [30.0] * 12
    assert found.damping_12.tolist() == [0.8] * 12
    assert found.home_19 == pytest.approx(robot.home_19)


def test_motors_get_gains_that_fit_the_weight_or_those_asked_for(write):
    path = write(*MOTORS)
    found = prepare_robot(path)
    np.testing.assert_allclose(found.stiffness_12, 10 * 14.2 * 0.31)
    assert found.torque_12.tolist() == [25.0] * 12
    stiffer = prepare_robot(path, gains=Gains(stiffness=60, damping=1))
    assert (stiffer.stiffness_12[0], stiffer.damping_12[0]) == (60, 1)


def test_the_joints_come_in_the_order_of_the_body_whatever_that_of_the_motors(robot, write):
    first, last = "LF_HAA", "RH_KFE"
    swapped = [
        (f'<position name="{first}" joint="{first}"/>', "<FIRST/>"),
        (f'<position name="{last}" joint="{last}"/>', f'<position joint="{first}"/>'),
        ("<FIRST/>", f'<position joint="{last}"/>'),
    ]
    assert prepare_robot(write(*swapped)).joints == robot.joints


@pytest.mark.parametrize(
    ("replacements", "complaint", "hint"),
    [
        ([("</mujoco>", "")], "no robot that MuJoCo loads: .* number=", ""),
        (
            [('<position name="RH_KFE" joint="RH_KFE"/>', ""), (r'\s+ctrl="[^"]*"', "")],
            "11 driven hinges",
            "12",
        ),
        ([(r"(?s)<keyframe>.*</keyframe>", "")], "no pose to stand in", "<keyframe>"),
        ([("0 0.8 -1.5", "0 2.9 -0.7")], "falls over in its home pose", "--stiffness"),
        (
            [('type="sphere"', 'type="box"'), ('size="0.022"', 'size="0.02 0.02 0.02"')],
            "no foot is found below the joint 'LF_KFE'",
            "LF_foot",
        ),
    ],
)
def test_what_is_wrong_with_a_file_is_said_in_a_line(write, replacements, complaint, hint):
    with pytest.raises(UserError, match=complaint) as caught:
        prepare_robot(write(*replacements))
    assert hint in (caught.value.hint or "")
    assert "\n" not in caught.value.message


def test_a_file_that_is_not_there_is_refused(tmp_path):
    with pytest.raises(UserError, match="no such file"):
        prepare_robot(tmp_path / "robot.xml")


def test_feet_can_be_named(write):
    names = ("LF_foot", "RF_foot", "LH_foot", "RH_foot")
    assert prepare_robot(write(), feet=names).feet == names
    with pytest.raises(UserError, match="no four feet") as caught:
        prepare_robot(write(), feet=(*names[:3], "RH_hoof"))
    assert "RH_foot" in caught.value.hint
