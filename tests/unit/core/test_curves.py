"""Training curves: choice of the x-axis, grouping of records, and panel layout."""

import pytest
from matplotlib.figure import Figure

from mlscale.core.report.curves import (
    MAX_CURVE_POINTS,
    MAX_PANELS,
    choose_x_axis,
    extract_curves,
    plot_training_curves,
)
from mlscale.core.report.panels import Panel, format_metric_title

pytestmark = pytest.mark.renders_figures


def test_choose_x_axis_prefers_steps_over_epochs() -> None:
    assert choose_x_axis([{"outcome": "trained"}, {"epoch": 1, "step": 5}]) == "step"
    assert choose_x_axis([{"epoch": 1, "loss": 2.0}]) == "epoch"
    assert choose_x_axis([{"loss": 2.0}]) is None
    assert choose_x_axis([{"epoch": 1, "step": 5}], "chars") is None


def test_extract_curves_skips_constant_and_counter_keys() -> None:
    records = [
        {"step": 1, "loss": 2.0, "replicas": 4, "seconds": 1.0, "only": 1.0},
        {"step": 2, "loss": 1.0, "replicas": 4, "seconds": 2.0, "accuracy": None},
        {"outcome": "trained", "loss": 9.0},
    ]
    curves = extract_curves(records, "step")
    assert list(curves) == ["loss"]
    (line,) = curves["loss"]
    assert (line.label, line.x, line.y) == ("", [1, 2], [2.0, 1.0])


def test_extract_curves_separates_sweep_runs_by_tag_and_seed() -> None:
    records = [
        {"agent": agent, "seed": seed, "step": step, "return": value * step, "loss": -value * step}
        for agent, seed, value in (("dqn", 0, 1), ("dqn", 1, 2), ("mbe", 0, 3))
        for step in (1, 2)
    ]
    curves = extract_curves(records, "step", label="mine", first=("loss",))
    assert list(curves) == ["loss", "return"]
    series = [(line.label, line.y) for line in curves["return"]]
    assert series == [("mine, dqn", [1, 2]), ("mine, dqn", [2, 4]), ("mine, mbe", [3, 6])]


def test_extract_curves_downsamples_long_curves_by_averaging() -> None:
    records = [{"step": step, "loss": -step} for step in range(2 * MAX_CURVE_POINTS)]
    (line,) = extract_curves(records, "step")["loss"]
    assert len(line.x) == MAX_CURVE_POINTS
    assert (line.x[:2], line.y[:2]) == ([0.5, 2.5], [-0.5, -2.5])


def test_extract_curves_labels_runs_by_replica_count() -> None:
    records = [{"n": n, "step": step, "loss": n * step} for n in (8, 16) for step in (1, 2)]
    assert [line.label for line in extract_curves(records, "step")["loss"]] == ["n = 8", "n = 16"]


def test_curves_are_capped_at_max_panels_and_only_bottom_panels_have_x_label() -> None:
    names = [f"number_{k}" for k in range(MAX_PANELS + 3)]
    records = [{"step": step} | dict.fromkeys(names, step) for step in (1, 2)]
    curves = extract_curves(records, "step")
    assert list(curves) == names[:MAX_PANELS]
    figure = Figure()
    plot_training_curves(figure, {name: curves[name] for name in names[:3]}, "step")
    assert [axes.get_xlabel() for axes in figure.axes] == ["", "step", "step"]


def test_training_curves_plot_declared_panels_first_and_skip_unlogged_keys() -> None:
    records = [
        {"step": step, "lr": 1 / step, "train_loss": 2 / step, "test_loss": 3.0} for step in (1, 2)
    ]
    panels = [
        Panel("Never logged", {"missing": "missing"}),
        Panel("Loss", {"train_loss": "training", "missing": "missing", "test_loss": "test"}),
    ]
    figure = Figure()
    plot_training_curves(
        figure, extract_curves(records, "step", panels=panels), "step", panels=panels
    )
    loss, lr = figure.axes
    assert (loss.get_title(), lr.get_title()) == ("Loss", "Learning rate")
    assert len({line.get_color() for line in loss.lines}) == 2
    legend = loss.get_legend()
    assert legend is not None
    assert [text.get_text() for text in legend.get_texts()] == ["training", "test"]
    assert lr.get_legend() is None


def test_shared_panel_uses_color_for_runs_and_dashes_for_keys() -> None:
    records = [
        {"agent": agent, "step": step, "low": step, "high": 2 * step}
        for agent in ("a", "b")
        for step in (1, 2)
    ]
    panels = [Panel("Range", {"low": "low", "high": "high"})]
    figure = Figure()
    plot_training_curves(
        figure, extract_curves(records, "step", panels=panels), "step", panels=panels
    )
    low_a, low_b, high_a, _ = figure.axes[0].lines
    assert low_a.get_color() == high_a.get_color() != low_b.get_color()
    assert low_a.get_linestyle() == low_b.get_linestyle() != high_a.get_linestyle()
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["a", "b"]


@pytest.mark.parametrize(
    ("key", "title"),
    [
        ("iod", "Index of dispersion"),
        ("tokens_per_s", "Tokens per second"),
        ("update_s", "Update (s)"),
        ("approx_kl", "Approx KL"),
    ],
)
def test_format_metric_title_expands_abbreviations_and_units(key: str, title: str) -> None:
    assert format_metric_title(key) == title
