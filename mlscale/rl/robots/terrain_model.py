"""The MuJoCo model that `walk` simulates: a robot with gait sensors and, optionally, terrain.

Static boxes for a whole terrain would make collision detection slow, and every robot has its own
terrain. Each robot's world therefore holds only a square window of mocap boxes, which is moved to
the columns around the robot before every control step.
"""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.rl.robots.physics import BASE_BODY_ID
from mlscale.rl.robots.robot import CONTROL_STEP_S, NUM_FEET

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.rl.robots.robot import Floats, Robot
    from mlscale.rl.robots.terrain import TerrainShape

MAX_BASE_SPEED_M_S = 2.0
"""Speed for which the window leaves a margin, since it is fixed during a control step."""
LEG_REACH_FRACTION = 0.8
"""Largest horizontal distance from a hip to its foot, as a fraction of the leg's length.

A walking robot reaches about 0.6.
"""
FLOOR_CONTACT_ATTRIBUTES = (
    "contype",
    "conaffinity",
    "condim",
    "priority",
    "friction",
    "solref",
    "solimp",
    "margin",
    "gap",
)


class GaitSensors(NamedTuple):
    """Foot kinematics and unwanted contacts, measured in the last physics substep.

    Attributes:
        foot_positions_N43: World-frame positions of the foot centers.
        foot_velocities_N43: World-frame velocities of the foot centers.
        collisions_N: Whether any part other than a foot touches the ground.
    """

    foot_positions_N43: Tensor
    foot_velocities_N43: Tensor
    collisions_N: Tensor


class TerrainWindow(NamedTuple):
    """The boxes that follow a robot.

    Attributes:
        offsets_B2: Cell offset of each box from the cell under the base.
        half_depth: Distance from the center of a box to its top face, in meters.
    """

    offsets_B2: Floats
    half_depth: float


def make_terrain_window(robot: Robot, shape: TerrainShape) -> TerrainWindow:
    """Return the smallest window that covers the ground within the robot's reach."""
    radius = math.ceil(
        (compute_reach(robot) + MAX_BASE_SPEED_M_S * CONTROL_STEP_S) / shape.cell_size
    )
    offsets_B2 = np.indices((2 * radius + 1, 2 * radius + 1)).reshape(2, -1).T - radius
    return TerrainWindow(offsets_B2.astype(float), max(shape.cell_size / 2, shape.max_step_height))


def compute_home_kinematics(robot: Robot) -> Any:
    """Return an `MjData` with the positions of the standing pose."""
    import mujoco

    data = mujoco.MjData(robot.model)
    data.qpos[:] = robot.home_19
    mujoco.mj_kinematics(robot.model, data)
    return data


def compute_reach(robot: Robot) -> float:
    """Return the largest horizontal distance from the base at which a foot can touch the ground."""
    data = compute_home_kinematics(robot)
    feet_43 = data.geom_xpos[[robot.model.geom(name).id for name in robot.feet]]
    anchors_433 = data.xanchor[robot.model.actuator_trnid[:, 0]].reshape(NUM_FEET, 3, 3)
    hips_43, knees_43 = anchors_433[:, 1], anchors_433[:, 2]
    lengths_4 = np.linalg.norm(knees_43 - hips_43, axis=1) + np.linalg.norm(
        feet_43 - knees_43, axis=1
    )
    hip_distances_4 = np.linalg.norm(hips_43[:, :2] - robot.home_19[:2], axis=1)
    return float((hip_distances_4 + LEG_REACH_FRACTION * lengths_4).max())


def compute_stance_radius(robot: Robot) -> float:
    """Return the largest horizontal distance from the base to a foot in the standing pose."""
    data = compute_home_kinematics(robot)
    feet_43 = data.geom_xpos[[robot.model.geom(name).id for name in robot.feet]]
    return float(np.linalg.norm(feet_43[:, :2] - robot.home_19[:2], axis=1).max())


def build_simulated_robot(robot: Robot, shape: TerrainShape | None = None) -> Robot:
    """Return the robot with gait sensors, and with a window instead of its floor if on terrain."""
    import mujoco

    spec = mujoco.MjSpec.from_string(robot.xml)
    _add_gait_sensors(spec, robot)
    if shape is not None:
        window = make_terrain_window(robot, shape)
        floor = next(geom for geom in spec.geoms if geom.type == mujoco.mjtGeom.mjGEOM_PLANE)
        contact = {name: getattr(floor, name) for name in FLOOR_CONTACT_ATTRIBUTES}
        size = [shape.cell_size / 2, shape.cell_size / 2, window.half_depth]
        for x, y in window.offsets_B2 * shape.cell_size:
            body = spec.worldbody.add_body(mocap=True, pos=[x, y, -window.half_depth])
            body.add_geom(type=mujoco.mjtGeom.mjGEOM_BOX, size=size, **contact)
        spec.delete(floor)
    return dataclasses.replace(robot, model=spec.compile())


def _add_gait_sensors(spec: Any, robot: Robot) -> None:
    """Append the sensors that `parse_gait_sensors` reads."""
    import mujoco

    sensor_types, geom_type = mujoco.mjtSensor, mujoco.mjtObj.mjOBJ_GEOM
    for sensor_type in (sensor_types.mjSENS_FRAMEPOS, sensor_types.mjSENS_FRAMELINVEL):
        for name in robot.feet:
            spec.add_sensor(type=sensor_type, objtype=geom_type, objname=name)
    base = spec.bodies[BASE_BODY_ID]
    base.name = base.name or "mlscale_base"
    count_contacts = [1 << int(mujoco.mjtConDataField.mjCONDATA_FOUND), 0, 1]
    targets = [(geom_type, name) for name in robot.feet] + [(mujoco.mjtObj.mjOBJ_XBODY, base.name)]
    for object_type, name in targets:
        spec.add_sensor(
            type=sensor_types.mjSENS_CONTACT,
            objtype=object_type,
            objname=name,
            intprm=count_contacts,
        )


def parse_gait_sensors(sensors_NS: Tensor) -> GaitSensors:
    """Split the sensor readings of a model from `build_simulated_robot`."""
    end = -(NUM_FEET + 1)  # the contact counts come last
    start = end - 2 * NUM_FEET * 3
    kinematics_N243 = sensors_NS[:, start:end].reshape(-1, 2, NUM_FEET, 3)
    foot_contacts_N4, all_contacts_N = sensors_NS[:, end:-1], sensors_NS[:, -1]
    return GaitSensors(
        foot_positions_N43=kinematics_N243[:, 0],
        foot_velocities_N43=kinematics_N243[:, 1],
        collisions_N=all_contacts_N > foot_contacts_N4.sum(dim=1),
    )
