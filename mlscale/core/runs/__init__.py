"""Run directories: their configuration, logged metrics, checkpoints and result."""

from mlscale.core.lazy import lazy_exports

__getattr__, __dir__ = lazy_exports(__name__, {"mlscale.core.runs.run": ("Run", "open_run")})
