"""Configurations of `mlscale qd run` and `mlscale qd study`."""

from mlscale.rl.qd.run_config import RunConfig
from mlscale.rl.qd.study.config import StudyConfig

__all__ = ["RunConfig", "StudyConfig"]
