"""Tuned learning rates, the cost of reaching a target, and findings for every kind of method."""

import dataclasses
import itertools

import pytest
from custom_tasks import task_reference
from inline_engine import InlineEngine
from matplotlib.figure import Figure

import mlscale
from mlscale.commands.registry import get_command
from mlscale.commands.resolution import resolve_config
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.run import Run
from mlscale.decentral.bench import run as bench
from mlscale.decentral.bench import stored
from mlscale.decentral.bench.config import BenchConfig, ReportConfig
from mlscale.decentral.bench.learning_curves import plot_learning_curves
from mlscale.decentral.bench.results import compare_training_runs
from mlscale.decentral.bench.training_runs import BenchCell, TrainingRun
from mlscale.decentral.bench.tuning import collect_reported_runs, select_lrs

ALL_REDUCE, RING = BenchCell("allreduce", None, 4), BenchCell("atc", "ring", 4)
DILOCO = BenchCell("diloco", None, 4)


def make_run(cell, seed, losses, bytes_per_step=(100, 100, 100), **metrics):
    epochs = [
        {"epoch": epoch, "step": 10 * epoch, "test_loss": loss, "sent_bytes_per_step": sent}
        | {"disagreement": 0.1, "gini": 0.1, "neighbors": 2}
        | metrics
        for epoch, (loss, sent) in enumerate(zip(losses, bytes_per_step, strict=True), start=1)
    ]
    return TrainingRun(cell=cell, seed=seed, epochs=epochs, outcome="trained")


def compare(runs, **options):
    return compare_training_runs("decentral.bench", runs, protocol={}, **options)


def make_runs_with_falling_loss():
    """Return runs that are evaluated after 10, 20 and 30 steps.

    All-reduce has then sent 1,000, 2,000 and 3,000 bytes, and the ring 800, 1,200 and 1,400.
    """
    return [
        make_run(ALL_REDUCE, 0, (4, 2, 0)),
        make_run(ALL_REDUCE, 1, (4, 2, 0)),
        make_run(RING, 0, (5, 3, 1), bytes_per_step=(80, 40, 20)),
        make_run(RING, 1, (5, 3, -1), bytes_per_step=(80, 40, 20)),
    ]


def test_cost_to_the_common_target_matches_hand_computed_values():
    baseline, ring = compare(make_runs_with_falling_loss()).tables["targets"]
    # The lowest loss that every run reaches is the final loss of the ring's first seed.
    assert baseline["target_loss"] == 1
    # The other runs cross it halfway between their last two evaluations.
    assert baseline["steps"]["values"] == [25, 25]
    assert ring["steps"]["values"] == [30, 25]
    assert ring["bytes"]["values"] == [1400, 1300]
    # This is the geometric mean of the ratios to the 2,500 bytes of all-reduce.
    assert ring["bytes_ratio"]["mean"] == pytest.approx((1400 * 1300) ** 0.5 / 2500)
    # The t-interval is 27.5 +- 12.7 * 2.5, but a cost cannot be negative.
    assert ring["steps"]["ci95"][0] == 0


def test_cost_to_a_target_has_no_mean_unless_every_seed_reaches_it():
    tables = compare(make_runs_with_falling_loss(), target_loss=0.5).tables
    _, ring = tables["targets"]
    assert ring["num_reached"] == 1
    assert ring["steps"] is None


def test_cost_to_a_target_is_only_a_bound_if_one_seed_starts_below_it():
    runs = [*make_runs_with_falling_loss(), make_run(ALL_REDUCE, 2, (5, 3, 0))]
    tables = compare(runs, target_loss=4).tables
    baseline, ring = tables["targets"]
    assert (baseline["steps"], baseline["bytes"]) == (None, None)
    assert baseline["max_steps"] == pytest.approx((10 + 10 + 15) / 3)
    assert ring["steps"]["values"] == [15, 15]
    assert (ring["steps_ratio"], ring["bytes_ratio"], ring["max_steps"]) == (None, None, None)
    assert "upper bounds" in tables["target_verdict"][0]["sentence"]


def test_default_target_ignores_a_method_that_ends_where_the_others_start():
    runs = [*make_runs_with_falling_loss(), make_run(DILOCO, 0, (8, 7, 6))]
    baseline, ring, slow = compare(runs).tables["targets"]
    assert baseline["target_loss"] == 1
    assert ring["steps_ratio"]["values"] == pytest.approx([30 / 25, 1])
    assert slow["num_reached"] == 0


def test_target_verdict_names_a_method_whose_loss_rises_again():
    runs = [*make_runs_with_falling_loss(), make_run(DILOCO, 0, (5, 1, 3))]
    (entry,) = compare(runs).tables["target_verdict"]
    assert entry["sentence"].endswith("the loss rises above the target again for diloco.")


def test_learning_curves_plot_every_method_against_steps_and_cumulative_bytes():
    runs = [make_run(ALL_REDUCE, 0, (4, 2, 1), accuracy=0.5)]
    runs += [make_run(DILOCO, 0, (5, 3, 2), (10, 0, 10), accuracy=0.25)]
    figure = Figure()
    plot_learning_curves(figure, compare(runs).tables["cells"], None)
    curves = [axes.lines[0].get_xydata().T.tolist() for axes in figure.axes]
    costs, values = ([10, 20, 30], [100, 100, 200]), ([5, 3, 2], [0.25] * 3)
    assert curves == [[x, y] for y, x in itertools.product(values, costs)]
    assert [text.get_text() for text in figure.legends[0].texts] == ["diloco", "all-reduce"]


def test_findings_on_a_language_model_follow_its_loss_and_keep_the_accuracy_metrics():
    runs = [
        make_run(cell, seed, (4, 3, loss + gain * seed), accuracy=accuracy, perplexity=9.0)
        for cell, loss, gain, accuracy in ((ALL_REDUCE, 1, 0, 0.3), (DILOCO, 2, 0.01, 0.4))
        for seed in range(3)
    ]
    result = compare(runs)
    (entry,) = result.tables["verdict"]
    assert entry["sentences"]["all-reduce"].startswith("Worse than all-reduce: diloco 1.01 in test")
    assert result.metrics["diloco/diloco/n4/test_loss"].ci95 is not None
    assert result.metrics["diloco/diloco/n4/accuracy"].value == pytest.approx(0.4)
    assert result.tables["cells"][1]["difference"]["mean"] == pytest.approx(0.1)


def test_all_reduce_alone_and_a_method_that_always_diverges_get_findings():
    runs = [make_run(ALL_REDUCE, 0, (4, 2, 1))]
    assert "result" in compare(runs).tables["verdict"][0]["sentences"]
    runs.append(dataclasses.replace(make_run(RING, 0, (4, 5, 6)), outcome="diverged"))
    assert "ring in 1 of 1 seeds" in compare(runs).tables["verdict"][0]["sentences"]["diverged"]


def test_rates_are_selected_on_tuning_seeds_and_prefer_stability():
    config = BenchConfig(graphs=("ring",), n=(4,), seeds=1, lrs=(0.1, 0.2, 0.4), tuning_seeds=2)
    first, second = config.get_tuning_seeds()
    losses = {(first, 0.1): 3, (second, 0.1): 3, (first, 0.2): 1, (second, 0.2): 4}
    losses |= {(first, 0.4): 0.1, (second, 0.4): None, (0, 0.1): 0.5, (0, 0.2): 9}
    records = [
        {"algorithm": "atc", "graph": "ring", "n": 4, "seed": seed, "grid_lr": lr, "epoch": 1}
        | {"test_loss": loss, "validation_loss": loss, "outcome": "trained" if loss else "diverged"}
        for (seed, lr), loss in losses.items()
    ]
    # On the tuning seeds, the mean loss is 3 at 0.1 and 2.5 at 0.2, and 0.4 diverges once. Seed 0
    # would favor 0.1, but it is reported and must not choose.
    assert select_lrs(records, config) == {RING: 0.2}
    (reported,) = collect_reported_runs(records, config)
    assert (reported.seed, reported.epochs[0]["test_loss"]) == (0, 9)


def test_tuned_bench_equals_plain_benches_at_the_selected_rates(tmp_path, monkeypatch):
    monkeypatch.setattr(bench, "make_job_engine", lambda *args, **kwargs: InlineEngine())
    plain = BenchConfig(
        task=task_reference("regression"), algorithms=("local",), n=(2,), seeds=1, epochs=1,
        batch_size=16, inner_steps=2,
    )  # fmt: skip

    def run_tuned(*lrs):
        config = dataclasses.replace(plain, lrs=lrs)
        run = open_run("decentral.bench", config, out=tmp_path / "run")
        return run.finish(bench.run(config, run))

    narrow = run_tuned(1e-5, 1e-4)
    assert any("the largest of the grid (0.0001)" in note for note in narrow["notes"])
    document = run_tuned(1e-5, 1e-4, 0.01, 1e6)  # resumes with a wider grid
    assert [(row["lr"], row["seeds"]) for row in document["tables"]["cells"]] == [(0.01, [0])] * 2
    assert not any("of the grid" in note for note in document["notes"])
    config = dataclasses.replace(plain, lr=0.01)
    expected = bench.run(config, Run("decentral.bench", config)).metrics
    report_config = ReportConfig(runs=(tmp_path / "run",))
    assert stored.run(report_config, Run("decentral.report", report_config)).metrics == expected
    assert {name: metric["value"] for name, metric in document["metrics"].items()} == {
        name: metric.value for name, metric in expected.items()
    }
    figures = {path.stem for path in (tmp_path / "run/figures").iterdir()}
    assert figures == {"learning_curves"}


DEFAULT_GRID = (0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4, 0.8)


@pytest.mark.parametrize(
    ("options", "preset", "lrs"),
    [
        ({}, None, ()),
        ({"algorithms": "atc"}, None, ()),
        ({"algorithms": "sgp"}, None, DEFAULT_GRID),
        ({"algorithms": ["atc", "diloco"]}, None, DEFAULT_GRID),
        ({"algorithms": "sgp", "lr": 0.05}, None, ()),
        ({"algorithms": "sgp", "lrs": [0.1, 0.3]}, None, (0.1, 0.3)),
        ({"algorithms": "sgp"}, "tiny", ()),
        ({"algorithms": "sgp"}, "findings_convergence", (0.002, 0.004, 0.008, 0.016, 0.032)),
        ({"algorithms": "sgp", "model": "m", "data": "d"}, None, [x / 1000 for x in DEFAULT_GRID]),
    ],
)
def test_bench_tunes_other_algorithms_unless_a_rate_is_given(options, preset, lrs):
    config = resolve_config(get_command("decentral.bench"), options, preset=preset)
    assert config.lrs == pytest.approx(tuple(lrs))


def test_lr_option_overrides_the_grid_of_a_config_file(tmp_path):
    file = tmp_path / "config.json"
    file.write_text('{"algorithms": ["sgp"], "lrs": [0.1, 0.2]}')
    config = resolve_config(get_command("decentral.bench"), {"lr": 0.3}, config_file=file)
    assert config.shared_lr == 0.3


@pytest.mark.slow
def test_bench_grows_from_a_shared_rate_to_a_grid_around_the_rate_of_the_task(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(bench, "make_job_engine", lambda *args, **kwargs: InlineEngine())
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tuned_task.py").write_text(
        """import torch
import mlscale

def make():
    x = torch.randn(80, 2, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(x, x.sum(dim=1, keepdim=True))
    return mlscale.Task(
        model=lambda: torch.nn.Linear(2, 1), train=data, test=data,
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda params: torch.optim.SGD(params, lr=0.08),
    )
"""
    )
    options = {"task": "tuned_task.py:make", "graphs": ["ring"], "n": [2], "seeds": 1, "epochs": 1}
    options |= {"batch_size": 8, "report": False, "quiet": True}
    shared = mlscale.run("decentral.bench", out="grown", **options)
    assert "holds at a shared learning rate of 0.08" in shared.answer
    grown = mlscale.run("decentral.bench", out="grown", algorithms=["sgp"], **options)
    once = mlscale.run("decentral.bench", out="once", algorithms=["sgp"], **options)
    assert grown.protocol["learning_rates"] == [0.01 * 2**k for k in range(8)]
    assert "shared" not in grown.answer
    assert grown.metrics == once.metrics
    assert mlscale.run("decentral.report", runs=["grown"], quiet=True).metrics == once.metrics
