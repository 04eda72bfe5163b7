"""Robot animations for HTML reports: joint and foot positions, drawn on a canvas.

`pack_motion` serializes a recorded motion at 0.14 kB per frame. `MOTION_PLAYER_SCRIPT` plays it:

    const player = robotPlayer(element);    // adds a canvas and controls
    player.show(motion, options);           // output of `pack_motion`; call again to switch
    // options: {title, gait: true to show the foot contact diagram}

A custom widget includes this script before its own. `build_motion_widget` builds a complete widget
for a few motions.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.report.assets import read_asset
from mlscale.core.report.blocks import ReportWidget
from mlscale.rl.robots.robot import NUM_FEET

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

    from mlscale.rl.robots.robot import Robot

NUM_KEYPOINTS = 1 + 4 * NUM_FEET
"""Skeleton keypoints: the base, then three joint bodies and the foot of each leg."""


MOTION_PLAYER_SCRIPT = read_asset("mlscale.rl.robots", "motion.js")
MOTION_PLAYER_STYLE = read_asset("mlscale.rl.robots", "motion.css")


def compute_keypoints(robot: Robot, qpos_T19: NDArray[np.float64]) -> NDArray[np.float64]:
    """Compute the (T, 17, 3) positions of the base, joints and feet by forward kinematics."""
    import mujoco

    model, data = robot.model, mujoco.MjData(robot.model)
    bodies = model.jnt_bodyid[model.actuator_trnid[:, 0]].reshape(NUM_FEET, 3)
    feet = [model.geom(name).id for name in robot.feet]
    points = np.empty((len(qpos_T19), NUM_KEYPOINTS, 3))
    for t, qpos_19 in enumerate(qpos_T19):
        data.qpos[:] = qpos_19
        mujoco.mj_kinematics(model, data)
        points[t, 0] = data.xpos[1]
        legs = points[t, 1:].reshape(NUM_FEET, 4, 3)
        legs[:, :3], legs[:, 3] = data.xpos[bodies], data.geom_xpos[feet]
    return points


def pack_motion(
    robot: Robot,
    qpos_T19: NDArray[np.float64],
    contacts_T4: NDArray[np.bool_],
    *,
    fps: float,
    slope: float = 0.0,
    captions: Mapping[int, str] | None = None,
) -> dict[str, Any]:
    """Serialize a recorded motion as JSON-compatible data for the player script.

    Args:
        robot: The robot that was simulated.
        qpos_T19: MuJoCo `qpos` of each frame.
        contacts_T4: Whether each foot touches the ground in each frame.
        fps: Frames per second.
        slope: Ground slope in radians, uphill along x.
        captions: Caption text, keyed by the frame at which it first appears.
    """
    points = compute_keypoints(robot, qpos_T19)
    points[..., :2] -= points[0, 0, :2]
    millimeters = np.clip(np.round(1000 * points), -(2**15), 2**15 - 1).astype("<i2")
    return {
        "num": len(points),
        "fps": fps,
        "points": base64.b64encode(millimeters.tobytes()).decode(),
        "down": "".join(f"{_to_bitmask(contacts_4):x}" for contacts_4 in contacts_T4),
        "feet": list(robot.feet),
        "slope": slope,
        "texts": {str(start): text for start, text in (captions or {}).items()},
    }


def _to_bitmask(contacts_4: NDArray[np.bool_]) -> int:
    return sum(int(down) << k for k, down in enumerate(contacts_4))


def build_motion_widget(name: str, motions: Mapping[str, Mapping[str, Any]]) -> ReportWidget:
    """Build a report widget with element ID `name` that plays `pack_motion` outputs by title."""
    script = f"{MOTION_PLAYER_SCRIPT}\nplayMotions({name!r});\n"
    return ReportWidget(
        name=name, data={"motions": motions}, script=script, style=MOTION_PLAYER_STYLE
    )
