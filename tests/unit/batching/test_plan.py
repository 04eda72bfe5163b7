"""Batches in the long run, where the noise of gradients is known; learning rates; bounds."""

import math

import numpy as np
import pytest

from mlscale.batching.controllers.base import Controller
from mlscale.batching.controllers.noise_scale import NoiseScale
from mlscale.batching.controllers.registry import make_controller
from mlscale.batching.controllers.schedules import Doubling, Fixed, Seesaw
from mlscale.batching.controllers.simigrad import SimiGrad
from mlscale.batching.noise import MicroBatchSums, NoiseEstimate, estimate_gradient_noise
from mlscale.batching.plan import BatchPlan
from mlscale.core.errors import UserError


def drawn(rng: np.random.Generator, noise_scale: float, size: int, parts: int, dimensions: int):
    """Return what a step measures whose gradient has length 1 and noise in so many directions."""
    gradient_D = np.zeros(dimensions)
    gradient_D[0] = 1
    deviation = math.sqrt(noise_scale / dimensions / size)
    parts_ND = (gradient_D + deviation * rng.standard_normal((parts, dimensions))) / parts
    norms = MicroBatchSums(
        squared=float((parts_ND**2).sum()),
        weights=1,
        squared_weights=1 / parts,
        per_sample=1 / (parts * size),
        samples=parts * size,
    )
    return estimate_gradient_noise(norms, float((parts_ND.sum(axis=0) ** 2).sum()))


def mean_batch(controller: Controller, noise_scale: float, dimensions: int, steps: int) -> float:
    """Return the mean batch after a while, each of two ranks having one micro-batch."""
    rng, batches = np.random.default_rng(0), []
    plan = BatchPlan(controller, first_batch=64, max_batch=100_000)
    for _ in range(steps):
        half = round(plan.batch) // 2
        plan.record_step(2 * half, drawn(rng, noise_scale, half, 2, dimensions), lr=0.1)
        batches.append(plan.batch)
    return float(np.mean(batches[steps // 3 :]))


@pytest.mark.parametrize("target", [0.2, 0.5])
def test_batches_settle_where_predicted(target: float) -> None:
    wanted = 2 * target / (1 - target) * 200
    found = mean_batch(NoiseScale.for_cosine(target), 200, 20_000, 400)
    assert found == pytest.approx(wanted, rel=0.05)
    found = mean_batch(SimiGrad(target), 200, 20_000, 400)
    assert found == pytest.approx(wanted, rel=0.10)


def test_noise_in_few_directions_moves_the_batch_little() -> None:
    found = mean_batch(NoiseScale.for_cosine(0.2), 200, 30, 20_000)
    assert found == pytest.approx(0.5 * 200, rel=0.15)


def test_simigrad_as_released() -> None:
    """68 updates from 128 to 78,000, as its rule gives by hand; a step down takes a tenth."""
    plan, measured = (
        BatchPlan(SimiGrad(0.8), first_batch=128, max_batch=10**6),
        NoiseEstimate(0.0, 1.0, 2),
    )
    updates = 0
    while plan.batch < 78_000:
        plan.record_step(2, measured, lr=1.0)
        updates += 1
    assert updates == 68
    plan.batch = 1005.0
    plan.record_step(2, NoiseEstimate(1.0, 0.0, 2), lr=1.0)
    assert plan.batch == 904


def test_norm_tests_and_cosines_are_multiples_of_the_noise_scale() -> None:
    assert NoiseScale.for_cosine(0.2).multiple == pytest.approx(0.5)
    assert NoiseScale.for_norm_test(0.5).multiple == pytest.approx(3)


def test_learning_rates_follow_the_batch() -> None:
    factors = {}
    for rule in ("none", "root", "linear", "adascale"):
        plan = BatchPlan(NoiseScale(), micro_batch=8, first_batch=16, lr_rule=rule)
        assert plan.lr_factor() == 1
        # noise 2 of a first batch, squared gradient 1: gain (2 + 1) / (2 / 4 + 1)
        plan.record_step(16, NoiseEstimate(1.0, 32.0, 16), lr=1.0)
        plan.batch = 64.0
        factors[rule] = plan.lr_factor()
    assert factors == pytest.approx({"none": 1, "root": 2, "linear": 4, "adascale": 2})


def test_schedules_double_and_seesaw() -> None:
    plan = BatchPlan(Doubling(100), micro_batch=10, first_batch=20)
    sizes = [plan.record_step(plan.parts * 10, None, lr=1.0)["batch"] for _ in range(9)]
    assert sizes == [20, 20, 20, 20, 20, 40, 40, 40, 80]
    plan = BatchPlan(Seesaw(), micro_batch=10, first_batch=20)
    for lr, batch, factor in ((0.5, 20, 1), (1.0, 20, 1), (0.5, 40, 2**0.5), (0.25, 80, 2)):
        plan.record_step(20, None, lr=lr)
        assert (plan.parts * 10, plan.lr_factor()) == pytest.approx((batch, factor))


def test_a_plan_goes_on_from_its_state() -> None:
    rng = np.random.default_rng(0)
    measured = [drawn(rng, 50, 8, 2, 30) for _ in range(40)]
    plan = BatchPlan(NoiseScale(), micro_batch=2, first_batch=8)
    other = BatchPlan(NoiseScale(), micro_batch=2, first_batch=8)
    records = [plan.record_step(8, one, lr=1.0) for one in measured]
    for one in measured[:20]:
        other.record_step(8, one, lr=1.0)
    resumed = BatchPlan(NoiseScale(), micro_batch=2, first_batch=8)
    assert resumed.load_state_dict(other.state_dict()) == 1
    assert [resumed.record_step(8, one, lr=1.0) for one in measured[20:]] == records[20:]


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"min_batch": 64, "max_batch": 32}, "between 64 and 32"),
        ({"min_batch": 8}, "less than two micro-batches of 8"),
        ({"first_batch": 16, "min_batch": 32}, "start at 16"),
    ],
)
def test_bounds_that_cross_are_refused(settings: dict[str, float], named: str) -> None:
    with pytest.raises(UserError, match=named):
        BatchPlan(NoiseScale(), micro_batch=8, **settings)
    assert BatchPlan(Fixed(), micro_batch=8, min_batch=8).parts == 1  # needs nothing to compare


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("simigrad:1.2", "between 0 and 1"),
        ("noise-scale:x", "'x' is no number"),
        ("noise-scale:-1", "must be positive"),
        ("simmigrad", "unknown controller"),
        ("doubling", "needs a number of samples"),
        ("fixed:3", "takes no number"),
    ],
)
def test_controllers_that_do_not_exist(text: str, named: str) -> None:
    with pytest.raises(UserError, match=named):
        make_controller(text)
