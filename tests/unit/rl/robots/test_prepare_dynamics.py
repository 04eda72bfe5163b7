"""An imported robot moves like MuJoCo's compilation of its file, or the difference is reported."""

import mujoco
import numpy as np
import pytest
from matrix import nightly

from mlscale.rl.robots.importer import mjcf
from mlscale.rl.robots.importer.geometry import simplify_hull
from mlscale.rl.robots.prepare import prepare_robot
from mlscale.rl.robots.robot import parse_robot

SERVO = '<position kp="30" kv="0.8" forcerange="-33 33"/>'
FOOT = 'type="sphere" pos="0 0 -0.2" size="0.022"'
CORNERS = " ".join(
    f"{x} {y} {z}" for x in (-0.02, 0.02) for y in (-0.01, 0.01) for z in (-0.02, 0.02)
)
MESH = ("<asset>", f'<asset><mesh name="part" vertex="{CORNERS}"/>')


def add_section(text):
    return "<actuator>", text + "<actuator>"


def add_to_base(text):
    return '<body name="LF_hip"', text + '<body name="LF_hip"'


def assert_same_motion(path, robot, *, to_control=lambda targets, data: targets, heights=(1, 0)):
    """Step the file and the imported robot with random targets, in free flight and in contact."""
    original = mujoco.MjModel.from_xml_path(str(path))
    for height in heights:
        rng = np.random.default_rng(0)
        old, new = mujoco.MjData(original), mujoco.MjData(robot.model)
        for data in (old, new):
            data.qpos[:19] = robot.home_19
            data.qpos[2] += height
            data.qvel[:6] = [0.5, 0.3, 0, 1, -1, 1]
        has_touched = False
        for _ in range(15):
            new.ctrl[:] = robot.home_12 + rng.normal(0, 0.7, 12)
            for _ in range(robot.substeps):
                old.ctrl[:] = to_control(new.ctrl, old)
                mujoco.mj_step(original, old)
                mujoco.mj_step(robot.model, new)
                has_touched |= bool(new.sensordata.any())
        assert has_touched == (height == 0)
        np.testing.assert_allclose(new.qpos, old.qpos[:19], atol=1e-6)


EXACT_VARIANTS = {
    "built-in": [],
    "unrounded values": [('mass="6"', 'mass="6.123456789"'), ("0.085 0", "0.0851234567 0")],
    "mesh mass": [
        MESH,
        add_to_base(
            '<body pos="0 0 .1"><geom type="mesh" mesh="part" mass="3" conaffinity="0"/></body>'
        ),
    ],
    "inertia from geoms": [(r'<inertial [^>]*mass="(6|1.1)"[^>]*>', "")],
    "frames": [
        (
            r'(?s)(<body name="LF_hip".*?)(<body name="RF_hip")',
            r'<frame euler="0 0 .1">\1</frame>\2',
        )
    ],
    "joint properties": [
        (
            'armature="0.01"',
            'armature="0.02" frictionloss="0.3" stiffness="2" springref="0.2" ref="0.05" '
            'margin="0.02" solreflimit="0.03 1" solimpfriction="0.8 0.9 0.01"',
        ),
        ('range="-0.8 0.8"', 'range="-0.1 0.1"'),
    ],
    "gravity compensation": [('name="LF_thigh"', 'name="LF_thigh" gravcomp="0.7"')],
    "fluid": [("<option ", '<option density="50" viscosity="0.1" wind="1 0 0" ')],
    "joint torque limit": [('armature="0.01"', 'armature="0.01" actuatorfrcrange="-9 12"')],
    "target limit": [('kp="30"', 'kp="30" inheritrange="0.9"')],
    "damping ratio": [('kv="0.8"', 'dampratio="0.5"')],
    "actuator armature": [('kv="0.8"', 'kv="0.8" armature="0.02" damping="0.3"')],
    "passive damping": [(' kv="0.8"', ""), ('damping="0.1"', 'damping="2"')],
    "foot priority": [
        (FOOT, FOOT + ' priority="1" solimp="0.5 0.9 0.01" solref="0.03 0.9" margin="0.002"')
    ],
    "floor priority": [('friction="1 0.02 0.01"', 'friction="0.4" priority="2" margin="0.001"')],
    "mixed contact": [(FOOT, FOOT + ' solref="0.04 1.2"'), ("<option ", '<option fricmix="min" ')],
    "contact pairs": [
        (FOOT, FOOT + ' conaffinity="0"'),
        add_section(
            "<contact>"
            + "".join(
                f'<pair geom1="floor" geom2="{leg}_foot" friction=".5 .5" solref=".03 1"/>'
                for leg in ("LF", "RF", "LH", "RH")
            )
            + "</contact>"
        ),
    ],
    "mesh feet": [MESH, (FOOT, 'type="mesh" mesh="part" pos="0 0 -0.22"')],
    "tendons and equalities": [
        add_to_base('<site name="hook" pos="0.1 0.1 0"/>'),
        add_section(
            '<tendon><fixed name="t" stiffness="5" damping="0.1"><joint joint="LH_HFE" coef="1"/>'
            '<joint joint="RH_HFE" coef="-1"/></fixed><spatial stiffness="40" springlength="0.2">'
            '<site site="hook"/><site site="LF_foot"/></spatial></tendon>'
            '<equality><joint joint1="LF_HAA" joint2="RF_HAA" polycoef="0 -1 0 0 0"/></equality>'
        ),
    ],
}


@pytest.mark.parametrize(
    "name", [nightly(name) if index % 2 else name for index, name in enumerate(EXACT_VARIANTS)]
)
def test_prepare_robot_preserves_dynamics(write_robot, name):
    path = write_robot(*EXACT_VARIANTS[name])
    robot = prepare_robot(path)
    assert robot.differences == ()
    assert_same_motion(path, robot)


@pytest.mark.parametrize("gear", [2, -2])
def test_prepare_robot_converts_geared_servos_to_joint_space(write_robot, gear):
    servo = f'<position kp="10" kv="0.2" gear="{gear}" forcerange="-6 6" ctrlrange="-4 4"/>'
    path = write_robot((SERVO, servo))
    robot = prepare_robot(path)
    assert (robot.stiffness_12[0], robot.damping_12[0], robot.torque_12[0]) == (40, 0.8, 12)
    assert_same_motion(path, robot, to_control=lambda targets, _: gear * targets)


def test_prepare_robot_matches_geared_motors_under_pd_control(write_robot):
    path = write_robot(
        (SERVO, '<general gainprm="2" gear="3" ctrlrange="-2 2" forcerange="-5 5"/>'),
        ("<position name", "<general name"),
    )
    robot = prepare_robot(path)
    assert robot.torque_12.tolist() == [12] * 12
    undamped = parse_robot(robot.xml.replace(f'kv="{float(robot.damping_12[0])!r}"', ""))
    assert_same_motion(
        path,
        undamped,
        to_control=lambda targets, d: robot.stiffness_12 * (targets - d.qpos[7:]) / 6,
    )


def test_prepare_robot_locks_other_joints_in_their_home_positions(write_robot):
    arm = '<body name="arm" pos="0 0 .1" {}<geom size=".03" pos=".1 0 0" mass="1"/></body>'
    path = write_robot(
        add_to_base(arm.format('><joint name="wrist" axis="0 1 0"/>')),
        ("0.31 1 0 0 0", "0.31 1 0 0 0 -0.5"),
    )
    robot = prepare_robot(path)
    assert robot.differences == ("locked the joints outside the legs: wrist",)
    assert_same_motion(write_robot(add_to_base(arm.format('euler="0 -0.5 0">'))), robot)


def test_prepare_robot_removes_the_scene(robot, write_robot):
    before = '<body name="ball" pos="3 0 1"><freejoint/><geom size=".1"/></body>'
    after = (
        '<body name="stairs" pos="2 0 0"><geom type="box" size=".75 1 .05" contype="1"/></body>'
        '<body name="target" mocap="true"><geom type="mesh" mesh="absent"/></body>'
    )
    scene = write_robot(
        ("<asset>", '<asset><mesh name="absent" file="absent.stl"/>'),
        ('<body name="base"', before + '<body name="base"'),
        ("</worldbody>", after + "</worldbody>"),
        ('qpos="0 0 0.31 1 0 0 0', 'qpos="3 0 1 1 0 0 0 4 5 0.31 0 0 0 1'),
    )
    imported = prepare_robot(scene)
    assert imported.differences == ("removed from the scene: ball, stairs, target",)
    assert imported.mass == pytest.approx(14.2)
    assert imported.home_19 == pytest.approx(robot.home_19)
    assert_same_motion(write_robot(), imported)


def test_prepare_robot_gives_a_placeholder_base_the_mass_of_the_trunk(write_robot):
    path = write_robot(
        (r'(?s)(<inertial pos="0 0 0" mass="6".*)(</worldbody>)', r'<body name="trunk">\1</body>\2')
    )
    robot = prepare_robot(path)
    assert robot.model.body_mass[1] == 6
    assert_same_motion(path, robot, heights=[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replacements", "expected"),
    [
        ([('timestep="0.005"', 'timestep="0.002"')], "timestep 0.002 -> 0.005"),
        ([('cone="pyramidal"', 'cone="elliptic"')], "cone elliptic -> pyramidal"),
        ([("<option ", '<option gravity="0 0 -1.62" ')], "gravity 0 0 -1.62 -> 0 0 -9.81"),
        ([("<flag ", '<flag contact="disable" ')], "flag contact enabled"),
        ([(FOOT, FOOT + ' condim="6"')], "contact condim 6 -> 3 for LF_foot"),
        ([('conaffinity="1"', 'conaffinity="0"')], "enabled the floor contact of LF_foot"),
        ([(FOOT, FOOT + ' priority="1" solimp="0.1 1 0.04"')], "shortened the shanks by 24 mm"),
        ([('contype="0"', 'contype="1"')], "disabled self-collisions"),
        ([('kv="0.8"', 'kv="0.8" timeconst="0.02"')], "actuator dynamics (filterexact)"),
        ([('kv="0.8"', 'kv="0.8" delay="0.01" nsample="2"')], "actuator delay"),
        ([add_section('<equality><weld body1="base"/></equality>')], "1 of 1 equality"),
        ([("0 0 0.31 1", "0 0 0.6 1")], "home height 0.6 -> 0.314"),
        ([('type="plane"', 'type="plane" euler="0 .2 0"')], "tilted floor"),
        (
            [('type="plane" size="0 0 1"', 'type="box" size="5 5 .01"')],
            "ground, floor, with a plane",
        ),
        (
            [
                add_section(
                    '<contact><pair geom1="floor" geom2="LF_foot" friction="1 .2"/></contact>'
                )
            ],
            "contact friction changed for LF_foot",
        ),
    ],
)
def test_prepare_robot_reports_differences(write_robot, replacements, expected):
    robot = prepare_robot(write_robot(*replacements))
    assert expected in "\n".join(robot.differences)
    assert parse_robot(robot.xml).differences == robot.differences


def test_prepare_robot_reports_a_property_that_it_does_not_copy(write_robot, monkeypatch):
    monkeypatch.delitem(mjcf.DOF_FIELDS, "frictionloss")
    robot = prepare_robot(
        write_robot(('name="RH_KFE" class', 'name="RH_KFE" frictionloss=".5" class'))
    )
    assert robot.differences == ("dof_frictionloss 0.5 -> 0 for RH_KFE",)


def test_prepare_robot_makes_trunk_thighs_and_shanks_collide(write_robot):
    robot = prepare_robot(
        write_robot(('conaffinity="1"', 'conaffinity="0"'), (FOOT, FOOT + ' conaffinity="1"'))
    )
    assert robot.differences == ("added collision shapes to base, LF_thigh and 7 more",)
    data = mujoco.MjData(robot.model)
    data.qpos[:] = robot.home_19
    data.qpos[2] = -1
    mujoco.mj_forward(robot.model, data)
    others = set(data.contact.geom[:, 1]) - {robot.model.geom(foot).id for foot in robot.feet}
    assert len({robot.model.geom_bodyid[geom] for geom in others}) == 9


def test_prepare_robot_keeps_the_time_step_that_stiff_joints_need(write_robot):
    path = write_robot(
        ('timestep="0.005"', 'timestep="0.001"'),
        ('armature="0.01"', 'armature="0.001" stiffness="2000" springref="-1.5"'),
        (r'(class="(?:abduction|hip)")/>', r'\1 stiffness="0"/>'),
    )
    assert prepare_robot(path).substeps == 20


def test_simplify_hull_reports_its_error():
    points = np.random.default_rng(0).normal(size=(500, 3))
    points /= np.linalg.norm(points, axis=1, keepdims=True)
    vertices, error = simplify_hull(points, 32)
    assert len(vertices) == 32
    lost_support = 1 - (points @ vertices.T).max(axis=1)
    assert 0.5 * lost_support.max() < error < 0.2
