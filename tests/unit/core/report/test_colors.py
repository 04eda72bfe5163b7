"""The severity color map: monotonic luminance and readable text colors."""

from __future__ import annotations

import pytest

from mlscale.core.report.colors import (
    BLACK,
    COLOR_MAP_STOPS,
    WHITE,
    choose_text_color,
    contrast_ratio,
    level_to_color,
)

LEVELS = [k / 200 for k in range(201)]


@pytest.mark.parametrize("k", range(len(COLOR_MAP_STOPS)))
def test_color_map_stops_are_evenly_spaced(k: int) -> None:
    assert level_to_color(k / (len(COLOR_MAP_STOPS) - 1)) == COLOR_MAP_STOPS[k]


def test_color_map_interpolates_linearly_between_stops() -> None:
    # Halfway from ff fb e3 to fd dc 8a: (255 + 253) / 2, (251 + 220) / 2, (227 + 138) / 2.
    assert level_to_color(0.1) == "#feecb6"


@pytest.mark.parametrize(
    ("level", "expected"), [(-1.0, COLOR_MAP_STOPS[0]), (7.0, COLOR_MAP_STOPS[-1])]
)
def test_color_map_clamps_out_of_range_levels(level: float, expected: str) -> None:
    assert level_to_color(level) == expected


def test_color_map_darkens_monotonically() -> None:
    lightness = [contrast_ratio(level_to_color(level), BLACK) for level in LEVELS]
    assert lightness == sorted(lightness, reverse=True)


def test_text_color_meets_minimum_contrast_at_every_level() -> None:
    assert all(
        contrast_ratio(level_to_color(level), choose_text_color(level_to_color(level)))
        >= 4.5  # the minimum for text in WCAG 2
        for level in LEVELS
    )
    assert choose_text_color(COLOR_MAP_STOPS[0]) == BLACK
    assert choose_text_color(COLOR_MAP_STOPS[-1]) == WHITE


def test_contrast_ratio_matches_wcag_examples() -> None:
    assert contrast_ratio(BLACK, WHITE) == pytest.approx(21)
    assert contrast_ratio(WHITE, WHITE) == 1
    # A published example: #767676 is the lightest gray that passes 4.5 on white.
    assert contrast_ratio("#767676", WHITE) >= 4.5 > contrast_ratio("#777777", WHITE)
