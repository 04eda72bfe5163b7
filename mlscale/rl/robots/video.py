"""Pictures of a robot for a film, drawn by MuJoCo without a screen."""

from __future__ import annotations

import importlib.util
import os
import sys
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError, one_line

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

    from mlscale.rl.robots.robot import Robot

HEIGHT, WIDTH = 360, 480
NO_GL = (
    "on Debian: apt install libegl1 libegl-mesa0 libgl1-mesa-dri; "
    "the run's report.html shows the motion anyway"
)


def choose_gl() -> None:
    """Let MuJoCo draw in memory where there is no screen; call it before anything imports it.

    Raises:
        UserError: MuJoCo does not know the `MUJOCO_GL` of the environment, or cannot load it.
    """
    if sys.platform == "linux" and not os.environ.get("DISPLAY"):
        os.environ.setdefault("MUJOCO_GL", "egl")
    try:
        import mujoco  # noqa: F401 - it looks for OpenGL when it is imported
    except Exception as error:  # noqa: BLE001 - each way of OpenGL fails with errors of its own
        raise _no_gl(error) from None


def draw_robot(
    robot: Robot, positions: Iterator[NDArray[np.float64]], slope: float = 0.0
) -> Iterator[NDArray[np.uint8]]:
    """Yield a picture (H, W, 3) for each of a robot's positions, the camera going with it.

    Args:
        robot: Which.
        positions: (19,) each, as MuJoCo has them.
        slope: Of the floor, uphill along x, in radians.

    Raises:
        UserError: The extra is missing, or there is no OpenGL here.
    """
    if importlib.util.find_spec("OpenGL") is None:
        raise UserError("a film needs the extra 'video'", "pip install 'mlscale[video]'")
    import mujoco

    scene = Scene(robot, slope)
    scene.model.vis.global_.offwidth, scene.model.vis.global_.offheight = WIDTH, HEIGHT
    camera = mujoco.MjvCamera()
    camera.distance, camera.azimuth, camera.elevation = 1.5, 125, -14
    try:
        renderer = mujoco.Renderer(scene.model, HEIGHT, WIDTH)
    except Exception as error:  # noqa: BLE001 - each way of OpenGL fails with errors of its own
        raise _no_gl(error) from None
    with renderer:
        for qpos_19 in positions:
            scene.pose(qpos_19)
            camera.lookat[:] = scene.data.qpos[:3] - [0, 0, 0.1]
            renderer.update_scene(scene.data, camera)
            yield renderer.render().copy()


def _no_gl(error: Exception) -> UserError:
    return UserError(f"no OpenGL to draw with: {one_line(error)}", NO_GL)


class Scene:
    """A robot on a floor that is really tilted, where the physics tilts gravity.

    Args:
        robot: Which.
        slope: Of the floor, uphill along x, in radians.
    """

    def __init__(self, robot: Robot, slope: float) -> None:
        import mujoco

        self._turn_4 = np.array([np.cos(slope / 2), 0, -np.sin(slope / 2), 0])
        spec = mujoco.MjSpec.from_string(robot.xml)
        for geom in spec.geoms:
            if geom.type == mujoco.mjtGeom.mjGEOM_PLANE:
                geom.quat = self._turn_4  # a compiled model would not look at another one
        self.model = spec.compile()
        self.data = mujoco.MjData(self.model)

    def pose(self, qpos_19: NDArray[np.float64]) -> None:
        """Put the robot where the physics has it, (19,), seen from the floor."""
        import mujoco

        data = self.data
        data.qpos[:] = qpos_19
        mujoco.mju_rotVecQuat(data.qpos[:3], qpos_19[:3], self._turn_4)
        mujoco.mju_mulQuat(data.qpos[3:7], self._turn_4, qpos_19[3:7])
        mujoco.mj_forward(self.model, data)
