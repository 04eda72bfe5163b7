"""Tests for `interlock bench` results: learning rate selection, differences and speedups."""

import pytest
from inline_engine import InlineEngine
from stored_configs import resume_config

from mlscale.core.errors import UserError
from mlscale.core.report.summary import TextTable
from mlscale.core.runs.run import Run
from mlscale.core.sweeps.baselines import TrivialBaseline
from mlscale.interlock.bench import run as bench
from mlscale.interlock.bench.report import build_time_table
from mlscale.interlock.bench.results import compare_strategies_with_1f1b, predict_speedup
from mlscale.interlock.config import BenchConfig
from mlscale.interlock.terminal import summarize_bench


def make_records(strategy: str, lr: float, accuracies: tuple[float, ...]) -> list[dict]:
    return [
        {
            "strategy": strategy,
            "lr": lr,
            "seed": seed,
            "epoch": 1,
            "test_loss": 1 - accuracy,
            "validation_loss": 1 - accuracy,
            "accuracy": accuracy,
            "outcome": "complete",
        }
        for seed, accuracy in enumerate(accuracies)
    ]


def test_compare_strategies_reports_accuracy_loss_and_speedup() -> None:
    config = BenchConfig(
        strategies=("local", "end-to-end"), epochs=1, lrs=(0.1, 0.2), seeds=3, micro_batches=4
    )
    run = Run("interlock.bench", config)
    for record in (
        *make_records("local", 0.1, (0.80, 0.81, 0.79)),
        *make_records("local", 0.2, (0.855, 0.86, 0.865)),
        *make_records("end-to-end", 0.1, (0.90, 0.91, 0.92)),
    ):
        run.log(record)
    result = compare_strategies_with_1f1b(config, run, [], status="complete")
    local, end_to_end = result.tables["strategies"]
    assert (local["lr"], end_to_end["lr"]) == (0.2, 0.1)
    assert local["difference"]["mean"] == pytest.approx(-0.05)
    assert local["verdict"] == "worse"
    # 3 (4 + 4 - 1) / 4 over 3.3
    assert local["speedup"] == pytest.approx(5.25 / 3.3, rel=1e-3)
    assert result.tables["findings"]["local"].startswith("1.59 times as fast as 1F1B")
    assert result.tables["answer"].startswith("only at a loss of accuracy")


def compare_two_epochs(target: float | None, local_losses: tuple[float, float]) -> list[dict]:
    config = BenchConfig(
        strategies=("local", "end-to-end"), epochs=2, lrs=(0.1,), seeds=1, target_loss=target
    )
    run = Run("interlock.bench", config)
    for strategy, losses in (("local", local_losses), ("end-to-end", (1.6, 0.6))):
        for epoch, loss in enumerate(losses, start=1):
            run.log(make_records(strategy, 0.1, (0.5,))[0] | {"epoch": epoch, "test_loss": loss})
    return compare_strategies_with_1f1b(config, run, [], status="complete").tables["strategies"]


def test_time_to_a_target_that_the_first_evaluation_meets_is_an_upper_bound() -> None:
    table = build_time_table(compare_two_epochs(9.0, (2.0, 1.35)))
    assert [row[2] for row in table.rows] == ["at most 0.314", "at most 0.500"]


def test_default_target_is_lowered_if_a_strategy_starts_below_it() -> None:
    local, end_to_end = compare_two_epochs(None, (2.0, 1.9))
    assert (local["time_to_target"], end_to_end["time_to_target"]["mean"]) == (None, 1)


@pytest.mark.parametrize(
    ("target", "expected"), [(None, [3.3 / 5.25, 0.625]), (0.8, [None, 0.9]), (9.0, [None, None])]
)
def test_compare_strategies_interpolates_time_to_target_loss(target, expected) -> None:
    rows = compare_two_epochs(target, (2.0, 1.35))
    times = [row["time_to_target"] and row["time_to_target"]["mean"] for row in rows]
    assert times == [value and pytest.approx(value, rel=1e-3) for value in expected]
    assert rows[1]["loss_vs_local"]["mean"] == pytest.approx(0.75)


BASELINE_ACCURACIES = (0.90, 0.91, 0.92)
CLOSE, NOISY, WORSE = (0.899, 0.908, 0.917), (0.80, 0.95, 0.86), (0.80, 0.82, 0.81)


def compute_tables(accuracies: dict[str, tuple[float, ...]], margin: float = 0.01) -> dict:
    config = BenchConfig(
        strategies=(*accuracies, "end-to-end"),
        epochs=1,
        lrs=(0.1,),
        seeds=3,
        accuracy_margin=margin,
    )
    run = Run("interlock.bench", config)
    for strategy, values in {**accuracies, "end-to-end": BASELINE_ACCURACIES}.items():
        run.records += make_records(strategy, 0.1, values)
    return dict(compare_strategies_with_1f1b(config, run, [], status="complete").tables)


@pytest.mark.parametrize(
    ("accuracies", "expected"),
    [
        ({"local": CLOSE, "pairwise": CLOSE}, "yes, for local: 1.59 times"),
        ({"local": NOISY, "pairwise": CLOSE}, "yes, for pairwise: 1.22 times"),
        ({"local": WORSE, "pairwise": NOISY}, "inconclusive"),
        ({"local": WORSE, "pairwise": WORSE}, "only at a loss"),
        ({"3-wise": CLOSE}, "no: no strategy compared is predicted to be faster"),
        ({"local": BASELINE_ACCURACIES}, "inconclusive"),  # three ties are no evidence
        ({"local": CLOSE[:2]}, "inconclusive"),  # one seed diverged
        ({"local": ()}, "inconclusive"),  # all seeds diverged
    ],
)
def test_compare_strategies_recommends_only_noninferior_ones(
    accuracies: dict[str, tuple[float, ...]], expected: str
) -> None:
    assert compute_tables(accuracies)["answer"].startswith(expected)


def test_accuracy_margin_affects_noninferiority_but_not_significance() -> None:
    row, _ = compute_tables({"local": NOISY})["strategies"]
    assert (row["verdict"], row["noninferiority"]) == ("not significant", "inconclusive")
    row, _ = compute_tables({"local": NOISY}, margin=0.3)["strategies"]
    assert (row["verdict"], row["noninferiority"]) == ("not significant", "non-inferior")


def test_summarize_bench_separates_tables_with_blank_lines() -> None:
    cost = {"strategy": "local", "speedup": 1.5, "activation_bytes": [1, 2], "hop_bytes": [3]}
    tables = compute_tables({"local": CLOSE}) | {"costs": [cost]}
    blocks = summarize_bench({"tables": tables, "protocol": {}})
    layout = ["table" if isinstance(block, TextTable) else block for block in blocks]
    assert layout[:5] == ["table", "", "table", "", "table"]


def test_predict_speedup_averages_both_halves_of_switching_strategy() -> None:
    config = BenchConfig(strategies=("end-to-end", "local+end-to-end"))
    expected = 5.25 / ((3.3 + 5.25) / 2)
    assert predict_speedup("local+end-to-end", config) == pytest.approx(expected, rel=1e-3)


def test_bench_config_defaults_to_strategies_that_fit_two_stages() -> None:
    assert BenchConfig(stages=2).strategies == ("local", "end-to-end", "local+end-to-end")


def test_bench_config_requires_end_to_end_strategy() -> None:
    with pytest.raises(UserError, match="end-to-end"):
        BenchConfig(strategies=("local",))


def test_bench_config_rejects_batch_not_divisible_by_micro_batches() -> None:
    with pytest.raises(UserError, match=r"--batch-size\S* 30"):
        BenchConfig(batch_size=30)


def test_bench_config_sets_local_loss_weight_per_strategy() -> None:
    config = BenchConfig(local_loss_weight=0.25)
    assert config.training("pairwise", 0.1, 0).local_loss_weight == 0.25
    settings = config.training("pairwise+end-to-end@2", 0.1, 0)
    assert (settings.strategy, settings.final_strategy) == ("pairwise", "end-to-end")
    assert settings.local_loss_weight == 2
    assert predict_speedup("pairwise@1", config) == predict_speedup("pairwise", config)
    for name in ("pairwise@", "pairwise@-1", "pairwise@nan", "local+local+local"):
        with pytest.raises(UserError, match="invalid strategy"):
            BenchConfig(strategies=(name, "end-to-end"))


@pytest.mark.parametrize(
    ("losses", "noninferiority", "answer", "change"),
    [
        ((101.0, 102.1, 102.9), "non-inferior", "yes, for local", "test loss +1.0 ["),
        ((120.0, 121.1, 121.9), "inferior", "only at a higher test loss", "test loss +20 ["),
    ],
)
def test_compare_strategies_uses_relative_test_loss_without_accuracy(
    losses: tuple[float, ...], noninferiority: str, answer: str, change: str
) -> None:
    config = BenchConfig(strategies=("local", "end-to-end"), epochs=1, lrs=(0.1,), seeds=3)
    run = Run("interlock.bench", config)
    for strategy, values in (("local", losses), ("end-to-end", (100.0, 101.0, 102.0))):
        for record, loss in zip(make_records(strategy, 0.1, values), values, strict=True):
            del record["accuracy"]
            run.log(record | {"test_loss": loss})
    result = compare_strategies_with_1f1b(config, run, [], status="complete", has_accuracy=False)
    row, _ = result.tables["strategies"]
    assert (row["verdict"], row["noninferiority"]) == ("worse", noninferiority)
    assert result.tables["answer"].startswith(answer)
    assert change in result.tables["findings"]["local"]
    assert list(result.metrics) == ["local/test_loss", "end-to-end/test_loss"]


def test_compare_strategies_warns_about_exploding_activations() -> None:
    config = BenchConfig(strategies=("pairwise", "end-to-end"), epochs=1, lrs=(0.1,), seeds=1)
    run = Run("interlock.bench", config)
    for strategy, rms in (("pairwise", 50.0), ("end-to-end", 1.0)):
        (record,) = make_records(strategy, 0.1, (0.5,))
        run.log(record | {"activation_rms": rms, "activation_blowup": rms > 10})
    compare_strategies_with_1f1b(config, run, [], status="complete")
    (note,) = run.notes
    assert note.startswith("pairwise: ")
    assert "pairwise@1" in note


def test_default_command_resumes_a_run_with_the_released_default_strategies() -> None:
    released = ("local", "pairwise", "3-wise", "end-to-end", "local+end-to-end")
    config = resume_config("interlock.bench", BenchConfig(), {"strategies": list(released)})
    assert config.strategies == released != BenchConfig().strategies


def test_bench_warns_about_trivial_baseline_and_edge_of_learning_rate_grid(monkeypatch) -> None:
    monkeypatch.setattr(bench, "make_job_engine", lambda *args, **kwargs: InlineEngine())
    config = BenchConfig(
        strategies=("local", "end-to-end"),
        lrs=(1e-7, 1e-6),
        seeds=1,
        epochs=1,
        max_train_samples=64,
    )
    run = Run("interlock.bench", config)
    bench.run(config, run)
    assert sum("a constant prediction" in note for note in run.notes) == 1
    # The losses are nearly equal, so rounding decides at which edge each strategy is.
    edge_notes = " ".join(note for note in run.notes if "--lrs" in note)
    assert (edge_notes.count("local"), edge_notes.count("end-to-end")) == (1, 1)


@pytest.mark.parametrize(
    ("accuracy", "baseline_loss", "is_recommended"),
    [(0.9, 0.05, False), (0.92, 0.05, False), (0.92, 0.3, True), (0.99, 0.001, True)],
)
def test_compare_strategies_recommends_only_if_the_models_have_learned(
    accuracy: float, baseline_loss: float, is_recommended: bool
) -> None:
    """Two standard errors of the constant's accuracy on 100 examples are six points."""
    config = BenchConfig(strategies=("local", "end-to-end"), epochs=1, lrs=(0.1,), seeds=3)
    run = Run("interlock.bench", config)
    for strategy, spread in zip(config.strategies, (0.001, 0), strict=True):
        for record in make_records(strategy, 0.1, (accuracy - spread, accuracy, accuracy + spread)):
            run.log(record)
    trivial = TrivialBaseline("a constant", baseline_loss, 0.9)
    tables = compare_strategies_with_1f1b(
        config, run, [], status="complete", trivial=trivial, num_test_examples=100
    ).tables
    assert tables["answer"].startswith("yes" if is_recommended else "unknown")
    assert (tables["strategies"][0]["noninferiority"] == "non-inferior") == is_recommended


def test_compare_strategies_recommends_nothing_if_the_loss_has_not_moved() -> None:
    config = BenchConfig(strategies=("local", "end-to-end"), epochs=2, lrs=(0.1,), seeds=3)
    run = Run("interlock.bench", config)
    for strategy in config.strategies:
        for record in make_records(strategy, 0.1, (0.5,) * 3):
            run.log({key: value for key, value in record.items() if key != "outcome"})
            run.log(record | {"epoch": 2})
    answer = compare_strategies_with_1f1b(config, run, [], status="complete").tables["answer"]
    assert answer.startswith("unknown: end-to-end training has not changed the test loss")
