"""Config for `mlscale quant diff`. Imported by `--help`, so it must stay lightweight."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config import SeededConfig, opt


@dataclass(frozen=True, slots=True, kw_only=True)
class DiffConfig(SeededConfig):
    """Config for `mlscale quant diff`."""

    first: Path = opt(
        help="Reference checkpoint, quantized model or probe run directory.", argument=True
    )
    second: Path = opt(
        help="Checkpoint, quantized model or probe run directory to compare with the reference.",
        argument=True,
    )
    rows: int = opt(
        20, help="Maximum number of table rows to print. The JSON result contains all rows.", ge=1
    )
    trust: bool = opt(
        False,
        help="Allow pickled checkpoints to execute arbitrary code. Use only with files you trust.",
    )
