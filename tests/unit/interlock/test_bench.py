"""Strategies compared: the best learning rate, differences by seed, and speeds predicted."""

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.interlock.bench.results import compare, speedup
from mlscale.interlock.config import BenchConfig


def records(strategy: str, lr: float, accuracies: tuple[float, ...]) -> list[dict]:
    return [
        {
            "strategy": strategy,
            "lr": lr,
            "seed": seed,
            "epoch": 1,
            "test_loss": 1 - accuracy,
            "accuracy": accuracy,
            "outcome": "complete",
        }
        for seed, accuracy in enumerate(accuracies)
    ]


def test_quality_lost_and_time_won() -> None:
    config = BenchConfig(
        strategies=("local", "end-to-end"), epochs=1, lrs=(0.1, 0.2), seeds=3, micro_batches=4
    )
    run = Run("interlock.bench", config)
    for record in (
        *records("local", 0.1, (0.80, 0.81, 0.79)),
        *records("local", 0.2, (0.855, 0.86, 0.865)),
        *records("end-to-end", 0.1, (0.90, 0.91, 0.92)),
    ):
        run.log(record)
    result = compare(config, run, [], status="complete")
    local, whole = result.tables["strategies"]
    assert (local["lr"], whole["lr"]) == (0.2, 0.1)
    assert local["difference"]["mean"] == pytest.approx(-0.05)
    assert local["verdict"] == "worse"
    # 3 (4 + 4 - 1) / 4 over 3.3
    assert local["speedup"] == pytest.approx(5.25 / 3.3, rel=1e-3)
    assert result.tables["found"]["local"].startswith("1.59 times as fast as 1F1B")
    assert result.tables["answer"].startswith("only at a loss of accuracy")


REFERENCE = (0.90, 0.91, 0.92)
CLOSE, NOISY, WORSE = (0.899, 0.908, 0.917), (0.80, 0.95, 0.86), (0.80, 0.82, 0.81)


def compare_strategies(accuracies: dict[str, tuple[float, ...]], margin: float = 0.01) -> dict:
    config = BenchConfig(
        strategies=(*accuracies, "end-to-end"),
        epochs=1,
        lrs=(0.1,),
        seeds=3,
        accuracy_margin=margin,
    )
    run = Run("interlock.bench", config)
    for strategy, values in {**accuracies, "end-to-end": REFERENCE}.items():
        run.records += records(strategy, 0.1, values)
    return dict(compare(config, run, [], status="complete").tables)


@pytest.mark.parametrize(
    ("accuracies", "expected"),
    [
        ({"local": CLOSE, "pairwise": CLOSE}, "yes, for local: 1.59 times"),
        ({"local": NOISY, "pairwise": CLOSE}, "yes, for pairwise: 1.22 times"),
        ({"local": WORSE, "pairwise": NOISY}, "inconclusive"),
        ({"local": WORSE, "pairwise": WORSE}, "only at a loss"),
        ({"3-wise": CLOSE}, "no: no strategy compared is faster"),
        ({"local": REFERENCE}, "inconclusive"),  # three ties are no evidence
        ({"local": CLOSE[:2]}, "inconclusive"),  # one seed diverged
        ({"local": ()}, "inconclusive"),  # all seeds diverged
    ],
)
def test_compare_recommends_only_noninferior_strategies(
    accuracies: dict[str, tuple[float, ...]], expected: str
) -> None:
    assert compare_strategies(accuracies)["answer"].startswith(expected)


def test_compare_applies_margin_and_keeps_stored_verdict() -> None:
    row, _ = compare_strategies({"local": NOISY})["strategies"]
    assert (row["verdict"], row["noninferiority"]) == ("not told apart", "inconclusive")
    row, _ = compare_strategies({"local": NOISY}, margin=0.3)["strategies"]
    assert (row["verdict"], row["noninferiority"]) == ("not told apart", "non-inferior")


def test_two_strategies_take_half_of_the_time_each() -> None:
    config = BenchConfig(strategies=("end-to-end", "local+end-to-end"))
    expected = 5.25 / ((3.3 + 5.25) / 2)
    assert speedup("local+end-to-end", config) == pytest.approx(expected, rel=1e-3)


def test_end_to_end_is_always_there() -> None:
    with pytest.raises(UserError, match="end-to-end among them"):
        BenchConfig(strategies=("local",))


def test_a_batch_has_equal_micro_batches() -> None:
    with pytest.raises(UserError, match="--batch 30 does not divide into 4 micro-batches"):
        BenchConfig(batch=30)
