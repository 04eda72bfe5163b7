"""The base class of command configurations."""

from __future__ import annotations

import dataclasses

from mlscale.core.config.fields import opt
from mlscale.core.config.validation import validate_fields


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SeededConfig:
    """Base class of all command configurations.

    The seed is recorded in the result even if the command uses no randomness.
    """

    seed: int = opt(0, help="Seed for all random number generators.", ge=0)

    def __post_init__(self) -> None:
        """Validate the configuration."""
        validate_fields(self)
