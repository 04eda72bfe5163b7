"""The parts of `compare_releases.py`, which runs the same commands with two versions of mlscale."""
