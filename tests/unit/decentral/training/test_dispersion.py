"""Dispersion metrics: reference values, a naive implementation and invariances."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.decentral.training.dispersion import (
    DISPERSION_METRICS,
    coefficient_of_variation,
    gini_coefficient,
    index_of_dispersion,
    quartile_coefficient_of_dispersion,
)

REFERENCE_VALUES = [
    ([1, 1, 1, 1], (0, 0, 0, 0)),
    ([0, 0, 0, 1], (0.75, 1.7320508076, 0.75, 1)),
    ([1, 2, 3, 4], (0.25, 0.4472135955, 0.5, 0.3)),
    ([10, 10, 10, 11], (0.0182926829, 0.0422451416, 0.0182926829, 0.0123456790)),
    ([1, 2, 3, 4, 5, 6, 7, 8], (0.2916666667, 0.5091750772, 1.1666666667, 0.3888888889)),
    ([5, 6, 7, 8], (0.0961538462, 0.1720052290, 0.1923076923, 0.1153846154)),
]

NORM_LISTS = st.lists(st.floats(0, 1e6), min_size=1, max_size=12)


@pytest.mark.parametrize(("values", "expected"), REFERENCE_VALUES)
def test_dispersion_metrics_match_reference_values(
    values: list[int], expected: tuple[float, ...]
) -> None:
    actual = [
        gini_coefficient(values),
        coefficient_of_variation(values),
        index_of_dispersion(values),
        quartile_coefficient_of_dispersion(values),
    ]
    np.testing.assert_allclose(actual, expected, rtol=0, atol=5.1e-11)  # ten decimals
    assert [metric.shape for metric in actual] == [()] * 4
    np.testing.assert_allclose([metric(values) for metric in DISPERSION_METRICS.values()], actual)


@given(NORM_LISTS)
def test_gini_matches_pairwise_definition(values: list[float]) -> None:
    mean, pairs = sum(values) / len(values), [abs(x - y) for x in values for y in values]
    expected = sum(pairs) / (2 * len(values) ** 2 * mean) if mean else 0
    assert gini_coefficient(values) == pytest.approx(expected, rel=1e-9, abs=1e-12)
    assert -1e-12 <= gini_coefficient(values) <= 1 - 1 / len(values) + 1e-12


@pytest.mark.parametrize("name", DISPERSION_METRICS)
def test_dispersion_is_columnwise_and_permutation_invariant(name: str) -> None:
    metric = DISPERSION_METRICS[name]
    norms_NK = np.random.default_rng(0).uniform(1, 3, (8, 5))
    norms_NK[:, 2] = 0
    each = [metric(norms_NK[:, k]) for k in range(5)]
    np.testing.assert_allclose(metric(norms_NK), each)
    np.testing.assert_allclose(metric(norms_NK[::-1]), each)
    assert metric(norms_NK)[2] == 0


def test_metrics_except_index_of_dispersion_are_scale_invariant() -> None:
    values = np.array([5.0, 6, 7, 8])
    for name, metric in DISPERSION_METRICS.items():
        factor = 10 if name == "iod" else 1
        np.testing.assert_allclose(metric(10 * values), factor * metric(values))


@pytest.mark.parametrize("name", DISPERSION_METRICS)
def test_dispersion_is_zero_for_single_rank_or_zero_norms(name: str) -> None:
    assert DISPERSION_METRICS[name]([3.0]) == 0
    assert DISPERSION_METRICS[name]([0.0, 0.0, 0.0]) == 0


def test_quartile_dispersion_is_zero_when_both_quartiles_are_zero() -> None:
    assert quartile_coefficient_of_dispersion([0, 0, 0, 0, 0, 0, 0, 1]) == 0


def test_dispersion_metrics_propagate_nan() -> None:
    for metric in DISPERSION_METRICS.values():
        actual = metric([[1.0, 1.0], [np.nan, 3.0]])
        assert np.isnan(actual).tolist() == [True, False]


@pytest.mark.parametrize(("values", "text"), [([], "N >= 1"), (3.0, "N >= 1"), ([-1], "-1")])
def test_dispersion_metrics_reject_empty_scalar_and_negative_norms(
    values: object, text: str
) -> None:
    for metric in DISPERSION_METRICS.values():
        with pytest.raises(ValueError, match=text):
            metric(values)  # type: ignore[operator]
