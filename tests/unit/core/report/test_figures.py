"""Figure rendering: shared style, reproducible bytes and literal labels."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING
from xml.etree import ElementTree

import pytest

from mlscale.core.report.figures import (
    MATPLOTLIB_RC_PARAMS,
    SERIES_COLORS,
    SERIES_MARKERS,
    _count_legend_columns,
    get_series_style,
    render_figure,
    truncate_label,
    use_figure_style,
)
from mlscale.core.runs.run import Run

if TYPE_CHECKING:
    from pathlib import Path

    from matplotlib.figure import Figure

pytestmark = pytest.mark.renders_figures

SVG = "{http://www.w3.org/2000/svg}"


@dataclass(frozen=True)
class Config:
    seed: int = 0


def paint(figure: Figure) -> None:
    axes = figure.add_subplot()
    axes.plot([1, 2], [3, 4], marker="o")
    axes.set_title("a $5 <b> & $x_1$ $ \N{HANGUL SYLLABLE HAN}\x1b")


def test_render_figure_writes_every_format_and_returns_svg(tmp_path: Path) -> None:
    run = Run("test", Config(), tmp_path)
    svg = render_figure(run, "curve", paint, height_in=2)
    suffixes = ("svg", "png", "pdf")
    assert run.artifacts == [f"figures/curve.{suffix}" for suffix in suffixes]
    pdf = (tmp_path / "figures/curve.pdf").read_bytes()
    assert pdf[:5] == b"%PDF-"
    assert b"/Type3" not in pdf
    assert (tmp_path / "figures/curve.svg").read_text("utf-8") == svg
    assert (tmp_path / "figures/curve.png").read_bytes().startswith(b"\x89PNG")


def test_render_figure_is_byte_reproducible(tmp_path: Path) -> None:
    for name in ("a", "b"):
        render_figure(Run("test", Config(), tmp_path / name), "curve", paint, height_in=2)
    for file in ("figures/curve.svg", "figures/curve.png", "figures/curve.pdf"):
        assert (tmp_path / "a" / file).read_bytes() == (tmp_path / "b" / file).read_bytes()
    assert "<dc:date>" not in (tmp_path / "a/figures/curve.svg").read_text("utf-8")


def test_figure_text_is_not_parsed_as_math_or_markup() -> None:
    svg = render_figure(Run("test", Config()), "curve", paint, height_in=2)
    texts = [element.text for element in ElementTree.fromstring(svg).iter(f"{SVG}text")]
    assert "a $5 <b> & $x_1$ $ \N{HANGUL SYLLABLE HAN}\\x1b" in texts


def test_render_figure_ignores_and_restores_user_rc_params() -> None:
    import matplotlib as mpl

    had_pyplot = "matplotlib.pyplot" in sys.modules
    plain = render_figure(Run("test", Config()), "curve", paint, height_in=2)
    with mpl.rc_context({"font.size": 30, "axes.facecolor": "red"}):
        assert render_figure(Run("test", Config()), "curve", paint, height_in=2) == plain
        assert mpl.rcParams["font.size"] == 30
    with use_figure_style():
        assert mpl.rcParams["svg.hashsalt"] == MATPLOTLIB_RC_PARAMS["svg.hashsalt"]
    assert ("matplotlib.pyplot" in sys.modules) is had_pyplot


def test_series_styles_stay_distinct_when_colors_repeat() -> None:
    assert get_series_style(3) == get_series_style(3)
    styles = [get_series_style(k) for k in range(len(SERIES_COLORS) * len(SERIES_MARKERS))]
    assert len({(style.color, style.marker) for style in styles}) == len(styles)


@pytest.mark.parametrize(
    ("name", "label"),
    [
        ("rainbow", "rainbow"),
        ("two\nlines\x07", "two lines"),
        ("x" * 40, "x" * 29 + "…"),
        ("_hidden", "\u200a_hidden"),
    ],
)
def test_truncate_label_shortens_and_sanitizes_names(name: str, label: str) -> None:
    assert truncate_label(name) == label


def test_legend_uses_as_many_columns_as_fit() -> None:
    assert _count_legend_columns([5, 5, 5], 7.2) == 3
    assert _count_legend_columns([30, 30, 30], 7.2) == 2
    assert _count_legend_columns([90, 90], 7.2) == 1
