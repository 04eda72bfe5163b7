"""Device and memory options of the `quant` commands. `--help` imports this module."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal

from mlscale.core.config import SeededConfig, opt
from mlscale.core.devices import check_device_name
from mlscale.core.errors import UserError

ComputeDtype = Literal["float32", "bfloat16", "float16"]
StreamingMode = Literal["auto", "always", "never"]
HARDWARE_HELP_SECTION = "Hardware"
MEMORY_SIZE_PATTERN = re.compile(r"(\d{1,15}(?:\.\d*)?|\.\d+) *([KMGT])(i?)B?", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelExecutionConfig(SeededConfig):
    """Options that select where a checkpoint's model runs, and how much memory it may use."""

    device: str = opt(
        "auto",
        help="Device to run the model on: auto, cpu, cuda, cuda:N or mps.",
        section=HARDWARE_HELP_SECTION,
        may_change=True,
        legacy="cpu",
    )
    dtype: ComputeDtype = opt(
        "float32",
        help="Autocast dtype of the forward passes. Statistics and scales stay in float32.",
        section=HARDWARE_HELP_SECTION,
    )
    max_memory: str = opt(
        "",
        help=(
            "Budget for the process's peak memory, e.g. 6GB. A model that does not fit is "
            "streamed from disk. Default: the available memory."
        ),
        metavar="SIZE",
        section=HARDWARE_HELP_SECTION,
        may_change=True,
    )
    streaming: StreamingMode = opt(
        "auto",
        help="Whether to read each weight from disk when it is used. auto does so if necessary.",
        may_change=True,
        flag=False,
    )

    def check_execution_options(self) -> None:
        """Validate the device name and the memory budget."""
        check_device_name(self.device)
        if self.max_memory:
            parse_memory_size(self.max_memory)


def parse_memory_size(text: str) -> int:
    """Convert a size such as "6GB", "512M" or "1.5GiB" to bytes. Units without "i" are decimal.

    Raises:
        UserError: The text is not a number with a unit.
    """
    match = MEMORY_SIZE_PATTERN.fullmatch(text.strip())
    if match is None:
        raise UserError(
            f"--max-memory expects a size with a unit, got {text[:40]!r}",
            "use e.g. 6GB, 1.5GiB or 800MB",
        )
    base = 1024 if match[3] else 1000
    return int(float(match[1]) * base ** ("KMGT".index(match[2].upper()) + 1))
