"""Lookup of batch size controllers by name."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.batching.controllers.noise_scale import NoiseScale
from mlscale.batching.controllers.schedules import (
    DoublingBatchSchedule,
    FixedBatchSize,
    SeesawBatchSchedule,
)
from mlscale.batching.controllers.simigrad import SimiGradController
from mlscale.core.errors import UserError, make_unknown_name_error

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.batching.controllers.base import Controller

CONTROLLERS: dict[str, Callable[..., Controller]] = {
    "noise-scale": NoiseScale,
    "simigrad": SimiGradController,
    "fixed": FixedBatchSize,
    "doubling": DoublingBatchSchedule,
    "seesaw": SeesawBatchSchedule,
}


def make_controller(spec: str) -> Controller:
    """Create a batch size controller from a name with an optional parameter, e.g. "noise-scale:2".

    Raises:
        UserError: The name is unknown or the parameter is invalid.
    """
    name, _, argument = spec.partition(":")
    if name not in CONTROLLERS:
        listing = f"controllers: {', '.join(CONTROLLERS)}"
        raise make_unknown_name_error("controller", name, CONTROLLERS, listing=listing)
    if not argument and name == "doubling":
        raise UserError(
            "the doubling controller requires an interval in samples", "e.g. doubling:100000"
        )
    if argument and name in ("fixed", "seesaw"):
        raise UserError(f"the {name} controller takes no parameter", f"use {name} without a colon")
    try:
        return CONTROLLERS[name](*([float(argument)] if argument else []))
    except ValueError:
        raise UserError(
            f"invalid controller {spec!r}: {argument!r} is not a number", f"e.g. {name}:0.5"
        ) from None
