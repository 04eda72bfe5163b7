"""`BatchPlan` and the controllers: equilibrium batch sizes, learning rate scaling and bounds."""

import math

import numpy as np
import pytest

from mlscale.batching.controllers.base import Controller
from mlscale.batching.controllers.noise_scale import NoiseScale
from mlscale.batching.controllers.registry import make_controller
from mlscale.batching.controllers.schedules import (
    DoublingBatchSchedule,
    FixedBatchSize,
    SeesawBatchSchedule,
)
from mlscale.batching.controllers.simigrad import SimiGradController
from mlscale.batching.noise import MicroBatchGradientSums, NoiseEstimate, estimate_gradient_noise
from mlscale.batching.plan import BatchPlan
from mlscale.core.errors import UserError


def sample_noise_estimate(
    rng: np.random.Generator, noise_scale: float, size: int, parts: int, dimensions: int
):
    """Simulate one step's noise estimate for a unit gradient with isotropic noise."""
    gradient_D = np.zeros(dimensions)
    gradient_D[0] = 1
    deviation = math.sqrt(noise_scale / dimensions / size)
    parts_ND = (gradient_D + deviation * rng.standard_normal((parts, dimensions))) / parts
    norms = MicroBatchGradientSums(
        squared=float((parts_ND**2).sum()),
        weights=1,
        squared_weights=1 / parts,
        per_sample=1 / (parts * size),
        samples=parts * size,
    )
    return estimate_gradient_noise(norms, float((parts_ND.sum(axis=0) ** 2).sum()))


def simulate_mean_batch(
    controller: Controller, noise_scale: float, dimensions: int, steps: int
) -> float:
    """Return the mean batch size after burn-in, with two micro-batches per step."""
    rng, batches = np.random.default_rng(0), []
    plan = BatchPlan(controller, first_batch=64, max_batch_size=100_000)
    for _ in range(steps):
        half = round(plan.batch) // 2
        plan.record_step(
            2 * half, sample_noise_estimate(rng, noise_scale, half, 2, dimensions), lr=0.1
        )
        batches.append(plan.batch)
    return float(np.mean(batches[steps // 3 :]))


@pytest.mark.parametrize("target", [0.2, 0.5])
def test_controllers_converge_to_predicted_batch_size(target: float) -> None:
    expected = 2 * target / (1 - target) * 200
    actual = simulate_mean_batch(NoiseScale.for_cosine(target), 200, 20_000, 400)
    assert actual == pytest.approx(expected, rel=0.05)
    actual = simulate_mean_batch(SimiGradController(target), 200, 20_000, 400)
    assert actual == pytest.approx(expected, rel=0.10)


@pytest.mark.nightly
def test_noise_scale_controller_converges_with_low_dimensional_noise() -> None:
    actual = simulate_mean_batch(NoiseScale.for_cosine(0.2), 200, 30, 20_000)
    assert actual == pytest.approx(0.5 * 200, rel=0.15)


def test_simigrad_matches_reference_implementation_update_rule() -> None:
    """Growing from 128 to 78,000 takes 68 updates, and shrinking removes 10%."""
    plan, measured = (
        BatchPlan(SimiGradController(0.8), first_batch=128, max_batch_size=10**6),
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


def test_noise_scale_converts_cosine_and_norm_test_targets_to_multiples() -> None:
    assert NoiseScale.for_cosine(0.2).multiple == pytest.approx(0.5)
    assert NoiseScale.for_norm_test(0.5).multiple == pytest.approx(3)


def test_lr_factor_follows_each_scaling_rule() -> None:
    factors = {}
    for rule in ("none", "root", "linear", "adascale"):
        plan = BatchPlan(NoiseScale(), micro_batch_size=8, first_batch=16, lr_rule=rule)
        assert plan.lr_factor() == 1
        # Noise 2 at the initial batch size and squared gradient 1: gain (2 + 1) / (2 / 4 + 1)
        plan.record_step(16, NoiseEstimate(1.0, 32.0, 16), lr=1.0)
        plan.batch = 64.0
        factors[rule] = plan.lr_factor()
    assert factors == pytest.approx({"none": 1, "root": 2, "linear": 4, "adascale": 2})


def test_doubling_and_seesaw_follow_their_schedules() -> None:
    plan = BatchPlan(DoublingBatchSchedule(100), micro_batch_size=10, first_batch=20)
    sizes = [plan.record_step(plan.parts * 10, None, lr=1.0)["batch"] for _ in range(9)]
    assert sizes == [20, 20, 20, 20, 20, 40, 40, 40, 80]
    plan = BatchPlan(SeesawBatchSchedule(), micro_batch_size=10, first_batch=20)
    for lr, batch, factor in ((0.5, 20, 1), (1.0, 20, 1), (0.5, 40, 2**0.5), (0.25, 80, 2)):
        plan.record_step(20, None, lr=lr)
        assert (plan.parts * 10, plan.lr_factor()) == pytest.approx((batch, factor))


def test_batch_plan_resumes_exactly_from_state_dict() -> None:
    rng = np.random.default_rng(0)
    measured = [sample_noise_estimate(rng, 50, 8, 2, 30) for _ in range(40)]
    plan = BatchPlan(NoiseScale(), micro_batch_size=2, first_batch=8)
    other = BatchPlan(NoiseScale(), micro_batch_size=2, first_batch=8)
    records = [plan.record_step(8, estimate, lr=1.0) for estimate in measured]
    for estimate in measured[:20]:
        other.record_step(8, estimate, lr=1.0)
    resumed = BatchPlan(NoiseScale(), micro_batch_size=2, first_batch=8)
    assert resumed.load_state_dict(other.state_dict()) == 1
    assert [resumed.record_step(8, estimate, lr=1.0) for estimate in measured[20:]] == records[20:]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"min_batch_size": 64, "max_batch_size": 32}, "minimum 64 and the maximum 32"),
        ({"min_batch_size": 8}, "less than two micro-batches of 8"),
        ({"first_batch": 16, "min_batch_size": 32}, "initial batch size 16"),
    ],
)
def test_batch_plan_rejects_inconsistent_bounds(settings: dict[str, float], message: str) -> None:
    with pytest.raises(UserError, match=message):
        BatchPlan(NoiseScale(), micro_batch_size=8, **settings)
    assert (
        BatchPlan(FixedBatchSize(), micro_batch_size=8, min_batch_size=8).parts == 1
    )  # Fixed measures no noise


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("simigrad:1.2", "between 0 and 1"),
        ("noise-scale:x", "'x' is not a number"),
        ("noise-scale:-1", "must be positive"),
        ("simmigrad", "unknown controller"),
        ("doubling", "requires an interval"),
        ("fixed:3", "takes no parameter"),
    ],
)
def test_make_controller_rejects_invalid_spec(text: str, named: str) -> None:
    with pytest.raises(UserError, match=named):
        make_controller(text)
