"""Backward-compatible import paths for `mlscale.rl.dqn.atari.study`."""
