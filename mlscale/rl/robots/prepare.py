"""Conversion of a third-party quadruped's MJCF to the form that `robot.parse_robot` expects.

Meshes are removed, only the feet collide with the floor, motors become position actuators, and a
floor, a light and touch sensors are added. Masses, joints and joint friction are preserved.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.errors import UserError
from mlscale.core.inputs import track_inputs
from mlscale.rl.robots.observations import compute_body_frame_state, has_fallen
from mlscale.rl.robots.physics import CpuPhysics
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET, NUM_JOINTS, parse_robot

if TYPE_CHECKING:
    from pathlib import Path

    from mlscale.rl.robots.robot import Robot

TIMESTEP_S = 0.005
TOUCH_SITE_RADIUS_SCALE = 1.35
"""Radius of a touch sensor's site, relative to the radius of its foot."""
STANDING_CHECK_S = 2.0
INCLUDE_PATTERN = re.compile(r"""<include\s+file\s*=\s*["']([^"']+)["']""")
STIFFNESS_PER_KG_M = 10.0
"""Default stiffness for motor joints: 35 N m/rad for a Unitree Go1 (12.7 kg, 0.27 m tall)."""
DAMPING_TO_STIFFNESS_S = 1 / 70
"""Default damping for motor joints, as a ratio to their stiffness, in seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PdGains:
    """PD gains of the joints; None uses the MJCF's value or derives one from the robot's mass.

    Attributes:
        stiffness: Proportional gain, in N m/rad.
        damping: Derivative gain, in N m s/rad.
    """

    stiffness: float | None = None
    damping: float | None = None


def prepare_robot(path: Path, *, feet: tuple[str, ...] = (), gains: PdGains = PdGains()) -> Robot:
    """Load a quadruped from an MJCF file and simplify it for training.

    Args:
        path: Path of the MJCF file.
        feet: Names of the foot geoms. Default: the lowest sphere of each leg.
        gains: PD gains applied to all joints.

    Raises:
        UserError: The file cannot be loaded, does not have 12 actuated joints or a home pose, has
            no identifiable feet, or the robot falls over in its home pose.
    """
    import mujoco

    if not path.is_file():
        raise UserError(f"robot file not found: {path}")
    mujoco.set_mju_user_warning(lambda _: None)  # avoids a log file in the working directory
    try:
        spec = mujoco.MjSpec.from_file(str(path))
        model = spec.compile()
    except (ValueError, OSError) as error:
        raise UserError(f"MuJoCo cannot load {path}: {_format_mujoco_error(error)}") from None
    track_inputs(_list_source_files(path, spec))
    joints = _find_actuated_joints(model, path)
    home = _get_home_qpos(model, path)
    foot_geoms = _find_foot_geoms(model, home, joints, feet, path)
    _simplify_model(spec, model, foot_geoms)
    _add_position_actuators(spec, model, joints, home, gains)
    try:
        robot = parse_robot(_to_xml(spec))
    except ValueError as error:
        raise UserError(
            f"cannot simplify the robot in {path}: {_format_mujoco_error(error)}"
        ) from None
    check_robot_stands(robot, path)
    return robot


def _list_source_files(path: Path, spec: Any) -> list[Path]:
    """List an MJCF file, its includes, and its meshes (which determine inertias)."""
    files = [path]
    for file in files:  # grows as includes are found
        for name in INCLUDE_PATTERN.findall(file.read_text("utf-8", "replace")):
            candidates = (path.parent / name, file.parent / name)
            files += [
                new for new in dict.fromkeys(candidates) if new.is_file() and new not in files
            ]
    return files + [path.parent / spec.meshdir / mesh.file for mesh in spec.meshes if mesh.file]


def _format_mujoco_error(error: BaseException) -> str:
    """Join a multi-line MuJoCo error into one line, keeping the location in its later lines."""
    return " ".join(str(error).split()).removeprefix("Error: ")


def _find_actuated_joints(model: Any, path: Path) -> list[int]:
    """Return the IDs of the 12 actuated hinge joints in file order, validating the joint layout."""
    import mujoco

    is_hinge = model.jnt_type == mujoco.mjtJoint.mjJNT_HINGE
    drives = model.actuator_trntype == mujoco.mjtTrn.mjTRN_JOINT
    actuated = sorted({int(joint) for joint in model.actuator_trnid[drives, 0] if is_hinge[joint]})
    if len(actuated) != NUM_JOINTS or model.nu != NUM_JOINTS or model.njnt != NUM_JOINTS + 1:
        raise UserError(
            f"{path} has {len(actuated)} actuated hinge joints and {model.njnt} joints in total",
            f"a quadruped needs {NUM_JOINTS} actuated hinges (three per leg) and a free joint at "
            "its base",
        )
    if model.jnt_type[0] != mujoco.mjtJoint.mjJNT_FREE:
        raise UserError(
            f"{path}: the robot's base is not a floating base",
            "add a <freejoint/> to the base body",
        )
    return actuated


def _get_home_qpos(model: Any, path: Path) -> np.ndarray[Any, Any]:
    """Return the `qpos` of the keyframe named `home`, or of the only keyframe."""
    names = [model.key(k).name for k in range(model.nkey)]
    if "home" not in names and len(names) != 1:
        hint = f"available keyframes: {', '.join(names)}"
        if not names:
            hint = 'add <keyframe><key name="home" qpos="..."/></keyframe>'
        raise UserError(f"{path} has no keyframe 'home' that defines the standing pose", hint)
    return np.array(model.key("home" if "home" in names else 0).qpos)


def _find_foot_geoms(
    model: Any, home: np.ndarray[Any, Any], joints: list[int], names: tuple[str, ...], path: Path
) -> list[int]:
    """Return the geom IDs of the feet, in leg order.

    If `names` is empty, each foot is the lowest sphere attached at or below a leg's last joint.
    """
    import mujoco

    data = mujoco.MjData(model)
    data.qpos[:] = home
    mujoco.mj_kinematics(model, data)
    available = [model.geom(k).name for k in range(model.ngeom) if model.geom(k).name]
    hint = f"specify four geoms with --feet; named geoms: {', '.join(available) or 'none'}"
    if names:
        missing = [name for name in names if name not in available]
        if missing or len(set(names)) != NUM_FEET:
            raise UserError(
                f"{path}: --feet {','.join(names)} must name four distinct existing geoms", hint
            )
        return [int(model.geom(name).id) for name in names]
    feet = []
    for last in joints[2::3]:
        spheres = [
            k
            for k in range(model.ngeom)
            if model.geom_type[k] == mujoco.mjtGeom.mjGEOM_SPHERE
            and _is_descendant(model, int(model.geom_bodyid[k]), int(model.jnt_bodyid[last]))
        ]
        if not spheres:
            leg = model.joint(last).name
            raise UserError(f"{path}: no foot sphere found below joint {leg!r}", hint)
        feet.append(min(spheres, key=lambda k: float(data.geom_xpos[k, 2])))
    return feet


def _is_descendant(model: Any, body: int, ancestor: int) -> bool:
    while body not in (0, ancestor):
        body = int(model.body_parentid[body])
    return body == ancestor


def _simplify_model(spec: Any, model: Any, feet: list[int]) -> None:
    """Remove meshes, restrict collisions to the feet, and add touch sensors and a floor."""
    import mujoco

    geoms = list(spec.geoms)
    for k, name in zip(feet, _get_foot_names(model, feet), strict=True):
        foot, body = geoms[k], geoms[k].parent
        for site in [site for site in spec.sites if site.name == name]:
            spec.delete(site)
        foot.name, foot.contype, foot.conaffinity, foot.condim = name, 0, 1, 3
        foot.priority, foot.group, foot.margin = 0, 0, 0
        size = [TOUCH_SITE_RADIUS_SCALE * float(model.geom_size[k, 0]), 0, 0]
        body.add_site(name=name, pos=model.geom_pos[k], size=size, group=4)
    for sensor in list(spec.sensors):
        spec.delete(sensor)
    for k, geom in enumerate(geoms):
        if geom.type == mujoco.mjtGeom.mjGEOM_MESH or model.geom_bodyid[k] == 0:
            spec.delete(geom)  # includes the original floor, replaced below
        elif k not in feet:
            geom.contype = geom.conaffinity = 0
            geom.group = 0
    for mesh in list(spec.meshes):
        spec.delete(mesh)
    for name in _get_foot_names(model, feet):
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


def _get_foot_names(model: Any, feet: list[int]) -> list[str]:
    """Return each foot geom's name, deriving one from its body if it is unnamed."""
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


def _add_position_actuators(
    spec: Any, model: Any, joints: list[int], home: np.ndarray[Any, Any], gains: PdGains
) -> None:
    """Replace the actuators with one position actuator per joint, and add the home keyframe."""
    import mujoco

    actuator_ids = {int(model.actuator_trnid[k, 0]): k for k in range(model.nu)}
    for actuator in list(spec.actuators):
        spec.delete(actuator)
    for joint in joints:
        k, name = actuator_ids[joint], model.joint(joint).name
        stiffness = STIFFNESS_PER_KG_M * float(model.body_mass.sum() * home[2])
        damping = DAMPING_TO_STIFFNESS_S * stiffness
        if model.actuator_biastype[k] == mujoco.mjtBias.mjBIAS_AFFINE:  # already a position servo
            stiffness, damping = model.actuator_gainprm[k, 0], -model.actuator_biasprm[k, 2]
        actuator = spec.add_actuator(
            name=name,
            target=name,
            trntype=mujoco.mjtTrn.mjTRN_JOINT,
            forcerange=_get_torque_range(model, k),
        )
        actuator.set_to_position(
            kp=float(gains.stiffness or stiffness), kv=float(gains.damping or damping)
        )
    for key in list(spec.keys):
        spec.delete(key)
    spec.add_key(name="home", qpos=home, ctrl=home[7:])


def _get_torque_range(model: Any, k: int) -> list[float]:
    """Return an actuator's [min, max] torque, or [0, 0] if it is unlimited."""
    import mujoco

    if model.actuator_forcelimited[k]:
        return [float(end) for end in model.actuator_forcerange[k]]
    is_motor = model.actuator_biastype[k] == mujoco.mjtBias.mjBIAS_NONE
    if is_motor and model.actuator_ctrllimited[k]:
        return [float(end * model.actuator_gear[k, 0]) for end in model.actuator_ctrlrange[k]]
    return [0.0, 0.0]


def _to_xml(spec: Any) -> str:
    """Compile the spec to resolve the added elements, and return its MJCF."""
    spec.compile()
    return str(spec.to_xml())


def check_robot_stands(robot: Robot, path: Path) -> None:
    """Check that the robot stays upright while holding its home pose.

    Raises:
        UserError: The robot falls or the simulation diverges.
    """
    import torch

    physics = CpuPhysics(robot, 1, threads=1)
    home_12 = torch.from_numpy(robot.home_12).float()[None]
    down_13 = torch.tensor([[0.0, 0.0, -1.0]])
    for _ in range(round(STANDING_CHECK_S / CONTROL_STEP_S)):
        diverged = physics.step(home_12)
        body = compute_body_frame_state(physics.states, down_13)
        if diverged.any() or has_fallen(physics.states, body, robot.fallen_height).any():
            gains = f"{robot.stiffness_12[0]:.3g} and {robot.damping_12[0]:.3g}"
            raise UserError(
                f"{path} falls over in its home pose",
                "check that the keyframe angles are in radians, or adjust --stiffness and "
                f"--damping (currently {gains})",
            )
