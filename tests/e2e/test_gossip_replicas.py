"""`Gossip` on three ranks that disagree, write their weights, weight their steps or resume."""

import json
from pathlib import Path

import pytest
from platforms import needs_posix
from runner import run_python

pytestmark = [pytest.mark.slow, needs_posix("fork")]

SCRIPT = Path(__file__).with_name("replica_ranks.py")


@pytest.fixture(scope="module")
def ranks():
    completed = run_python(SCRIPT)
    assert completed.returncode == 0, completed.stderr
    return json.loads(completed.stdout)


@pytest.mark.parametrize(
    ("name", "calls"),
    [
        ("local", ["rank 1 is in gossip.mean_state() after step 2", "gossip.step() for step"]),
        ("atc", ["rank 1 is in gossip.mean_state() after step 2", "gossip.step() for step 3"]),
        ("overlapped", ["rank 1 is in gossip.mean_state() after step 2", "gossip.step()"]),
        ("other_call", ["gossip.mean_state()", "rank 2 is in gossip.disagreement()"]),
        ("other_gossip", ["rank 0 is in gossip.step()", "of another Gossip"]),
        ("uneven_within_round", ["finish() after step 1", "finish() after step 2"]),
        ("uneven_rounds", ["finish() after step 3", "rank 2 is in gossip.step() for step 4"]),
    ],
)
def test_ranks_in_different_calls_each_get_error_that_names_both(ranks, name, calls):
    for results in ranks:
        error = results["mismatches"][name]
        assert error.startswith("UserError")
        for part in (*calls, "gossip.join()"):
            assert part in error


def test_slow_rank_is_no_mismatch(ranks):
    assert [results["slow_ranks"] for results in ranks] == [6 * 2] * 3


def test_timeout_beside_own_collective_names_pending_call(ranks):
    error = ranks[0]["own_collective"]
    assert error.startswith("LateRankError")
    assert "gossip.step() for step 4" in error


def test_only_last_step_of_round_has_collective(ranks):
    assert [results["quiet_steps"] for results in ranks] == [[4, 8]] * 3


def test_samples_weight_average(ranks):
    weighted = (2 * 4 + 6 * 12) / 8  # In four steps, the ranks move by 4, 8 and 12.
    expected = dict.fromkeys(("local", "diloco", "diloco-bfloat16"), weighted)
    expected |= {"no_samples": 8, "join": (20 * 4 + 10 * 6) / 30}
    for results in ranks:
        assert results["samples"] == pytest.approx(expected)


def test_no_algorithm_undoes_or_extrapolates_written_weights(ranks):
    for results in ranks:
        assert results["writes"] == pytest.approx(dict.fromkeys(results["writes"], 0), abs=1e-5)


def test_diloco_takes_outer_step_only_for_tensors_that_were_not_written(ranks):
    for results in ranks:
        assert results["outer_step_beside_write"] == pytest.approx([2 * 2, 0.7 * 1.9 * 4 * 2])


def test_frozen_base_is_neither_sent_nor_copied(ranks):
    assert [results["frozen_base"] for results in ranks] == [[6, True]] * 3


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("in_order", None),
        ("first_at_round_end", None),
        ("first_without_broadcast", None),
        ("first", "after creating Gossip"),
        ("first_without_digest", "after creating Gossip"),
        ("steps", "different steps"),
        ("saves", "different saves"),
        ("one_file", "the replica of rank 0 on rank 1"),
    ],
)
def test_loading_resumes_exactly_or_is_refused_on_every_rank(ranks, name, cause):
    for results in ranks:
        error = results["loading"][name]
        assert error is None if cause is None else cause in error


def test_mean_has_recomputed_statistics_or_asks_for_batches(ranks):
    for results in ranks:
        distance, error = results["statistics"]
        assert distance < 1e-6
        assert "pass training batches" in error
