"""Range and tick labels of the log axis for normalized scores."""

import math

import pytest

from mlscale.rl.atari.report.ratio_axis import LogAxisRange, set_log_percent_ticks


@pytest.mark.parametrize(
    ("values", "floor", "has_strip"),
    [
        ([0.5, 2.0], 0.1, False),
        ([0.01], 0.001, False),  # a value at a power of ten keeps a bar
        ([0.02, 0.0], 0.01, True),
        ([0.02, -3.0], 0.01, True),
        ([1e-9, 0.5], 0.1, True),
        ([-1.0], 0.1, True),
        ([1.5e-5, 9.9e-6], 1e-5, True),
    ],
)
def test_log_axis_range_covers_values_and_reserves_off_scale_region(
    values: list[float], floor: float, has_strip: bool
) -> None:
    span = LogAxisRange.from_values(values)
    assert span.floor == pytest.approx(floor)
    assert span.has_strip is (span.left < span.floor) is has_strip
    assert span.right > max([*values, 1.0])
    for value in values:
        assert span.get_position(value) == (value if value >= span.floor else span.strip_center)
    assert span.left <= span.strip_center <= span.floor


def test_log_percent_ticks_are_limited_and_include_100_percent() -> None:
    from matplotlib.figure import Figure

    for floor in (1e-5, 1e-3, 0.1):
        for right in (2.0, 1e6):
            axes = Figure().add_subplot()
            axes.set_xscale("log")
            set_log_percent_ticks(axes, LogAxisRange(floor, floor, right))
            ticks = axes.get_xticks()
            assert 1.0 in ticks
            assert len(ticks) <= 7
            assert all(math.log10(tick).is_integer() for tick in ticks)
