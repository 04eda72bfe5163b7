"""`Gossip` in a custom training loop, on four ranks over gloo."""

import json
from pathlib import Path
from typing import Any

import pytest
from runner import run_python

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("gossip_ranks.py")


@pytest.fixture(scope="module")
def ranks() -> list[dict[str, Any]]:
    completed = run_python(SCRIPT)
    assert completed.returncode == 0, completed.stderr
    results: list[dict[str, Any]] = json.loads(completed.stdout)
    assert len(results) == 4
    return results


def get_max_error(ranks: list[dict[str, Any]], name: str) -> float:
    return max(abs(result[name]) for result in ranks)


@pytest.mark.parametrize("order", ["atc", "awc"])
def test_gossip_steps_match_dense_matrix_reference(ranks: list[dict[str, Any]], order: str) -> None:
    assert get_max_error(ranks, order) < 1e-6


@pytest.mark.parametrize("bucket_bytes", [1, 100, 10**6])
def test_overlapped_gossip_matches_gossip(ranks: list[dict[str, Any]], bucket_bytes: int) -> None:
    assert get_max_error(ranks, f"overlap-{bucket_bytes}") < 1e-7


def test_gossip_mean_state_and_consensus_distance_match_reference(
    ranks: list[dict[str, Any]],
) -> None:
    assert get_max_error(ranks, "mean") < 1e-6
    assert get_max_error(ranks, "mean_statistics") < 1e-6
    assert get_max_error(ranks, "disagreement") < 1e-5


@pytest.mark.parametrize(
    "option", ["", "-static_graph", "-find_unused_parameters", "-gradient_as_bucket_view"]
)
def test_attach_with_ddp_wrapper_matches_gossip(ranks: list[dict[str, Any]], option: str) -> None:
    assert get_max_error(ranks, f"attached{option}") == 0


def test_mean_state_recomputes_statistics_from_batches(ranks: list[dict[str, Any]]) -> None:
    assert get_max_error(ranks, "recomputed") < 1e-6


def test_gossip_sends_model_once_per_neighbor_and_step(ranks: list[dict[str, Any]]) -> None:
    assert {result["sent_bytes"] for result in ranks} == {2.0}  # exp has offsets 1 and 2 at 4 ranks


def test_all_reduce_keeps_replicas_identical(ranks: list[dict[str, Any]]) -> None:
    assert get_max_error(ranks, "allreduce_apart") == 0


@pytest.mark.parametrize("case", ["clipped", "uneven"])
def test_all_reduce_matches_ddp(ranks: list[dict[str, Any]], case: str) -> None:
    assert get_max_error(ranks, case) < 1e-6


@pytest.mark.parametrize("algorithm", ["awc", "sgp", "choco", "tracking"])
def test_gossip_resumes_from_state_dict_on_four_ranks(
    ranks: list[dict[str, Any]], algorithm: str
) -> None:
    assert get_max_error(ranks, f"resumed-{algorithm}") < 1e-7


def test_timed_rounds_weight_ranks_by_their_samples(ranks: list[dict[str, Any]]) -> None:
    expected = -(2 * 1 + 6 * 2 + 12 * 3) / 20  # rank r has r (r + 1) samples and moves by -r
    assert [result["timed"] for result in ranks] == [[pytest.approx(expected)]] * 4


def test_overlapped_sync_resumes_from_state_dict(ranks: list[dict[str, Any]]) -> None:
    assert get_max_error(ranks, "overlapped_sync") == 0


def test_batched_p2p_matches_individual_messages(ranks: list[dict[str, Any]]) -> None:
    assert get_max_error(ranks, "batched") == 0


def test_gossip_rejects_different_parameter_counts_on_all_ranks(
    ranks: list[dict[str, Any]],
) -> None:
    assert all("weight is torch.float32 of shape" in result["sizes"] for result in ranks)
