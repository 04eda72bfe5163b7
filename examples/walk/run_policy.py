"""Run an exported locomotion policy in plain MuJoCo, using only the ONNX file's metadata.

Requires `mujoco`, `numpy` and `onnxruntime`, but not mlscale. The `tiny` preset only checks the
setup: omit it to train a robot that walks.

    mlscale walk train --preset tiny --out runs/walk
    mlscale walk export runs/walk --out runs/walk-onnx
    python examples/walk/run_policy.py runs/walk-onnx --command 0.5 0 0 --stairs 0.05

`Controller` contains everything that a port to another simulator or to hardware must reproduce.
"""

import argparse
import math
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

# ONNX Runtime reads this when it is imported, and otherwise sends usage data.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

import mujoco
import numpy as np
import onnxruntime

NUM_STAIRS, STAIRS_START_M, TREAD_M, LANDING_M = 8, 0.775, 0.31, 20.0
RAY_START_M = 1.0
"""Rays start this far above the base, so that they also hit steps that are higher than it."""
TERRAIN_GROUP_MASK = np.array([1, 0, 0, 0, 0, 0], np.uint8)
CONTACT_FIELDS = (
    "contype", "conaffinity", "condim", "priority", "friction", "solref", "solimp", "margin", "gap",
)  # fmt: skip
EMPTY_SPEC = mujoco.MjSpec()
"""Provides MuJoCo's defaults for added elements, which would otherwise inherit the file's."""


class Policy:
    """An exported policy and its metadata, in either layout."""

    def __init__(self, path: Path) -> None:
        if not path.is_file() or path.suffix != ".onnx":
            raise ValueError(f"no ONNX file at {path}; create one with `mlscale walk export`")
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])
        self.metadata = self.session.get_modelmeta().custom_metadata_map
        if "control_dt" not in self.metadata:
            raise ValueError(f"{path} has no control_dt metadata; run `mlscale walk export` again")
        self.joint_names = self.metadata["joint_names"].split(",")
        self.control_dt = float(self.metadata["control_dt"])

    def get_array(self, key: str) -> np.ndarray:
        """Parse a comma-separated metadata value."""
        return np.array(self.metadata[key].split(","), float)

    def __call__(self, observation: np.ndarray) -> np.ndarray:
        """Compute the action. The graph normalizes and clips its input, and clips its output."""
        inputs = {self.session.get_inputs()[0].name: observation[None].astype(np.float32)}
        return self.session.run(None, inputs)[0][0].astype(float)


class Controller:
    """Builds the observations of a simulated robot and converts actions to joint targets."""

    def __init__(self, policy: Policy, model: mujoco.MjModel) -> None:
        self.policy, self.model, self.data = policy, model, mujoco.MjData(model)
        joints = [model.joint(name) for name in policy.joint_names]
        self.qpos_ids = [joint.qposadr[0] for joint in joints]
        self.qvel_ids = [joint.dofadr[0] for joint in joints]
        base = model.body(model.body_rootid[joints[0].bodyid[0]])
        free_joint = model.joint(base.jntadr[0])
        # Views: position and quaternion; world-frame linear and body-frame angular velocity.
        self.base_pose = self.data.qpos[free_joint.qposadr[0] :][:7]
        self.base_velocity = self.data.qvel[free_joint.dofadr[0] :][:6]
        self.default_joint_pos = policy.get_array("default_joint_pos")
        self.action = np.zeros(len(joints))

        mujoco.mj_forward(model, self.data)
        ground = self.measure_ground_height(np.array([0.0, 0.0, 100.0]))
        self.base_pose[:3] = 0, 0, ground + float(policy.metadata["default_base_height"])
        self.base_pose[3:] = policy.get_array("default_base_quat")
        self.data.qpos[self.qpos_ids] = self.default_joint_pos

    def step(self, command: np.ndarray) -> None:
        """Run the policy once and simulate one control period."""
        self.action = self.policy(self.observe(command))
        offsets = self.policy.get_array("action_scale") * self.action
        self.data.ctrl[:] = self.default_joint_pos + offsets
        substeps = round(self.policy.control_dt / self.model.opt.timestep)
        mujoco.mj_step(self.model, self.data, substeps)

    def observe(self, command: np.ndarray) -> np.ndarray:
        """Concatenate the observation terms that the metadata lists."""
        world_to_base = self.get_base_rotation().T
        terms = {
            "base_lin_vel": world_to_base @ self.base_velocity[:3],
            "base_ang_vel": self.base_velocity[3:],
            "projected_gravity": world_to_base @ [0.0, 0.0, -1.0],
            "command": command,
            "joint_pos": self.data.qpos[self.qpos_ids] - self.default_joint_pos,
            "joint_vel": self.data.qvel[self.qvel_ids],
            "actions": self.action,
        }
        names = self.policy.metadata["observation_names"].split(",")
        if "height_scan" in names:
            terms["height_scan"] = self.scan_heights()
        scales = self.policy.get_array("observation_terms_scale")
        return np.concatenate([terms[name] * k for name, k in zip(names, scales, strict=True)])

    def scan_heights(self) -> np.ndarray:
        """Measure the base's height above each scan point, minus `height_scan_offset`."""
        rotation = self.get_base_rotation()
        yaw = math.atan2(rotation[1, 0], rotation[0, 0])
        forward, left = (self.policy.get_array(f"height_scan_{axis}") for axis in "xy")
        x = math.cos(yaw) * forward - math.sin(yaw) * left
        y = math.sin(yaw) * forward + math.cos(yaw) * left
        origins = self.base_pose[:3] + np.stack([x, y, np.full_like(x, RAY_START_M)], axis=1)
        ground = np.array([self.measure_ground_height(origin) for origin in origins])
        return self.base_pose[2] - ground - float(self.policy.metadata["height_scan_offset"])

    def measure_ground_height(self, origin: np.ndarray) -> float:
        """Return the height of the terrain below a point, or -inf if there is none."""
        down, geom_id = np.array([0.0, 0.0, -1.0]), np.zeros(1, np.int32)
        distance = mujoco.mj_ray(
            self.model, self.data, origin, down, TERRAIN_GROUP_MASK, True, -1, geom_id
        )
        return origin[2] - distance if distance >= 0 else -math.inf

    def get_base_rotation(self) -> np.ndarray:
        """Return the rotation matrix from the base frame to the world frame."""
        rotation = np.zeros(9)
        mujoco.mju_quat2Mat(rotation, self.base_pose[3:])
        return rotation.reshape(3, 3)

    def has_fallen(self) -> bool:
        """Return whether the base is tilted by over 60 degrees or is close to the ground."""
        height = self.base_pose[2] - self.measure_ground_height(self.base_pose[:3].copy())
        standing_height = float(self.policy.metadata["default_base_height"])
        return self.get_base_rotation()[2, 2] < 0.5 or height < 0.35 * standing_height


def build_model(policy: Policy, path: Path, step_height: float = 0.0) -> mujoco.MjModel:
    """Load a robot or scene, and add the policy's PD controllers, a floor and optional stairs."""
    spec = mujoco.MjSpec.from_file(str(path))
    missing = [name for name in policy.joint_names if spec.joint(name) is None]
    if missing:
        raise ValueError(f"joints not found in {path}: {', '.join(missing)}")
    for actuator in spec.actuators:  # Keep the rotor inertia and damping of the file's actuators.
        if actuator.target in policy.joint_names:
            joint, gear = spec.joint(actuator.target), actuator.gear[0]
            joint.armature += gear**2 * actuator.armature
            joint.damping += gear**2 * actuator.damping
    for element in [*spec.keys, *spec.sensors, *spec.actuators]:
        spec.delete(element)
    base = spec.joint(policy.joint_names[0]).parent
    while base.parent.name != "world" and not has_free_joint(base):
        base = base.parent
    if not base.joints:
        base.add_freejoint()
    if not has_free_joint(base):
        raise ValueError(f"the root body in {path} must have a free joint, or no joint")
    add_pd_actuators(spec, policy)
    add_terrain(spec, step_height)
    # As in training, integrate the D term implicitly. The timestep must divide the control period.
    spec.option.integrator = mujoco.mjtIntegrator.mjINT_IMPLICITFAST
    timestep = min(spec.option.timestep, float(policy.metadata["physics_dt"]))
    spec.option.timestep = policy.control_dt / math.ceil(policy.control_dt / timestep - 1e-6)
    model = spec.compile()

    # Rays must hit only the terrain: make it the only member of geom group 0.
    root_id = model.body_rootid[model.joint(policy.joint_names[0]).bodyid[0]]
    is_robot = model.body_rootid[model.geom_bodyid] == root_id
    collides = (model.geom_contype | model.geom_conaffinity) != 0
    collides[[*model.pair_geom1, *model.pair_geom2]] = True
    model.geom_group[model.geom_group == 0] = 1
    model.geom_group[collides & ~is_robot] = 0
    warn_if_joints_differ(policy, model)
    return model


def has_free_joint(body: mujoco.MjsBody) -> bool:
    """Return whether a body is a floating base."""
    return any(joint.type == mujoco.mjtJoint.mjJNT_FREE for joint in body.joints)


def add_pd_actuators(spec: mujoco.MjSpec, policy: Policy) -> None:
    """Drive each joint with `clip(kp * (clip(target) - q) - kd * qd)` at every physics step."""
    keys = ("stiffness", "damping", "target_min", "target_max", "torque_min", "torque_max")
    columns = [policy.get_array(f"joint_{key}") for key in keys]
    for name, kp, kd, *limits in zip(policy.joint_names, *columns, strict=True):
        actuator = spec.add_actuator(EMPTY_SPEC.default, target=name)
        actuator.trntype = mujoco.mjtTrn.mjTRN_JOINT
        actuator.set_to_position(kp=kp, kv=kd)
        actuator.ctrllimited = actuator.forcelimited = mujoco.mjtLimited.mjLIMITED_TRUE
        actuator.ctrlrange, actuator.forcerange = limits[:2], limits[2:]


def add_terrain(spec: mujoco.MjSpec, step_height: float) -> None:
    """Add a floor if there is none, and a staircase along x with the floor's contact parameters."""
    plane, all_bits = mujoco.mjtGeom.mjGEOM_PLANE, 2**31 - 1
    floor = next((geom for geom in spec.geoms if geom.type == plane), None)
    if floor is None:
        floor = spec.worldbody.add_geom(EMPTY_SPEC.default, type=plane)
        floor.contype = floor.conaffinity = all_bits
        spec.worldbody.add_light(pos=[0, 0, 4], type=mujoco.mjtLightType.mjLIGHT_DIRECTIONAL)
    floor.size = [0, 0, 1]  # Rays miss a plane beyond its size, although contacts do not.
    if not step_height:
        return
    if floor.name and any(floor.name in (pair.geomname1, pair.geomname2) for pair in spec.pairs):
        raise ValueError("--stairs does not support files that list floor contacts in <pair>")
    # One box per step. Descending stairs start from a platform below the robot.
    edges = [STAIRS_START_M + k * TREAD_M for k in range(NUM_STAIRS)]
    edges = [-LANDING_M, *edges, edges[-1] + LANDING_M]
    for k in range(NUM_STAIRS + 1):
        height = step_height * (k if step_height > 0 else k - NUM_STAIRS)
        if height > 0:
            spec.worldbody.add_geom(
                EMPTY_SPEC.default,
                type=mujoco.mjtGeom.mjGEOM_BOX,
                pos=[(edges[k] + edges[k + 1]) / 2, 0, floor.pos[2] + height / 2],
                size=[(edges[k + 1] - edges[k]) / 2, LANDING_M, height / 2],
                rgba=[0.6, 0.6 + 0.1 * (k % 2), 0.7, 1],
                **{field: getattr(floor, field) for field in CONTACT_FIELDS},
            )


def warn_if_joints_differ(policy: Policy, model: mujoco.MjModel) -> None:
    """Warn if the passive joint dynamics differ from those that the policy was trained with."""
    dofs = [model.joint(name).dofadr[0] for name in policy.joint_names]
    root_ids = model.body_rootid[model.dof_bodyid]
    if np.count_nonzero(root_ids == root_ids[dofs[0]]) > 6 + len(dofs):
        print("warning: joints that were locked in training move freely here", file=sys.stderr)
    for key, values in (
        ("joint_passive_damping", model.dof_damping),
        ("joint_armature", model.dof_armature),
        ("joint_frictionloss", model.dof_frictionloss),
    ):
        if not np.allclose(values[dofs], policy.get_array(key), rtol=1e-3):
            print(f"warning: the robot file differs from training in {key}", file=sys.stderr)


def show_in_viewer(controller: Controller, steps: range) -> Iterator[int]:
    """Yield the steps in real time while MuJoCo's viewer is open."""
    import mujoco.viewer

    with mujoco.viewer.launch_passive(controller.model, controller.data) as viewer:
        for step in steps:
            deadline = time.monotonic() + controller.policy.control_dt
            yield step
            viewer.cam.lookat = controller.base_pose[:3]
            viewer.sync()
            if not viewer.is_running():
                return
            time.sleep(max(0.0, deadline - time.monotonic()))


def parse_args() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("export", type=Path, help="output directory of `mlscale walk export`, or an ONNX file")
    add("--robot", type=Path, help="MJCF robot or scene (default: robot.xml next to the policy)")
    add(
        "--command",
        type=float,
        nargs=3,
        default=[0.5, 0.0, 0.0],
        metavar=("VX", "VY", "YAW_RATE"),
        help="velocity command in m/s, m/s and rad/s (default: 0.5 0 0)",
    )
    add("--seconds", type=float, default=10.0, help="simulated time (default: 10)")
    add(
        "--stairs",
        type=float,
        default=0.0,
        metavar="HEIGHT",
        help=f"add {NUM_STAIRS} steps of this height in meters; negative values descend",
    )
    add("--viewer", action="store_true", help="show the simulation in MuJoCo's viewer")
    args = parser.parse_args()
    if not np.isfinite([*args.command, args.seconds, args.stairs]).all() or args.seconds <= 0:
        parser.error("all values must be finite, and --seconds must be positive")
    return args


def main() -> int:
    """Simulate the robot and print how far it walked. Return 1 if it fell."""
    args = parse_args()
    path = args.export / "policy.onnx" if args.export.is_dir() else args.export
    try:
        policy = Policy(path)
        model = build_model(policy, args.robot or path.with_name("robot.xml"), args.stairs)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    # Without this flag, MuJoCo restarts a diverged simulation from the initial pose.
    model.opt.disableflags |= mujoco.mjtDisableBit.mjDSBL_AUTORESET
    controller = Controller(policy, model)
    start = controller.base_pose[:3].copy()
    steps, fell = range(math.ceil(args.seconds / policy.control_dt - 1e-6)), False
    for _ in show_in_viewer(controller, steps) if args.viewer else steps:
        controller.step(np.array(args.command))
        diverged = controller.data.warning[mujoco.mjtWarning.mjWARN_BADQACC].number > 0
        if fell := diverged or controller.has_fallen():
            break
    x, y, z = controller.base_pose[:3] - start
    print(f"{'fell' if fell else 'upright'} after {controller.data.time:.2f} s")
    print(f"displacement: {x:.2f} m forward, {y:.2f} m left, {z:.2f} m up")
    return int(fell)


if __name__ == "__main__":
    sys.exit(main())
