import base64
import json
import shutil
import subprocess

import numpy as np
import pytest

from mlscale.rl.robots.motion import MOTION_PLAYER_SCRIPT, compute_keypoints, pack_motion
from mlscale.rl.robots.terrain import TerrainTile

NODE = shutil.which("node")
OCCLUSION_HARNESS = """
const { packed, points } = JSON.parse(require("fs").readFileSync(0, "utf8"));
const { terrain } = unpack(packed);
const contains = (outline, [x, y]) => outline.every(([ax, ay], k) => {
  const [bx, by] = outline[(k + 1) % outline.length];
  return (bx - ax) * (y - ay) >= (by - ay) * (x - ax);
});
process.stdout.write(JSON.stringify([0, 0.7, 1.57, 2.5, 3.3, 4.4, 5.5].map((azimuth) => {
  const camera = makeCamera([0, 0, 0], { ...TERRAIN_VIEW, azimuth, slope: 0, scale: 1 }, 800, 400);
  const columns = listColumns(terrain, [0, 0], FADE_END_M, camera);
  const hidden = points.map((point) => findOccluders(camera, columns, point, 1)
    .some((outline) => contains(outline, camera.project(point))));
  return { position: camera.position, hidden };
})));
"""


def test_compute_keypoints_returns_base_joint_and_foot_positions(robot):
    points = compute_keypoints(robot, robot.home_19[None])
    assert points.shape == (1, 17, 3)
    assert points[0, 0] == pytest.approx([0, 0, 0.31])
    assert points[0, 1] == pytest.approx([0.18, 0.05, 0.31])  # the left front hip
    thigh, shank = 0.8, 0.8 - 1.5
    height = 0.31 - 0.2 * np.cos(thigh) - 0.2 * np.cos(shank)
    x = 0.18 - 0.2 * np.sin(thigh) - 0.2 * np.sin(shank)
    assert points[0, 4] == pytest.approx([x, 0.135, height])


def test_pack_motion_starts_at_origin_in_millimeters(robot):
    qpos_T19 = np.stack([robot.home_19, robot.home_19])
    qpos_T19[:, 0] = [5.0, 5.25]
    contacts_T4 = np.array([[True, False, False, True], [False, False, True, True]])
    packed = pack_motion(robot, qpos_T19, contacts_T4, fps=25, captions={1: "turns"})
    points = np.frombuffer(base64.b64decode(packed["points"]), "<i2").reshape(2, 17, 3)
    assert points[:, 0].tolist() == [[0, 0, 310], [250, 0, 310]]
    assert packed["down"] == "9c"
    assert packed["texts"] == {"1": "turns"}


def test_pack_motion_crops_terrain_around_path(robot):
    heights_XY = (np.arange(101)[:, None] * 101 + np.arange(101)) / 1000  # encodes the cell index
    qpos_T19 = np.stack([robot.home_19, robot.home_19])
    qpos_T19[:, :2] = [[1.0, -0.5], [3.0, -0.5]]
    tile = TerrainTile(heights_XY, 0.5)
    terrain = pack_motion(robot, qpos_T19, np.ones((2, 4), bool), fps=25, tile=tile)["terrain"]
    cropped_XY = np.frombuffer(base64.b64decode(terrain["heights"]), "<i2")
    # Five cells on each side cover 2.4 m. The start is the center of cell (52, 49).
    assert terrain["origin"] == [-2.75, -2.75]
    np.testing.assert_allclose(
        cropped_XY.reshape(terrain["shape"]), 1000 * heights_XY[47:62, 44:55]
    )


@pytest.mark.slow
@pytest.mark.skipif(NODE is None, reason="requires Node.js")
def test_player_occlusion_matches_ray_marching(robot):
    rng = np.random.default_rng(0)
    heights_XY = rng.integers(0, 250, (21, 21)) / 1000

    def get_height(points):
        return heights_XY[tuple(np.rint(points[..., k] / 0.3).astype(int) + 10 for k in (0, 1))]

    points_P3 = rng.uniform(-0.6, 0.6, (150, 3))
    points_P3[:, 2] = get_height(points_P3) + rng.uniform(0.01, 0.1, 150)
    tile = TerrainTile(heights_XY, 0.3)
    packed = pack_motion(robot, robot.home_19[None], np.ones((1, 4), bool), fps=25, tile=tile)
    completed = subprocess.run(
        [NODE, "-e", MOTION_PLAYER_SCRIPT + OCCLUSION_HARNESS],
        input=json.dumps({"packed": packed, "points": points_P3.tolist()}),
        capture_output=True,
        text=True,
        check=True,
    )
    for view in json.loads(completed.stdout):
        fraction_S11 = np.linspace(0, 0.1, 4000)[:, None, None]
        rays_SP3 = points_P3 + fraction_S11 * (view["position"] - points_P3)
        expected_P = (rays_SP3[..., 2] < get_height(rays_SP3)).any(axis=0)
        assert expected_P.sum() > 10
        assert view["hidden"] == expected_P.tolist()
