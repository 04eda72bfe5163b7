"""Former location of `mlscale.rl.dqn.atari.study.config`."""

from mlscale.rl.dqn.atari.study.config import AtariStudyConfig

__all__ = ["AtariStudyConfig"]
