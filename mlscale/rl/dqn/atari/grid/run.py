"""Former location of `mlscale.rl.dqn.atari.study.run`."""

from mlscale.rl.dqn.atari.study.run import run

__all__ = ["run"]
