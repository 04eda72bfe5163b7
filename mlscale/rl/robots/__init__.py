"""Quadruped simulation shared by `mlscale walk` and `mlscale qd`.

- `robot`: the robot model and its properties; `load_default_robot()` is the built-in quadruped.
- `prepare`: import of a third-party quadruped's MJCF or URDF; `importer` holds its steps.
- `physics`: the batched physics interface and its MuJoCo CPU backend.
- `warp_physics`: the MuJoCo Warp GPU backend.
- `terrain`: stairs, rough ground and obstacles as a table of column heights.
- `terrain_boxes`: the boxes that represent the terrain near each robot.
- `terrain_model`: the MuJoCo model with terrain boxes and gait sensors.
- `backends`: backend selection by device.
- `observations`: velocities and gravity in the body frame, and fall detection.
- `motion`: recorded motions for the player in HTML reports.
- `video`: offscreen rendering of video frames.
- `view`: terrain cropping for `motion` and `video`, and the camera path of a video.

Units are meters, seconds, kilograms and radians. Shape suffixes: N robots; K selected robots; T
frames; 12 actuated joints; 4 feet; 3 coordinates (x forward, y left, z up); 19 and 18 for MuJoCo's
`qpos` and `qvel`.
"""
