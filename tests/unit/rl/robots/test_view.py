import numpy as np
import pytest

from mlscale.rl.robots.terrain import TerrainTile
from mlscale.rl.robots.view import plan_camera

PATH_T2 = np.linspace([0, 0], [4, -2.5], 150)
RING_XY = np.maximum(np.abs(np.mgrid[-30:31, -30:31]).max(axis=0) - 1, 0)


def get_sight_lines(camera):
    """Return (S, T, 3) points between the camera and its target, in MuJoCo's convention."""
    azimuth, elevation_T = np.radians(camera.azimuth), np.radians(camera.elevation_T)
    horizontal_T2 = -np.outer(np.cos(elevation_T), [np.cos(azimuth), np.sin(azimuth)])
    backward_T3 = np.column_stack([horizontal_T2, np.sin(elevation_T)])
    return camera.lookat_T3 + np.linspace(0, camera.distance, 100)[:, None, None] * backward_T3


@pytest.mark.parametrize(
    "heights_XY",
    [0.1 * RING_XY, -0.1 * RING_XY, 0.3 * RING_XY, -0.3 * RING_XY, 0.15 * (RING_XY % 2)],
    ids=["up", "down", "steep up", "steep down", "ridges"],
)
def test_plan_camera_keeps_line_of_sight_above_terrain(heights_XY):
    camera = plan_camera(PATH_T2, 1.0, tile=TerrainTile(heights_XY, 0.31))
    points_ST3 = get_sight_lines(camera)
    i, j = (np.rint(points_ST3[..., k] / 0.31).astype(int) + 30 for k in (0, 1))
    assert (points_ST3[..., 2] > heights_XY[i, j]).all()
    assert np.abs(np.diff(camera.elevation_T)).max() < 2


@pytest.mark.parametrize("degrees", [-45, 0, 45])
def test_plan_camera_views_slope_from_downhill_side(degrees):
    points_ST3 = get_sight_lines(plan_camera(PATH_T2, 1.0, slope=np.radians(degrees)))
    assert (points_ST3[..., 2] > points_ST3[..., 0] * np.tan(np.radians(degrees))).all()
    assert (points_ST3[-1, 0, 0] < 0) == (degrees > 0)
