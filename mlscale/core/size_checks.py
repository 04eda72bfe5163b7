"""The released import path of `mlscale.core.resources.size_checks`."""

from mlscale.core.resources.size_checks import *  # noqa: F403
