"""Titles and formatting of the `walk` metrics, shared by the terminal and the HTML report."""

from __future__ import annotations

from mlscale.core.report.numbers import format_fixed

TERRAIN_TITLES = {
    "stairs_up": "stairs up",
    "stairs_down": "stairs down",
    "rough": "rough ground",
    "obstacles": "obstacles",
    "slope": "slopes",
}
METRIC_TITLES = {
    "tracking": "velocity tracking",
    "slope_level": "slope level",
    "terrain_level": "terrain level",
    "speed_at_0.5": "speed at 0.5 m/s command",
    "fell": "falls",
    "steepest_up": "steepest uphill slope",
    "steepest_down": "steepest downhill slope",
    "foot_clearance": "lowest foot clearance",
    "foot_slip": "foot slip",
    "base_height": "base height",
    "cost_of_transport": "cost of transport",
    **{f"success_{name}": f"success on {title}" for name, title in TERRAIN_TITLES.items()},
}


def format_metric(value: float | None) -> str:
    """Format a metric value: integers without decimals, other values with three."""
    return format_fixed(value, 0 if value is not None and value == round(value) else 3)
