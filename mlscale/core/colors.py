"""One scale of colors from harmless to harmful, for pictures and pages alike.

It grows darker all the way, so that it reads without colors too.
"""

from __future__ import annotations

ANCHORS = ("#fffbe3", "#fddc8a", "#f8a05c", "#de5465", "#96226c", "#3c0f52")
"""Evenly spaced, pale to dark."""
BLACK, WHITE = "#000000", "#ffffff"
MIN_CONTRAST = 4.5
"""What text needs to be read, by the guidelines for accessible pages."""


def colour(level: float) -> str:
    """Return the color of a level, 0 pale to 1 dark, as "#rrggbb"; beyond is cut off."""
    place = min(max(level, 0.0), 1.0) * (len(ANCHORS) - 1)
    k = min(int(place), len(ANCHORS) - 2)
    pairs = zip(_channels(ANCHORS[k]), _channels(ANCHORS[k + 1]), strict=True)
    mixed = [round(low + (place - k) * (high - low)) for low, high in pairs]
    return "#" + "".join(f"{channel:02x}" for channel in mixed)


def ink(background: str) -> str:
    """Return black or white, whichever is read better on a color."""
    return max((BLACK, WHITE), key=lambda text: contrast(text, background))


def contrast(one: str, other: str) -> float:
    """Return the contrast of two colors, 1 to 21.

    Source: Web Content Accessibility Guidelines 2, contrast ratio.
    """
    low, high = sorted((_luminance(one), _luminance(other)))
    return (high + 0.05) / (low + 0.05)


def _channels(code: str) -> tuple[int, int, int]:
    return int(code[1:3], 16), int(code[3:5], 16), int(code[5:7], 16)


def _luminance(code: str) -> float:
    red, green, blue = (_linear(channel / 255) for channel in _channels(code))
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _linear(channel: float) -> float:
    if channel <= 0.04045:
        return channel / 12.92
    return float(((channel + 0.055) / 1.055) ** 2.4)
