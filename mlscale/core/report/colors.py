"""A sequential color map for severity, shared by figures and HTML heat maps.

Luminance decreases monotonically, so the scale is also readable in grayscale.
"""

from __future__ import annotations

COLOR_MAP_STOPS = ("#fffbe3", "#fddc8a", "#f8a05c", "#de5465", "#96226c", "#3c0f52")
"""Evenly spaced colors, from light to dark."""
BLACK = "#000000"
WHITE = "#ffffff"


def level_to_color(level: float) -> str:
    """Map a level from 0 (light) to 1 (dark) to a "#rrggbb" color, clamping other values."""
    position = min(max(level, 0.0), 1.0) * (len(COLOR_MAP_STOPS) - 1)
    k = min(int(position), len(COLOR_MAP_STOPS) - 2)
    pairs = zip(_parse_rgb(COLOR_MAP_STOPS[k]), _parse_rgb(COLOR_MAP_STOPS[k + 1]), strict=True)
    mixed = [round(low + (position - k) * (high - low)) for low, high in pairs]
    return "#" + "".join(f"{channel:02x}" for channel in mixed)


def choose_text_color(background: str) -> str:
    """Return black or white, whichever has the higher contrast with `background`."""
    return max((BLACK, WHITE), key=lambda text: contrast_ratio(text, background))


def contrast_ratio(first: str, second: str) -> float:
    """Compute the contrast ratio of two colors, from 1 to 21.

    Source: Web Content Accessibility Guidelines 2, contrast ratio.
    """
    low, high = sorted((_luminance(first), _luminance(second)))
    return (high + 0.05) / (low + 0.05)


def _parse_rgb(code: str) -> tuple[int, int, int]:
    return int(code[1:3], 16), int(code[3:5], 16), int(code[5:7], 16)


def _luminance(code: str) -> float:
    red, green, blue = (_srgb_to_linear(channel / 255) for channel in _parse_rgb(code))
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def _srgb_to_linear(channel: float) -> float:
    if channel <= 0.04045:
        return channel / 12.92
    return float(((channel + 0.055) / 1.055) ** 2.4)
