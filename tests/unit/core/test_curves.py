"""Curves from records: what is drawn over what, and which lines belong to which run."""

from matplotlib.figure import Figure

from mlscale.core.report.curves import (
    MOST_PANELS,
    MOST_POINTS,
    axis_of,
    curves_of,
    paint_curves,
)


def test_curves_are_over_steps_where_there_are_any() -> None:
    assert axis_of([{"outcome": "trained"}, {"epoch": 1, "step": 5}]) == "step"
    assert axis_of([{"epoch": 1, "loss": 2.0}]) == "epoch"
    assert axis_of([{"loss": 2.0}]) is None
    assert axis_of([{"epoch": 1, "step": 5}], "chars") is None


def test_numbers_that_never_vary_or_only_count_have_no_curve() -> None:
    records = [
        {"step": 1, "loss": 2.0, "replicas": 4, "seconds": 1.0, "only": 1.0},
        {"step": 2, "loss": 1.0, "replicas": 4, "seconds": 2.0, "accuracy": None},
        {"outcome": "trained", "loss": 9.0},
    ]
    curves = curves_of(records, "step")
    assert list(curves) == ["loss"]
    (line,) = curves["loss"]
    assert (line.label, line.x, line.y) == ("", [1, 2], [2.0, 1.0])


def test_training_runs_of_a_grid_have_lines_of_their_own() -> None:
    records = [
        {"agent": agent, "seed": seed, "step": step, "return": value * step, "loss": -value * step}
        for agent, seed, value in (("dqn", 0, 1), ("dqn", 1, 2), ("mbe", 0, 3))
        for step in (1, 2)
    ]
    curves = curves_of(records, "step", label="mine", first=("loss",))
    assert list(curves) == ["loss", "return"]
    found = [(line.label, line.y) for line in curves["return"]]
    assert found == [("mine, dqn", [1, 2]), ("mine, dqn", [2, 4]), ("mine, mbe", [3, 6])]


def test_long_curves_show_means_of_records_in_a_row() -> None:
    records = [{"step": step, "loss": -step} for step in range(2 * MOST_POINTS)]
    (line,) = curves_of(records, "step")["loss"]
    assert len(line.x) == MOST_POINTS
    assert (line.x[:2], line.y[:2]) == ([0.5, 2.5], [-0.5, -2.5])


def test_training_runs_of_other_sizes_are_told_apart_by_them() -> None:
    records = [{"n": n, "step": step, "loss": n * step} for n in (8, 16) for step in (1, 2)]
    assert [line.label for line in curves_of(records, "step")["loss"]] == ["n = 8", "n = 16"]


def test_the_first_numbers_have_panels_and_the_lowest_name_the_axis() -> None:
    names = [f"number_{k}" for k in range(MOST_PANELS + 3)]
    records = [{"step": step} | dict.fromkeys(names, step) for step in (1, 2)]
    curves = curves_of(records, "step")
    assert list(curves) == names[:MOST_PANELS]
    figure = Figure()
    paint_curves(figure, {name: curves[name] for name in names[:3]}, "step")
    assert [axes.get_xlabel() for axes in figure.axes] == ["", "step", "step"]
