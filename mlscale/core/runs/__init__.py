"""Run directories: their configuration, logged metrics, checkpoints and result."""

from typing import TYPE_CHECKING

from mlscale.core.lazy import lazy_exports

if TYPE_CHECKING:
    from mlscale.core.runs.opening import open_run as open_run
    from mlscale.core.runs.run import Run as Run
else:
    __getattr__, __dir__ = lazy_exports(
        __name__, {"mlscale.core.runs.opening": ("open_run",), "mlscale.core.runs.run": ("Run",)}
    )
