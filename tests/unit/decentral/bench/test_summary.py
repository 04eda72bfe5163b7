"""Training runs side by side: numbers by hand, and the words for each way they come out."""

import dataclasses
import io
import math
from typing import Any

import pytest
from rich.console import Console

from mlscale.cli.summary import print_summary
from mlscale.core.results import clean
from mlscale.decentral.bench.config import BenchConfig
from mlscale.decentral.bench.figures import plot_metric_curves
from mlscale.decentral.bench.results import build_findings, compare_training_runs
from mlscale.decentral.bench.summary import (
    build_cell_rows,
    build_tensor_rows,
    compute_accuracy_difference,
    compute_correlations,
)
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun, collect_training_runs
from mlscale.decentral.terminal import summarize_bench

CONNECTIONS = {"complete": 7, "torus": 3, "ring": 2, "ada": 4}


def records_of(
    graph: str | None, seed: int, accuracy: float, gini: float, **changed: Any
) -> list[dict[str, Any]]:
    """Return the records of a training of two epochs; gini falls to a half in the second."""
    names = {"algorithm": "atc" if graph else "allreduce", "graph": graph, "n": 8, "seed": seed}
    epochs = [
        {
            **names,
            "epoch": epoch,
            "accuracy": accuracy - 0.1 * (2 - epoch),
            "local_accuracy": None if epoch == 1 else accuracy - 0.01,
            "test_loss": 1.0,
            "disagreement": 4 * gini / epoch,
            "gini": gini / epoch,
            "cv": gini,
            "iod": gini,
            "qcd": gini,
            "gini/bias": gini / epoch,
            "cv/bias": 1.0,
            "iod/bias": 2.0,
            "qcd/bias": 3.0,
            "neighbours": CONNECTIONS.get(graph or "", 7),
            "sent_bytes_per_step": 100 * CONNECTIONS.get(graph or "", 2),
            "seconds": 1.5,
        }
        for epoch in (1, 2)
    ]
    end = {**names, "outcome": "trained"} | changed
    return [*epochs, end] if end["outcome"] else epochs


def bench(accuracies: dict[str | None, tuple[float, ...]]) -> list[TrainingRun]:
    """Return training runs with accuracies by graph, one a seed; None stands for all-reduce."""
    return collect_training_runs(
        record
        for k, (graph, values) in enumerate(accuracies.items())
        for seed, accuracy in enumerate(values)
        for record in records_of(graph, seed, accuracy, gini=0.1 * k)
    )


def said(accuracies: dict[str | None, tuple[float, ...]]) -> dict[str, str]:
    rows = build_cell_rows(bench(accuracies))
    (entry,) = build_findings(rows, compute_correlations(rows))
    sentences: dict[str, str] = entry["sentences"]
    return sentences


RISING = {
    None: (0.90, 0.91, 0.92),
    "complete": (0.91, 0.92, 0.93),
    "torus": (0.80, 0.82, 0.84),
    "ring": (0.70, 0.70, 0.70),
}


def test_a_training_by_hand() -> None:
    (training,) = collect_training_runs(records_of("ring", 3, 0.8, gini=0.2))
    assert (training.cell, training.seed) == (BenchCell("atc", "ring", 8), 3)
    assert training.outcome == "trained"
    measured = training.compute_metrics()
    assert measured["accuracy"] == 0.8
    assert measured["local_accuracy"] == pytest.approx(0.79)
    assert measured["gini"] == pytest.approx((0.2 + 0.1) / 2)
    assert measured["disagreement"] == pytest.approx((0.8 + 0.4) / 2)
    assert (measured["neighbours"], measured["seconds"]) == (2, 3.0)
    assert training.compute_tensor_dispersions() == {
        "bias": {"gini": pytest.approx(0.15), "cv": 1.0, "iod": 2.0, "qcd": 3.0}
    }


def test_trainings_come_in_the_order_of_the_settings() -> None:
    config = BenchConfig(graphs=("ring", "torus", "complete"))
    found = collect_training_runs(
        (
            record
            for graph, seed in (("torus", 1), ("complete", 0), ("torus", 0), (None, 0), ("ring", 0))
            for record in records_of(graph, seed, 0.8, gini=0.2)
        ),
        config,
    )
    assert [(training.cell.graph, training.seed) for training in found] == (
        [(None, 0), ("ring", 0), ("torus", 0), ("torus", 1), ("complete", 0)]
    )


def test_an_epoch_logged_twice_counts_once() -> None:
    records = records_of("ring", 0, 0.8, gini=0.2)
    (training,) = collect_training_runs([*records, records[0]])
    assert [record["epoch"] for record in training.epochs] == [1, 2]


def test_differences_are_paired_by_seed() -> None:
    rows = {row["label"]: row for row in build_cell_rows(bench(RISING))}
    assert rows["all-reduce"]["difference"] is None
    assert rows["all-reduce"]["neighbours"] is None
    assert rows["complete"]["difference"]["values"] == pytest.approx([0.01] * 3)
    assert rows["complete"]["difference"]["ci95"] is None  # three identical differences
    assert rows["complete"]["accuracy"]["ci95"][0] < 0.92 < rows["complete"]["accuracy"]["ci95"][1]
    assert rows["torus"]["difference"]["mean"] == pytest.approx(-0.09)
    less = compute_accuracy_difference(rows["complete"], rows["torus"])
    assert less is not None
    assert less["values"] == pytest.approx([0.11, 0.1, 0.09])


def test_seeds_that_are_missing_are_left_out_of_pairs() -> None:
    missing = bench(RISING | {"ring": (0.7,)})
    rows = {row["label"]: row for row in build_cell_rows(missing)}
    assert rows["ring"]["difference"]["seeds"] == [0]
    assert rows["ring"]["difference"]["ci95"] is None


def test_correlations_by_hand() -> None:
    rows = build_cell_rows(bench(RISING))
    rhos = {row["measure"]: row for row in compute_correlations(rows)}
    assert rhos["gini"]["values"] == [-1, -1, -1]
    assert rhos["gini"]["ci95"] is None
    assert rhos["neighbours"]["mean"] == 1
    assert rhos["neighbours"]["graphs"] == 3
    # In one seed of three the two best change places: 1 - 6 (1 + 1 + 0) / 24 = 1/2.
    changed = RISING | {"torus": (0.80, 0.82, 0.94)}
    rhos = {row["measure"]: row for row in compute_correlations(build_cell_rows(bench(changed)))}
    assert rhos["neighbours"]["values"] == pytest.approx([1, 1, 0.5])
    two_graphs = {graph: RISING[graph] for graph in (None, "complete", "ring")}
    assert compute_correlations(build_cell_rows(bench(two_graphs))) == []


def test_a_graph_that_diverged_with_a_seed_costs_that_seed_alone() -> None:
    training_runs = collect_training_runs(
        [
            *(
                record
                for graph in ("complete", "torus", "ring")
                for seed in range(3)
                if (graph, seed) != ("ring", 1)
                for record in records_of(graph, seed, RISING[graph][seed], 0.1)
            ),
            *records_of("ring", 1, 0.5, 0.1, outcome="diverged", why="..."),
        ]
    )
    rows = build_cell_rows(training_runs)
    assert (rows[2]["seeds"], rows[2]["diverged"]) == ([0, 2], [1])
    assert rows[2]["accuracy"]["mean"] == pytest.approx(0.7)
    (rho,) = [row for row in compute_correlations(rows) if row["measure"] == "neighbours"]
    assert rho["seeds"] == [0, 2]
    (entry,) = build_findings(rows, [])
    assert entry["sentences"]["diverged"].startswith("ring in 1 of 3 seeds. Means leave these out")


def test_an_unfinished_training_counts_in_no_mean() -> None:
    (row,) = build_cell_rows(collect_training_runs(records_of("ring", 0, 0.8, 0.1, outcome=None)))
    assert (row["unfinished"], row["seeds"], row["accuracy"]) == ([0], [], None)
    assert row["curves"] is None


def test_tensors_are_means_over_epochs_and_seeds() -> None:
    (row,) = build_tensor_rows(bench({"ring": (0.8, 0.9)})[:2])
    assert (row["tensor"], row["label"], row["gini"], row["iod"]) == ("bias", "ring", 0.0, 2.0)


def test_words_follow_the_intervals() -> None:
    sentences = said({graph: values * 2 for graph, values in RISING.items()})
    assert sentences["connections"] == (
        "More connections went with better accuracy: rank correlation 1.00 [1.00, 1.00] over 3 "
        "graphs, 6 seeds. complete (connections: 7) less ring (connections: 2): +22.00 points "
        "[+21.06, +22.94]."
    )
    assert sentences["dispersion"].startswith("Accuracy was worse where replicas' norms differed")
    worse, better = sentences["all-reduce"].split(". Better than all-reduce: ")
    assert worse.startswith("Worse than all-reduce: torus \N{MINUS SIGN}9.00")
    assert better == "complete +1.00 points [+1.00, +1.00]."
    falling = said(
        {None: (0.9,) * 6, "complete": (0.7,) * 6, "torus": (0.8,) * 6, "ring": (0.9,) * 6}
    )
    assert falling["connections"].startswith("More connections went with worse accuracy")
    assert falling["dispersion"].startswith("Accuracy was better where")
    assert (
        "No clear difference from all-reduce over these seeds: ring 0.00 points"
        in (falling["all-reduce"])
    )
    mixed = RISING | {"torus": (0.6, 0.95, 0.6), "ring": (0.95, 0.6, 0.95)}
    assert said(mixed)["connections"].startswith("Connections and accuracy show no clear link")


def test_seeds_with_the_same_accuracy_on_all_graphs_are_counted_apart() -> None:
    tied = {graph: (*values[:2], 0.9) for graph, values in RISING.items()}
    assert "over 3 graphs, 2 seeds (1 seed more without any order)" in said(tied)["connections"]


def test_verdicts_need_more_than_one_seed() -> None:
    sentences = said({graph: values[:1] for graph, values in RISING.items()})
    assert sentences["connections"].startswith("Too few seeds to tell")
    assert "(no interval) over 3 graphs, 1 seed" in sentences["connections"]
    assert sentences["all-reduce"].startswith("Beside all-reduce, with too few seeds")


def test_ada_is_set_beside_the_graph_of_nearest_bytes() -> None:
    sentences = said(RISING | {"ada": (0.86, 0.87, 0.88)})
    # Ada sends 400 bytes, all-reduce 200, the torus 300, complete 700.
    assert sentences["ada"].startswith("Ada against all-reduce: ")
    assert "with 2.00 times its bytes" in sentences["ada"]
    assert (
        "Against torus, whose bytes are nearest (1.33 times as many): better, +5.00"
        in (sentences["ada"])
    )


def drawn(training_runs: list[TrainingRun]) -> list[str]:
    """Return the lines of a benchmark in a terminal of 80 columns."""
    console = Console(width=80, record=True, file=io.StringIO(), highlight=False)
    result = compare_training_runs("decentral.bench", training_runs, protocol={})
    print_summary(summarize_bench(clean(dataclasses.asdict(result))), console)
    lines = console.export_text().splitlines()
    assert max(map(len, lines)) <= 80
    return lines


def test_the_tables_fit_a_terminal() -> None:
    lines = drawn(bench(RISING))
    assert lines[0] == "n = 8"
    assert lines[1].split() == ["graph", "links", "accuracy", "95", "%", "gain", "95", "%"]
    assert lines[2].split()[0] == "all-reduce"
    assert lines[4].split() == (
        ["torus", "3.0", "82.00", "77.03", "to", "86.97", "-9.00", "-11.48", "to", "-6.52"]
    )
    # 300 bytes, of which all-reduce sends 200.
    (apart,) = [line for line in lines[6:] if line.startswith("torus ")]
    assert apart.split() == ["torus", "0.600", "150.000", "0.0003", "1.50"]
    assert lines[13].startswith("Too few seeds to tell whether connections")


def test_training_runs_that_are_missing_are_counted() -> None:
    lines = drawn(
        collect_training_runs(
            [
                *records_of("ring", 0, 0.8, 0.1),
                *records_of("ring", 1, 0.8, 0.1, outcome="diverged"),
                *records_of("exp", 0, 0.8, 0.1, outcome=None),
            ]
        )
    )
    assert lines[1].split()[-2:] == ["diverged", "unfinished"]
    assert [line.split()[-2:] for line in lines[2:4]] == [["1", "0"], ["0", "1"]]


def test_replicas_that_are_all_alike_have_no_line() -> None:
    from matplotlib.figure import Figure

    rows = build_cell_rows(bench({"ring": (0.8, 0.9, 0.9)}))
    assert rows[0]["curves"]["disagreement"]["high"] == [0, 0]
    figure = Figure()
    plot_metric_curves(figure, rows, "disagreement", "disagreement")
    figure.draw_without_rendering()
    (line,) = figure.axes[0].lines
    assert all(map(math.isnan, line.get_ydata()))
