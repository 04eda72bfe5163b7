"""Tests for the size-error frontier against exhaustive search."""

import itertools
import random

import pytest

from mlscale.core.errors import UserError
from mlscale.quant.quantize import allocation
from mlscale.quant.quantize.allocation import Candidate, SizeErrorFrontier
from mlscale.quant.quantize.gguf.selection import search_for_kl


def make_candidates(seed: int, num_layers: int) -> list[list[Candidate]]:
    rng, layers = random.Random(seed), []
    for index in range(num_layers):
        size, sensitivity = rng.randint(100, 300) * (1 if index else 20), rng.lognormvariate(0, 2)
        layers.append(
            [
                Candidate(str(bits), size * bits, sensitivity * 4**-bits * rng.uniform(0.5, 2))
                for bits in (3, 4, 5, 8)
            ]
        )
    return layers


def add_up(chosen) -> tuple[int, float]:
    return sum(item.num_bytes for item in chosen), sum(item.error for item in chosen)


@pytest.mark.parametrize("seed", range(3))
def test_select_for_size_matches_exhaustive_search(seed: int) -> None:
    candidates = make_candidates(seed, 5)
    frontier = SizeErrorFrontier(candidates, fixed_bytes=7)
    totals = [add_up(chosen) for chosen in itertools.product(*candidates)]
    for budget in range(frontier.sizes[0], frontier.sizes[-1] + 2000, 997):
        size, error = add_up(frontier.select_for_size(budget))
        assert size + 7 <= budget
        assert error == pytest.approx(min(e for s, e in totals if s + 7 <= budget))


def test_thinned_frontier_is_near_optimal_and_spends_the_remainder(monkeypatch) -> None:
    candidates = make_candidates(0, 60)
    frontier = SizeErrorFrontier(candidates, 0)
    monkeypatch.setattr(allocation, "MAX_FRONTIER_POINTS", 10**9)
    exact = SizeErrorFrontier(candidates, 0)
    assert len(frontier) < len(exact)
    assert (frontier.sizes[[0, -1]] == exact.sizes[[0, -1]]).all()
    for budget in range(exact.sizes[0], exact.sizes[-1], 4999):
        chosen = frontier.select_for_size(budget)
        size, error = add_up(chosen)
        assert size <= budget
        assert error <= 1.01 * add_up(exact.select_for_size(budget))[1]
        for current, options in zip(chosen, candidates, strict=True):
            better = [item.num_bytes for item in options if item.error < current.error]
            assert all(size - current.num_bytes + other > budget for other in better)


def test_select_for_size_gives_spare_bytes_to_layers_without_predicted_error() -> None:
    unreached = [Candidate("4", 4, 0.0), Candidate("8", 8, 0.0)]
    frontier = SizeErrorFrontier([unreached, [Candidate("4", 4, 1.0), Candidate("8", 8, 0.1)]], 0)
    names = [[item.name for item in frontier.select_for_size(size)] for size in (8, 12, 16)]
    assert names == [["4", "4"], ["4", "8"], ["8", "8"]]


@pytest.mark.parametrize("bias", [0.2, 1.0, 7.0])
def test_search_for_kl_corrects_biased_predictions_in_few_rounds(bias: float) -> None:
    frontier, measured = SizeErrorFrontier(make_candidates(1, 30), 0), []

    def measure(index: int) -> float:
        measured.append(index)
        return bias * frontier.errors[index]

    index = search_for_kl(frontier, 0.05, measure)
    assert 0.8 * 0.05 <= bias * frontier.errors[index] <= 0.05
    assert len(measured) <= 2


def test_search_for_kl_rejects_target_below_the_floor_in_few_rounds() -> None:
    frontier, measured = SizeErrorFrontier(make_candidates(1, 30), 0), []

    def measure(index: int) -> float:
        measured.append(index)
        return 0.051 + frontier.errors[index]

    with pytest.raises(UserError, match=r"--target-kl 0\.05 cannot be reached"):
        search_for_kl(frontier, 0.05, measure)
    assert measured[-1] == len(frontier) - 1
    assert len(measured) <= 8
