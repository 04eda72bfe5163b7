"""The steps of `prepare.prepare_robot`, which imports a published MJCF or URDF quadruped.

- `files`: text encodings, includes and mesh paths.
- `source`: MuJoCo's compilation of the file, with a floating base and a floor.
- `anatomy`: the legs, the feet and the standing pose.
- `actuators`: joint-space PD gains and limits.
- `collisions`: collision shapes and their contact parameters.
- `geometry`: simplification of those shapes.
- `mjcf`: the self-contained MJCF of the imported robot, written from the compiled model.
- `differences`: comparison of the imported model with the source model.

Steps raise `UserError` without the file's path, which `prepare_robot` adds. Shape suffix: V
vertices.
"""
