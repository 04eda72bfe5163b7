"""All algorithms on f_i(x) = (x - i)^2 / 2: fixed points, divergence and mean preservation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
import torch
from mixing_matrices import mixing_from_dense

from mlscale.decentral.algorithms.base import finish_step
from mlscale.decentral.algorithms.registry import ALGORITHMS, make_algorithm
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.graphs.mixing import MixingMatrix

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.decentral.algorithms.base import Algorithm

OPTIMUM = 3.5


def make_circulant(num_ranks: int, offsets: list[int]) -> MixingMatrix:
    """Build a mixing matrix with uniform weights on each rank and the given offsets."""
    weight = 1 / (len(offsets) + 1)
    return MixingMatrix.from_rows(
        [(rank, weight), *(((rank + offset) % num_ranks, weight) for offset in offsets)]
        for rank in range(num_ranks)
    )


def make_torus(rows: int, columns: int) -> MixingMatrix:
    def neighbors(rank: int) -> set[int]:
        row, column = divmod(rank, columns)
        near = {((row + d) % rows) * columns + column for d in (-1, 1)}
        return near | {row * columns + (column + d) % columns for d in (-1, 1)}

    return MixingMatrix.from_rows(
        [(other, 1 / (len(neighbors(rank)) + 1)) for other in {rank, *neighbors(rank)}]
        for rank in range(rows * columns)
    )


def make_lazy(mixing: MixingMatrix) -> MixingMatrix:
    return mixing_from_dense((np.eye(mixing.num_ranks) + mixing.to_dense()) / 2)


RING = make_circulant(8, [-1, 1])
EXP = make_circulant(8, [-1, -2, -4])
EXP_SYM = make_circulant(8, [-1, 1, -2, 2, 4])
COMPLETE = make_circulant(8, list(range(1, 8)))
TORUS = make_torus(2, 4)


def minimize_quadratics(
    name: str,
    mixing: MixingMatrix,
    steps: int,
    lr: float = 0.1,
    optimizer: Callable[[list[torch.Tensor]], torch.optim.Optimizer] | None = None,
    **settings: Any,
) -> tuple[torch.Tensor, Algorithm]:
    """Return the parameters (N, 1) and the algorithm after some steps from 0."""
    num_ranks = mixing.num_ranks
    x = torch.zeros(num_ranks, 1, dtype=torch.float64)
    target = torch.arange(num_ranks, dtype=torch.float64).unsqueeze(1)
    prepared = ALGORITHMS[name].prepare_mixing(mixing)
    mixer = SimulatedMixer(lambda step: prepared)
    algorithm = make_algorithm(name, x, mixer, codec="quantize", **settings)
    sgd = optimizer([x]) if optimizer else torch.optim.SGD([x], lr=lr)
    x.grad = torch.zeros_like(x)
    for _ in range(steps):
        algorithm.before_forward()
        x.grad.copy_(x - target)
        algorithm.transform_gradient(x.grad)
        algorithm.before_step()
        sgd.step()
        finish_step(algorithm, lr)
    return x, algorithm


def consensus_distance(x: torch.Tensor) -> float:
    return float((x - x.mean()).square().mean())


@pytest.mark.parametrize(
    ("mixing", "atc", "awc"),
    [
        (COMPLETE, 0.0, 0.04338842975),
        (EXP, 0.01266923496, 0.05626911429),
        (TORUS, 0.04132231405, 0.1409550046),
        (RING, 0.2933326214, 0.4136809985),
    ],
)
def test_atc_and_awc_gossip_reach_closed_form_fixed_points(
    mixing: MixingMatrix, atc: float, awc: float
) -> None:
    for name, expected in (("atc", atc), ("awc", awc)):
        x, _ = minimize_quadratics(name, mixing, 300)
        assert consensus_distance(x) == pytest.approx(expected, rel=1e-9, abs=1e-12)
        assert float(x.mean()) == pytest.approx(OPTIMUM)


@pytest.mark.parametrize(("mixing", "expected"), [(RING, 0.2933326214), (EXP, 0.01266923496)])
def test_atc_momentum_fixed_point_matches_sgd_with_10x_lr(
    mixing: MixingMatrix, expected: float
) -> None:
    x, _ = minimize_quadratics(
        "atc", mixing, 800, 0.01, lambda x: torch.optim.SGD(x, lr=0.01, momentum=0.9)
    )
    assert consensus_distance(x) == pytest.approx(expected, rel=1e-8)


@pytest.mark.parametrize(
    ("mixing", "expected"),
    [(RING, 0.005376328110), (TORUS, 4.901480e-04), (EXP_SYM, 4.059884e-05)],
)
def test_decentlam_reaches_fixed_point_with_less_bias(
    mixing: MixingMatrix, expected: float
) -> None:
    x, _ = minimize_quadratics("decentlam", mixing, 2_000, 0.01)
    assert consensus_distance(x) == pytest.approx(expected, rel=1e-6)
    assert float(x.mean()) == pytest.approx(OPTIMUM)


@pytest.mark.parametrize("mixing", [EXP, make_lazy(EXP)])
def test_decentlam_diverges_on_directed_graphs(mixing: MixingMatrix) -> None:
    x, _ = minimize_quadratics("decentlam", mixing, 3_000, 0.01)
    assert not float(x.abs().max()) < 1e6


@pytest.mark.parametrize(("mixing", "expected"), [(RING, 0.2933326), (EXP, 0.0126692)])
def test_quasi_global_momentum_reaches_fixed_point_of_sgd(
    mixing: MixingMatrix, expected: float
) -> None:
    x, _ = minimize_quadratics("qg-dsgdm", mixing, 600)
    assert consensus_distance(x) == pytest.approx(expected, rel=1e-5)
    assert float(x.mean()) == pytest.approx(OPTIMUM)


@pytest.mark.parametrize("mixing", [RING, EXP])
def test_gradient_tracking_converges_to_optimum(mixing: MixingMatrix) -> None:
    x, _ = minimize_quadratics("tracking", mixing, 600)
    assert float((x - OPTIMUM).abs().max()) < 1e-9


def test_d2_converges_on_ring_and_diverges_on_directed_graph() -> None:
    x, _ = minimize_quadratics("d2", RING, 1_200)
    assert float((x - OPTIMUM).abs().max()) < 1e-9
    x, _ = minimize_quadratics("d2", EXP, 2_000, 0.01)
    assert not float(x.abs().max()) < 1e6


def test_d2_converges_on_64_rank_torus_only_in_lazy_form() -> None:
    plain, lazily = make_torus(8, 8), make_lazy(make_torus(8, 8))
    x, _ = minimize_quadratics("d2", plain, 163)
    assert float(x.abs().max()) > 1e12
    x, _ = minimize_quadratics("d2", plain, 150)
    assert float(x.abs().max()) < 1e12
    x, _ = minimize_quadratics("d2", lazily, 1_500)
    assert float((x - 31.5).abs().max()) < 1e-6


def test_push_sum_averages_over_directed_graph() -> None:
    edges = {0: [1, 2], 1: [2], 2: [3], 3: [0]}
    rows: list[list[tuple[int, float]]] = [[(rank, 1.0)] for rank in range(4)]
    for source, targets in edges.items():
        for target in targets:
            rows[target].append((source, 1.0))
    mixing = ALGORITHMS["sgp"].prepare_mixing(MixingMatrix.from_rows(rows))
    assert mixing.is_column_stochastic
    x = torch.arange(4.0, dtype=torch.float64).unsqueeze(1)
    algorithm = make_algorithm("sgp", x, SimulatedMixer(lambda step: mixing))
    for _ in range(300):
        algorithm.before_forward()
        finish_step(algorithm, 0.1)
    assert x.flatten().tolist() == pytest.approx([1.5] * 4)
    without_weight = np.linalg.matrix_power(mixing.to_dense(), 300) @ np.arange(4.0)
    assert without_weight == pytest.approx([1.38461538, 0.92307692, 1.84615385, 1.84615385])


def test_push_sum_equals_atc_on_doubly_stochastic_graph() -> None:
    x, _ = minimize_quadratics("sgp", EXP, 200)
    y, _ = minimize_quadratics("atc", EXP, 200)
    assert torch.allclose(x, y, rtol=1e-12)


def test_atc_on_complete_graph_equals_large_batch_training() -> None:
    def optimizer(x: list[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(x, lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.01)

    mixed, _ = minimize_quadratics("atc", COMPLETE, 40, 0.05, optimizer)
    central, _ = minimize_quadratics("allreduce", COMPLETE, 40, 0.05, optimizer)
    assert torch.allclose(mixed, central, rtol=1e-14, atol=1e-14)
    reference = torch.zeros(1, 1, dtype=torch.float64)
    sgd = optimizer([reference])
    for _ in range(40):
        reference.grad = reference - OPTIMUM
        sgd.step()
    assert torch.allclose(central, reference.expand(8, 1), rtol=1e-14, atol=1e-14)


def test_choco_with_8_bit_quantization_converges_near_atc() -> None:
    x, _ = minimize_quadratics("choco", EXP, 400)
    assert float(x.mean()) == pytest.approx(OPTIMUM, abs=0.05)
    assert consensus_distance(x) < 0.1


@pytest.mark.parametrize("name", ["local", "pga", "diloco"])
def test_periodic_global_average_makes_replicas_equal(name: str) -> None:
    x, algorithm = minimize_quadratics(name, RING, 32)
    assert algorithm.step == 32
    assert consensus_distance(x) == pytest.approx(0, abs=1e-24)
    x, _ = minimize_quadratics(name, RING, 33)
    assert consensus_distance(x) > 1e-3
    x, _ = minimize_quadratics(name, RING, 33, inner_steps=11)
    assert consensus_distance(x) == pytest.approx(0, abs=1e-24)


@pytest.mark.parametrize(("steps", "lr", "beta"), [(32, 0.7, 0.9), (5, 0.5, 0.2)])
def test_diloco_outer_step_matches_closed_form(steps: int, lr: float, beta: float) -> None:
    options = {"inner_steps": steps, "outer_lr": lr, "outer_momentum": beta}
    x, _ = minimize_quadratics(
        "diloco", RING, steps, **({} if steps == 32 else options)
    )  # those are the defaults
    change = -OPTIMUM * (1 - 0.9**steps)  # the pseudo-gradient of the mean replica
    assert float(x[0]) == pytest.approx(-lr * (change + beta * change))


@pytest.mark.parametrize("name", list(ALGORITHMS))
def test_algorithm_state_dict_resumes_exactly(name: str) -> None:
    def steps(x: torch.Tensor, algorithm: Algorithm, count: int) -> None:
        target = torch.arange(8, dtype=torch.float64).unsqueeze(1)
        for _ in range(count):
            algorithm.before_forward()
            g = x - target
            algorithm.transform_gradient(g)
            algorithm.before_step()
            x.sub_(g, alpha=0.1)
            finish_step(algorithm, 0.1)

    def fresh() -> tuple[torch.Tensor, Algorithm]:
        x = torch.zeros(8, 1, dtype=torch.float64)
        mixing = ALGORITHMS[name].prepare_mixing(RING)
        return x, make_algorithm(name, x, SimulatedMixer(lambda step: mixing), codec="quantize")

    uninterrupted, algorithm = fresh()
    steps(uninterrupted, algorithm, 40)
    first, algorithm = fresh()
    steps(first, algorithm, 23)
    state, step = {k: v.clone() for k, v in algorithm.state_dict().items()}, algorithm.step
    second, other = fresh()
    second.copy_(first)
    other.load_state_dict(state, step)
    steps(second, other, 17)
    assert torch.equal(uninterrupted, second)
