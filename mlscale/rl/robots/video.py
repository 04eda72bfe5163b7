"""Offscreen rendering of robot video frames with MuJoCo."""

from __future__ import annotations

import importlib.util
import os
import sys
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError, summarize_error

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from mlscale.rl.robots.robot import Robot

FRAME_HEIGHT, FRAME_WIDTH = 360, 480
OPENGL_HINT = (
    "on Debian, run: apt install libegl1 libegl-mesa0 libgl1-mesa-dri; the training run's "
    "report.html shows the motion without OpenGL"
)


def configure_opengl() -> None:
    """Select headless EGL rendering if there is no display; call this before importing MuJoCo.

    Raises:
        UserError: MuJoCo does not recognize `MUJOCO_GL` or cannot load that backend.
    """
    if sys.platform == "linux" and not os.environ.get("DISPLAY"):
        os.environ.setdefault("MUJOCO_GL", "egl")
    try:
        import mujoco  # noqa: F401 - loads the OpenGL backend on import
    except Exception as error:  # noqa: BLE001 - each OpenGL backend raises different errors
        raise _make_opengl_error(error) from None


def render_frames(
    robot: Robot, positions: Iterator[NDArray[np.float64]], slope: float = 0.0
) -> Iterator[NDArray[np.uint8]]:
    """Yield an (H, W, 3) frame for each `qpos` (19,), with the camera tracking the robot.

    `slope` is the ground slope in radians, uphill along x.

    Raises:
        UserError: The `video` extra is not installed, or OpenGL is unavailable.
    """
    if importlib.util.find_spec("OpenGL") is None:
        raise UserError(
            "recording a video requires the 'video' extra", "pip install 'mlscale[video]'"
        )
    import mujoco

    scene = SlopeScene(robot, slope)
    scene.model.vis.global_.offwidth, scene.model.vis.global_.offheight = FRAME_WIDTH, FRAME_HEIGHT
    camera = mujoco.MjvCamera()
    camera.distance, camera.azimuth, camera.elevation = 1.5, 125, -14
    try:
        renderer = mujoco.Renderer(scene.model, FRAME_HEIGHT, FRAME_WIDTH)
    except Exception as error:  # noqa: BLE001 - each OpenGL backend raises different errors
        raise _make_opengl_error(error) from None
    with renderer:
        for qpos_19 in positions:
            scene.set_pose(qpos_19)
            camera.lookat[:] = scene.data.qpos[:3] - [0, 0, 0.1]
            renderer.update_scene(scene.data, camera)
            yield renderer.render().copy()


def _make_opengl_error(error: Exception) -> UserError:
    return UserError(
        f"cannot render video: OpenGL is unavailable: {summarize_error(error)}", OPENGL_HINT
    )


class SlopeScene:
    """Rendering scene with a tilted floor; the simulation tilts gravity instead.

    `slope` is in radians, uphill along x.
    """

    def __init__(self, robot: Robot, slope: float) -> None:
        import mujoco

        self._rotation_4 = np.array([np.cos(slope / 2), 0, -np.sin(slope / 2), 0])
        spec = mujoco.MjSpec.from_string(robot.xml)
        for geom in spec.geoms:
            if geom.type == mujoco.mjtGeom.mjGEOM_PLANE:
                geom.quat = self._rotation_4  # has no effect after compilation
        self.model = spec.compile()
        self.data = mujoco.MjData(self.model)

    def set_pose(self, qpos_19: NDArray[np.float64]) -> None:
        """Set the robot's pose from a (19,) `qpos` given in the ground frame."""
        import mujoco

        data = self.data
        data.qpos[:] = qpos_19
        mujoco.mju_rotVecQuat(data.qpos[:3], qpos_19[:3], self._rotation_4)
        mujoco.mju_mulQuat(data.qpos[3:7], self._rotation_4, qpos_19[3:7])
        mujoco.mj_forward(self.model, data)
