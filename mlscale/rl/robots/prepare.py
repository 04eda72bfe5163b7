"""Makes the MJCF of another quadruped one that `robot.read_robot` takes.

Meshes are dropped, only the feet touch the floor, motors become actuators that hold an angle, and
a floor, a light and touch sensors are added. Masses, joints and their friction stay.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.inputs import track_inputs
from mlscale.rl.robots.robot import NUM_FEET, NUM_JOINTS, read_robot

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.rl.robots.robot import Robot

TIMESTEP_S = 0.005
FOOT_RADIUS_SHARE = 1.35
"""Radius of the site that a touch sensor covers, as a share of the foot's."""
STAND_S = 2.0
INCLUDE = re.compile(r"""<include\s+file\s*=\s*["']([^"']+)["']""")
STIFFNESS_PER_KG_M = 10.0
"""Of joints whose file has motors: for a Unitree Go1 of 12.7 kg, 0.27 m high, 35 N m per radian."""
DAMPING_SHARE_S = 1 / 70
"""Of joints whose file has motors, as a share of their stiffness."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gains:
    """How a joint is driven to an angle; None for what the file says, or fits the robot's weight.

    Attributes:
        stiffness: Torque per radian, N m.
        damping: Torque per radian a second, N m.
    """

    stiffness: float | None = None
    damping: float | None = None


def prepare_robot(path: Path, *, feet: tuple[str, ...] = (), gains: Gains = Gains()) -> Robot:
    """Return the robot of an MJCF file.

    Args:
        path: The file.
        feet: Names of the geoms that are its feet, if they are not the lowest spheres of the legs.
        gains: Of all joints.

    Raises:
        UserError: It does not load, is no quadruped of twelve driven joints, has no pose to stand
            in, falls over in it, or its feet are not found.
    """
    import mujoco

    if not path.is_file():
        raise UserError(f"{path}: no such file")
    mujoco.set_mju_user_warning(lambda _: None)  # or it leaves a log file in the user's folder
    try:
        spec = mujoco.MjSpec.from_file(str(path))
        model = spec.compile()
    except (ValueError, OSError) as error:
        raise UserError(f"{path} is no robot that MuJoCo loads: {_whole(error)}") from None
    track_inputs(_source_files(path, spec))
    joints = _driven_joints(model, path)
    home = _home(model, path)
    found = _feet(model, home, joints, feet, path)
    _simplify(spec, model, found)
    _drive(spec, model, joints, home, gains)
    try:
        robot = read_robot(_text_of(spec))
    except ValueError as error:
        raise UserError(f"{path} cannot be simplified: {_whole(error)}") from None
    check_stands(robot, path)
    return robot


def _source_files(path: Path, spec: Any) -> list[Path]:
    """Return an MJCF file, the files that it includes, and its meshes, which determine inertias."""
    files = [path]
    for file in files:  # grows as includes are found
        for name in INCLUDE.findall(file.read_text("utf-8", "replace")):
            candidates = (path.parent / name, file.parent / name)
            files += [
                new for new in dict.fromkeys(candidates) if new.is_file() and new not in files
            ]
    return files + [path.parent / spec.meshdir / mesh.file for mesh in spec.meshes if mesh.file]


def _whole(error: BaseException) -> str:
    """Return all of an error of MuJoCo, whose later lines say where in the file it is."""
    return " ".join(str(error).split()).removeprefix("Error: ")


def _driven_joints(model: Any, path: Path) -> list[int]:
    """Return the driven joints as the file orders them, after the free joint of the base."""
    import mujoco

    is_hinge = model.jnt_type == mujoco.mjtJoint.mjJNT_HINGE
    drives = model.actuator_trntype == mujoco.mjtTrn.mjTRN_JOINT
    driven = sorted({int(joint) for joint in model.actuator_trnid[drives, 0] if is_hinge[joint]})
    if len(driven) != NUM_JOINTS or model.nu != NUM_JOINTS or model.njnt != NUM_JOINTS + 1:
        raise UserError(
            f"{path} has {len(driven)} driven hinges and {model.njnt} joints in all",
            f"a quadruped has {NUM_JOINTS} of them, three a leg, and the free joint of its base",
        )
    if model.jnt_type[0] != mujoco.mjtJoint.mjJNT_FREE:
        raise UserError(f"{path}: the base does not move freely", "it needs a <freejoint/>")
    return driven


def _home(model: Any, path: Path) -> np.ndarray[Any, Any]:
    """Return the positions of the keyframe `home`, or of the only one."""
    names = [model.key(k).name for k in range(model.nkey)]
    if "home" not in names and len(names) != 1:
        listed = f"keyframes there: {', '.join(names)}"
        if not names:
            listed = 'add <keyframe><key name="home" qpos="..."/></keyframe>'
        raise UserError(f"{path} has no pose to stand in: no keyframe 'home'", listed)
    return np.array(model.key("home" if "home" in names else 0).qpos)


def _feet(
    model: Any, home: np.ndarray[Any, Any], joints: list[int], names: tuple[str, ...], path: Path
) -> list[int]:
    """Return the geoms that are the feet, in the order of the legs.

    Without names they are the lowest spheres at or below the last joint of each leg.
    """
    import mujoco

    data = mujoco.MjData(model)
    data.qpos[:] = home
    mujoco.mj_kinematics(model, data)
    there = [model.geom(k).name for k in range(model.ngeom) if model.geom(k).name]
    hint = f"name four with --feet; geoms there: {', '.join(there) or 'none has a name'}"
    if names:
        missing = [name for name in names if name not in there]
        if missing or len(set(names)) != NUM_FEET:
            raise UserError(f"{path}: no four feet in --feet {','.join(names)}", hint)
        return [int(model.geom(name).id) for name in names]
    feet = []
    for last in joints[2::3]:
        spheres = [
            k
            for k in range(model.ngeom)
            if model.geom_type[k] == mujoco.mjtGeom.mjGEOM_SPHERE
            and _is_below(model, int(model.geom_bodyid[k]), int(model.jnt_bodyid[last]))
        ]
        if not spheres:
            leg = model.joint(last).name
            raise UserError(f"{path}: no foot is found below the joint {leg!r}", hint)
        feet.append(min(spheres, key=lambda k: float(data.geom_xpos[k, 2])))
    return feet


def _is_below(model: Any, body: int, ancestor: int) -> bool:
    while body not in (0, ancestor):
        body = int(model.body_parentid[body])
    return body == ancestor


def _simplify(spec: Any, model: Any, feet: list[int]) -> None:
    """Leave primitives alone, of which only the feet touch the floor, and add what is missing."""
    import mujoco

    geoms = list(spec.geoms)
    for k, name in zip(feet, _names(model, feet), strict=True):
        foot, body = geoms[k], geoms[k].parent
        for site in [one for one in spec.sites if one.name == name]:
            spec.delete(site)
        foot.name, foot.contype, foot.conaffinity, foot.condim = name, 0, 1, 3
        foot.priority, foot.group, foot.margin = 0, 0, 0
        size = [FOOT_RADIUS_SHARE * float(model.geom_size[k, 0]), 0, 0]
        body.add_site(name=name, pos=model.geom_pos[k], size=size, group=4)
    for sensor in list(spec.sensors):
        spec.delete(sensor)
    for k, geom in enumerate(geoms):
        if geom.type == mujoco.mjtGeom.mjGEOM_MESH or model.geom_bodyid[k] == 0:
            spec.delete(geom)  # the world's own floor too: ours takes its place
        elif k not in feet:
            geom.contype = geom.conaffinity = 0
            geom.group = 0
    for mesh in list(spec.meshes):
        spec.delete(mesh)
    for name in _names(model, feet):
        spec.add_sensor(
            name=name,
            type=mujoco.mjtSensor.mjSENS_TOUCH,
            objtype=mujoco.mjtObj.mjOBJ_SITE,
            objname=name,
        )
    _add_floor(spec)
    spec.option.timestep = TIMESTEP_S
    spec.option.integrator = mujoco.mjtIntegrator.mjINT_IMPLICITFAST
    spec.option.cone = mujoco.mjtCone.mjCONE_PYRAMIDAL
    spec.option.impratio = 1
    spec.option.iterations, spec.option.ls_iterations = 4, 8


def _names(model: Any, feet: list[int]) -> list[str]:
    """Return the names of the feet, or of their bodies where they have none."""
    return [model.geom(k).name or f"{model.body(model.geom_bodyid[k]).name}_foot" for k in feet]


def _add_floor(spec: Any) -> None:
    import mujoco

    spec.add_texture(
        name="mlscale_floor",
        type=mujoco.mjtTexture.mjTEXTURE_2D,
        builtin=mujoco.mjtBuiltin.mjBUILTIN_CHECKER,
        rgb1=[0.82, 0.84, 0.87],
        rgb2=[0.7, 0.73, 0.77],
        width=256,
        height=256,
    )
    material = spec.add_material(name="mlscale_floor", texrepeat=[2, 2], texuniform=True)
    material.textures[mujoco.mjtTextureRole.mjTEXROLE_RGB] = "mlscale_floor"
    world = spec.worldbody
    world.add_light(
        pos=[0, 0, 4],
        dir=[0.3, 0.4, -1],
        castshadow=False,
        type=mujoco.mjtLightType.mjLIGHT_DIRECTIONAL,
    )
    world.add_geom(
        name="mlscale_floor",
        type=mujoco.mjtGeom.mjGEOM_PLANE,
        size=[0, 0, 1],
        contype=1,
        conaffinity=0,
        condim=3,
        friction=[1, 0.02, 0.01],
        material="mlscale_floor",
    )


def _drive(
    spec: Any, model: Any, joints: list[int], home: np.ndarray[Any, Any], gains: Gains
) -> None:
    """Put an actuator that holds an angle on each joint, in order, and a keyframe for them."""
    import mujoco

    found = {int(model.actuator_trnid[k, 0]): k for k in range(model.nu)}
    for actuator in list(spec.actuators):
        spec.delete(actuator)
    for joint in joints:
        k, name = found[joint], model.joint(joint).name
        stiffness = STIFFNESS_PER_KG_M * float(model.body_mass.sum() * home[2])
        damping = DAMPING_SHARE_S * stiffness
        if model.actuator_biastype[k] == mujoco.mjtBias.mjBIAS_AFFINE:  # it holds an angle already
            stiffness, damping = model.actuator_gainprm[k, 0], -model.actuator_biasprm[k, 2]
        actuator = spec.add_actuator(
            name=name, target=name, trntype=mujoco.mjtTrn.mjTRN_JOINT, forcerange=_torques(model, k)
        )
        actuator.set_to_position(
            kp=float(gains.stiffness or stiffness), kv=float(gains.damping or damping)
        )
    for key in list(spec.keys):
        spec.delete(key)
    spec.add_key(name="home", qpos=home, ctrl=home[7:])


def _torques(model: Any, k: int) -> list[float]:
    """Return the least and the largest torque of an actuator, or none: [0, 0]."""
    import mujoco

    if model.actuator_forcelimited[k]:
        return [float(end) for end in model.actuator_forcerange[k]]
    is_motor = model.actuator_biastype[k] == mujoco.mjtBias.mjBIAS_NONE
    if is_motor and model.actuator_ctrllimited[k]:
        return [float(end * model.actuator_gear[k, 0]) for end in model.actuator_ctrlrange[k]]
    return [0.0, 0.0]


def _text_of(spec: Any) -> str:
    """Return the MJCF; compiling settles what was added."""
    spec.compile()
    return str(spec.to_xml())


def check_stands(robot: Robot, path: Path) -> None:
    """Check that a robot that holds its home pose keeps standing.

    Raises:
        UserError: It falls.
    """
    import torch

    from mlscale.rl.robots.observations import feel, has_fallen
    from mlscale.rl.robots.physics import CpuPhysics
    from mlscale.rl.robots.robot import CONTROL_STEP_S

    physics = CpuPhysics(robot, 1, threads=1)
    home_12 = torch.from_numpy(robot.home_12).float()[None]
    down_13 = torch.tensor([[0.0, 0.0, -1.0]])
    for _ in range(round(STAND_S / CONTROL_STEP_S)):
        diverged = physics.step(home_12)
        felt = feel(physics.states, down_13)
        if diverged.any() or has_fallen(physics.states, felt, robot.fallen_height).any():
            gains = f"{robot.stiffness_12[0]:.3g} and {robot.damping_12[0]:.3g}"
            raise UserError(
                f"{path} falls over in its home pose",
                f"its angles are wrong (degrees for radians?), or its gains, {gains}: see "
                "--stiffness and --damping",
            )
