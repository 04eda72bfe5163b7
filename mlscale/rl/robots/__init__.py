"""Quadrupeds that are driven joint by joint: what `mlscale walk` and `mlscale qd` share.

- `robot`: a robot file and what is read from it; `own_robot()` is the one that comes along.
- `prepare`: makes another quadruped's MJCF such a file.
- `physics`: many robots stepped side by side, by MuJoCo on CPU threads.
- `observations`: what a robot feels, in the frame of its body.
- `motion`: a recorded motion, played by a script in a page.
- `films`: the same as pictures for a film.

Units are meters, seconds, kilograms and radians. Shape letters: N robots; K some of them; T
moments; 12 driven joints, 4 feet, 3 coordinates (x forward, y left, z up); 19 and 18 positions and
velocities as MuJoCo stores them.
"""
