"""Aggregation of benchmark runs: statistics, findings and terminal output."""

import dataclasses
import io
import math
from typing import Any

import pytest
from rich.console import Console

from mlscale.cli.summary import print_summary
from mlscale.core.runs.results import to_jsonable
from mlscale.decentral.bench.config import BenchConfig
from mlscale.decentral.bench.figures import plot_metric_curves
from mlscale.decentral.bench.findings import build_findings
from mlscale.decentral.bench.quality import ACCURACY
from mlscale.decentral.bench.results import compare_training_runs
from mlscale.decentral.bench.summary import (
    build_bench_cell_rows,
    build_tensor_dispersion_rows,
    compute_correlations,
    compute_quality_difference,
)
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun, collect_training_runs
from mlscale.decentral.terminal import summarize_bench

DEGREES = {"complete": 7, "torus": 3, "ring": 2, "ada": 4}


def make_records(
    graph: str | None, seed: int, accuracy: float, gini: float, **changed: Any
) -> list[dict[str, Any]]:
    """Return the records of a two-epoch run whose Gini coefficient halves in the second epoch."""
    names = {"algorithm": "atc" if graph else "allreduce", "graph": graph, "n": 8, "seed": seed}
    epochs = [
        {
            **names,
            "epoch": epoch,
            "step": 10 * epoch,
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
            "neighbors": DEGREES.get(graph or "", 7),
            "sent_bytes_per_step": 100 * DEGREES.get(graph or "", 2),
            "seconds": 1.5,
        }
        for epoch in (1, 2)
    ]
    end = {**names, "outcome": "trained"} | changed
    return [*epochs, end] if end["outcome"] else epochs


def make_training_runs(accuracies: dict[str | None, tuple[float, ...]]) -> list[TrainingRun]:
    """Build runs from each topology's accuracies by seed. None stands for all-reduce."""
    return collect_training_runs(
        record
        for k, (graph, values) in enumerate(accuracies.items())
        for seed, accuracy in enumerate(values)
        for record in make_records(graph, seed, accuracy, gini=0.1 * k)
    )


def test_findings_without_accuracy_prefer_lower_test_loss() -> None:
    losses = {None: (1.0, 1.1, 1.2), "ring": (2.0, 2.2, 2.2), "torus": (0.5, 0.61, 0.7)}
    records = [
        {k: v for k, v in record.items() if "accuracy" not in k} | {"test_loss": loss}
        for graph, values in losses.items()
        for seed, loss in enumerate(values)
        for record in make_records(graph, seed, 0.0, gini=0.1)
    ]
    result = compare_training_runs("decentral.bench", collect_training_runs(records), protocol={})
    sentence = result.tables["verdict"][0]["sentences"]["all-reduce"]
    assert sentence.startswith("Worse than all-reduce: ring 1.03 in test loss [")
    assert "Better than all-reduce: torus" in sentence


def get_findings(accuracies: dict[str | None, tuple[float, ...]]) -> dict[str, str]:
    rows = build_bench_cell_rows(make_training_runs(accuracies))
    (entry,) = build_findings(rows, compute_correlations(rows))
    sentences: dict[str, str] = entry["sentences"]
    return sentences


ACCURACIES_BY_GRAPH = {
    None: (0.90, 0.91, 0.92),
    "complete": (0.91, 0.92, 0.93),
    "torus": (0.80, 0.82, 0.84),
    "ring": (0.70, 0.70, 0.70),
}


def test_training_run_metrics_match_manual_computation() -> None:
    (training,) = collect_training_runs(make_records("ring", 3, 0.8, gini=0.2))
    assert (training.cell, training.seed) == (BenchCell("atc", "ring", 8), 3)
    assert training.outcome == "trained"
    measured = training.compute_metrics()
    assert measured["accuracy"] == 0.8
    assert measured["local_accuracy"] == pytest.approx(0.79)
    assert measured["gini"] == pytest.approx((0.2 + 0.1) / 2)
    assert measured["disagreement"] == pytest.approx((0.8 + 0.4) / 2)
    assert (measured["neighbors"], measured["seconds"]) == (2, 3.0)
    assert training.compute_tensor_dispersions() == {
        "bias": {"gini": pytest.approx(0.15), "cv": 1.0, "iod": 2.0, "qcd": 3.0}
    }


def test_collect_training_runs_follows_config_order() -> None:
    config = BenchConfig(graphs=("ring", "torus", "complete"))
    actual = collect_training_runs(
        (
            record
            for graph, seed in (("torus", 1), ("complete", 0), ("torus", 0), (None, 0), ("ring", 0))
            for record in make_records(graph, seed, 0.8, gini=0.2)
        ),
        config,
    )
    assert [(training.cell.graph, training.seed) for training in actual] == (
        [(None, 0), ("ring", 0), ("torus", 0), ("torus", 1), ("complete", 0)]
    )


def test_collect_training_runs_deduplicates_epochs() -> None:
    records = make_records("ring", 0, 0.8, gini=0.2)
    (training,) = collect_training_runs([*records, records[0]])
    assert [record["epoch"] for record in training.epochs] == [1, 2]


def test_accuracy_differences_are_paired_by_seed() -> None:
    rows = {
        row["label"]: row for row in build_bench_cell_rows(make_training_runs(ACCURACIES_BY_GRAPH))
    }
    assert rows["all-reduce"]["difference"] is None
    assert rows["all-reduce"]["neighbors"] is None
    assert rows["complete"]["difference"]["values"] == pytest.approx([0.01] * 3)
    assert rows["complete"]["difference"]["ci95"] is None  # three identical differences
    assert rows["complete"]["accuracy"]["ci95"][0] < 0.92 < rows["complete"]["accuracy"]["ci95"][1]
    assert rows["torus"]["difference"]["mean"] == pytest.approx(-0.09)
    difference = compute_quality_difference(rows["complete"], rows["torus"], ACCURACY)
    assert difference is not None
    assert difference["values"] == pytest.approx([0.11, 0.1, 0.09])


def test_paired_difference_skips_missing_seeds() -> None:
    missing = make_training_runs(ACCURACIES_BY_GRAPH | {"ring": (0.7,)})
    rows = {row["label"]: row for row in build_bench_cell_rows(missing)}
    assert rows["ring"]["difference"]["seeds"] == [0]
    assert rows["ring"]["difference"]["ci95"] is None


def test_rank_correlations_match_manual_computation() -> None:
    rows = build_bench_cell_rows(make_training_runs(ACCURACIES_BY_GRAPH))
    rhos = {row["metric"]: row for row in compute_correlations(rows)}
    assert rhos["gini"]["values"] == [-1, -1, -1]
    assert rhos["gini"]["ci95"] is None
    assert rhos["neighbors"]["mean"] == 1
    assert rhos["neighbors"]["graphs"] == 3
    # In one of the three seeds, the two best topologies swap ranks: 1 - 6 (1 + 1 + 0) / 24 = 1/2.
    changed = ACCURACIES_BY_GRAPH | {"torus": (0.80, 0.82, 0.94)}
    rhos = {
        row["metric"]: row
        for row in compute_correlations(build_bench_cell_rows(make_training_runs(changed)))
    }
    assert rhos["neighbors"]["values"] == pytest.approx([1, 1, 0.5])
    # The t-interval is 5/6 +- 4.303 / 6, but a correlation cannot exceed 1.
    assert rhos["neighbors"]["ci95"] == pytest.approx((0.1162, 1.0), abs=1e-4)
    two_graphs = {graph: ACCURACIES_BY_GRAPH[graph] for graph in (None, "complete", "ring")}
    assert compute_correlations(build_bench_cell_rows(make_training_runs(two_graphs))) == []


def test_bench_summary_excludes_only_diverged_seed() -> None:
    training_runs = collect_training_runs(
        [
            *(
                record
                for graph in ("complete", "torus", "ring")
                for seed in range(3)
                if (graph, seed) != ("ring", 1)
                for record in make_records(graph, seed, ACCURACIES_BY_GRAPH[graph][seed], 0.1)
            ),
            *make_records("ring", 1, 0.5, 0.1, outcome="diverged", why="..."),
        ]
    )
    rows = build_bench_cell_rows(training_runs)
    assert (rows[2]["seeds"], rows[2]["diverged"]) == ([0, 2], [1])
    assert rows[2]["accuracy"]["mean"] == pytest.approx(0.7)
    (rho,) = [row for row in compute_correlations(rows) if row["metric"] == "neighbors"]
    assert rho["seeds"] == [0, 2]
    (entry,) = build_findings(rows, [])
    assert entry["sentences"]["diverged"].startswith("ring in 1 of 3 seeds. Diverged seeds")


def test_bench_summary_excludes_unfinished_run_from_means() -> None:
    (row,) = build_bench_cell_rows(
        collect_training_runs(make_records("ring", 0, 0.8, 0.1, outcome=None))
    )
    assert (row["unfinished"], row["seeds"], row["accuracy"]) == ([0], [], None)
    assert row["curves"] is None


def test_per_tensor_dispersion_is_averaged_over_epochs_and_seeds() -> None:
    (row,) = build_tensor_dispersion_rows(make_training_runs({"ring": (0.8, 0.9)})[:2])
    assert (row["tensor"], row["label"], row["gini"], row["iod"]) == ("bias", "ring", 0.0, 2.0)


def test_bench_findings_claim_effects_only_if_ci_excludes_zero() -> None:
    sentences = get_findings({graph: values * 2 for graph, values in ACCURACIES_BY_GRAPH.items()})
    assert sentences["connections"] == (
        "A higher degree was associated with higher accuracy: rank correlation 1.00 [1.00, 1.00] "
        "over 3 graphs, 6 seeds. complete (degree 7) minus ring (degree 2): +22.00 points "
        "[+21.06, +22.94]."
    )
    assert sentences["dispersion"].count("associated with lower accuracy") == 1
    worse, better = sentences["all-reduce"].split(". Better than all-reduce: ")
    assert worse.startswith("Worse than all-reduce: torus \N{MINUS SIGN}9.00")
    assert better == "complete +1.00 points [+1.00, +1.00]."
    falling = get_findings(
        {None: (0.9,) * 6, "complete": (0.7,) * 6, "torus": (0.8,) * 6, "ring": (0.9,) * 6}
    )
    assert "associated with lower accuracy" in falling["connections"]
    assert "associated with higher accuracy" in falling["dispersion"]
    assert "No significant difference from all-reduce: ring 0.00 points" in (falling["all-reduce"])
    mixed = ACCURACIES_BY_GRAPH | {"torus": (0.6, 0.95, 0.6), "ring": (0.95, 0.6, 0.95)}
    assert "no significant correlation" in get_findings(mixed)["connections"]


def test_rank_correlation_reports_seeds_excluded_for_ties() -> None:
    tied = {graph: (*values[:2], 0.9) for graph, values in ACCURACIES_BY_GRAPH.items()}
    assert "over 3 graphs, 2 seeds (1 seed excluded for ties)" in get_findings(tied)["connections"]


def test_bench_findings_report_too_few_seeds_for_single_seed() -> None:
    sentences = get_findings({graph: values[:1] for graph, values in ACCURACIES_BY_GRAPH.items()})
    assert sentences["connections"].startswith("Too few seeds to test")
    assert ") over 3 graphs, 1 seed" in sentences["connections"]
    assert sentences["all-reduce"].startswith("Compared with all-reduce (too few seeds")


def test_ada_is_compared_with_topology_of_closest_traffic() -> None:
    sentences = get_findings(ACCURACIES_BY_GRAPH | {"ada": (0.86, 0.87, 0.88)})
    # Ada sends 400 bytes, all-reduce 200, the torus 300, complete 700.
    assert sentences["ada"].startswith("Ada vs. all-reduce: ")
    assert "with 2.00 times the traffic" in sentences["ada"]
    assert (
        "torus, which is closest in traffic (Ada sends 1.33 times as much): better, +5.00"
        in (sentences["ada"])
    )


def test_ada_finding_states_insignificant_difference() -> None:
    sentences = get_findings(ACCURACIES_BY_GRAPH | {"ada": (0.81, 0.82, 0.83)})
    assert "not significant" in sentences["ada"]


def render_summary(training_runs: list[TrainingRun]) -> list[str]:
    """Return the lines of the benchmark summary in an 80-column terminal."""
    console = Console(width=80, record=True, file=io.StringIO(), highlight=False)
    result = compare_training_runs("decentral.bench", training_runs, protocol={})
    print_summary(summarize_bench(to_jsonable(dataclasses.asdict(result))), console)
    lines = console.export_text().splitlines()
    assert max(map(len, lines)) <= 80
    return lines


def test_bench_summary_fits_80_columns() -> None:
    lines = render_summary(make_training_runs(ACCURACIES_BY_GRAPH))
    assert lines[0] == "n = 8"
    assert " ".join(lines[1].split()) == "graph degree acc. % 95% CI vs. all-reduce 95% CI"
    assert lines[2].split()[0] == "all-reduce"
    assert lines[4].split() == (
        ["torus", "3.0", "82.00", "77.03", "to", "86.97", "-9.00", "-11.48", "to", "-6.52"]
    )
    # The torus sends 300 bytes, and all-reduce 200.
    torus_line, _ = [line for line in lines[6:] if line.startswith("torus ")]
    assert torus_line.split() == ["torus", "0.600", "150.000", "0.0003", "1.50"]
    assert lines[13].split()[:5] == ["graph", "reached", "steps", "at", "most"]


def test_bench_summary_counts_diverged_and_unfinished_runs() -> None:
    lines = render_summary(
        collect_training_runs(
            [
                *make_records("ring", 0, 0.8, 0.1),
                *make_records("ring", 1, 0.8, 0.1, outcome="diverged"),
                *make_records("exp", 0, 0.8, 0.1, outcome=None),
            ]
        )
    )
    assert lines[1].split()[-2:] == ["diverged", "unfinished"]
    assert [line.split()[-2:] for line in lines[2:4]] == [["1", "0"], ["0", "1"]]


def test_metric_curves_omit_zero_consensus_distance() -> None:
    from matplotlib.figure import Figure

    rows = build_bench_cell_rows(make_training_runs({"ring": (0.8, 0.9, 0.9)}))
    assert rows[0]["curves"]["disagreement"]["high"] == [0, 0]
    figure = Figure()
    plot_metric_curves(figure, rows, "disagreement", "disagreement")
    figure.draw_without_rendering()
    (line,) = figure.axes[0].lines
    assert all(map(math.isnan, line.get_ydata()))


def test_bench_findings_do_not_blame_the_seeds_for_identical_results() -> None:
    equal = {None: (0.5, 0.625, 0.75), "complete": (0.5, 0.625, 0.75)}
    sentences = get_findings(equal | {"torus": (0.375, 0.5, 0.625), "ring": (0.25, 0.375, 0.5)})
    assert sentences["all-reduce"].startswith("Equal to all-reduce on every seed: complete.")
    assert "(the same difference on every seed): " in sentences["all-reduce"]
    assert "too few" not in " ".join(sentences.values()).lower()
