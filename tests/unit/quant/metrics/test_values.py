"""Tests for SQNR, crest factor, kurtosis, spectral norm and outlier detection."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.quant.metrics.outputs import SqnrAccumulator, power_ratio_db, sqnr_db
from mlscale.quant.metrics.spectral import spectral_norm
from mlscale.quant.metrics.values import (
    OutlierFeatureCounter,
    RoundTripError,
    crest_factor_per_token,
    find_massive_activations,
    gain_std,
    kurtosis_per_token,
    make_deviation_outlier_rule,
    make_magnitude_outlier_rule,
    predict_int8_activation_sqnr,
    std_per_token,
)
from mlscale.quant.schemes.quantizers import fake_quantize_rows


def seeded_randn(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


class TestSqnr:
    def test_sqnr_matches_known_value(self) -> None:
        y, y_hat = torch.tensor([3.0, 4.0]), torch.tensor([3.0, 4.5])
        assert sqnr_db(y, y_hat) == pytest.approx(20)  # 25 / 0.25

    def test_sqnr_accumulates_over_calls(self) -> None:
        y, y_hat = seeded_randn(50, 6), seeded_randn(50, 6) + 0.01 * seeded_randn(50, 6, seed=1)
        sqnr = SqnrAccumulator()
        for part in (slice(0, 10), slice(10, 11), slice(11, 50)):
            sqnr.add(y[part], y_hat[part])
        assert sqnr.db == pytest.approx(sqnr_db(y, y_hat))
        assert sqnr.db == pytest.approx(40, abs=2)

    @given(st.integers(0, 1000), st.floats(-3, 3))
    @settings(max_examples=30, deadline=None)
    def test_sqnr_is_scale_invariant(self, seed: int, power: float) -> None:
        y, factor = seeded_randn(8, 5, seed=seed), 10**power
        y_hat = y + 0.1 * seeded_randn(8, 5, seed=seed + 1)
        assert sqnr_db(factor * y, factor * y_hat) == pytest.approx(sqnr_db(y, y_hat), abs=1e-3)

    def test_sqnr_handles_zero_error_zero_signal_and_nan(self) -> None:
        assert sqnr_db(torch.ones(2), torch.ones(2)) == math.inf
        assert sqnr_db(torch.zeros(2), torch.zeros(2)) == math.inf
        assert sqnr_db(torch.zeros(2), torch.ones(2)) == -math.inf
        assert math.isnan(sqnr_db(torch.ones(2), torch.tensor([1.0, math.nan])))
        assert math.isnan(sqnr_db(torch.ones(2), torch.tensor([1.0, math.inf])))
        assert math.isnan(power_ratio_db(math.inf, 1.0))

    def test_sqnr_is_accurate_for_large_tensors(self) -> None:
        y = torch.full((2000, 2000), 0.1)
        assert sqnr_db(y, 1.001 * y) == pytest.approx(60, abs=0.01)


class TestCrest:
    def test_crest_factor_matches_known_values(self) -> None:
        x_TI = torch.tensor([[3.0, 4.0, 0.0, 0.0], [1.0, -1.0, 1.0, 1.0], [0.0, 0.0, 0.0, -8.0]])
        assert crest_factor_per_token(x_TI).tolist() == pytest.approx([1.6, 1, 2])

    def test_crest_factor_is_one_for_zeros_and_propagates_nan(self) -> None:
        assert crest_factor_per_token(torch.zeros(2, 3)).tolist() == [1, 1]
        assert crest_factor_per_token(
            torch.tensor([[1.0, math.nan], [1.0, 1.0]])
        ).isnan().tolist() == [
            True,
            False,
        ]

    @pytest.mark.parametrize(("value", "db"), [(3.5, 42), (12, 31), (100, 13)])
    def test_predicted_a8_sqnr_matches_known_values(self, value: float, db: float) -> None:
        assert predict_int8_activation_sqnr(value) == pytest.approx(db, abs=0.5)

    def test_predicted_a8_sqnr_matches_measurement_for_constant_crest(self) -> None:
        x_TI = seeded_randn(400, 1000)
        x_TI[:, 0] = 12 * x_TI.square().mean(dim=1).sqrt()
        measured = sqnr_db(x_TI, fake_quantize_rows(x_TI))
        assert measured == pytest.approx(
            predict_int8_activation_sqnr(float(crest_factor_per_token(x_TI).mean())), abs=0.3
        )


class TestKurtosis:
    """For [1, 1, 1, 5], the mean is 2, the variance 3 and the fourth moment 84 / 4 = 21."""

    X_TI = torch.tensor([[1.0, 1.0, 1.0, 5.0]])

    def test_kurtosis_matches_known_values(self) -> None:
        two = torch.cat((self.X_TI, torch.tensor([[1.0, -1.0, 1.0, -1.0]])))
        assert kurtosis_per_token(two).tolist() == pytest.approx([21 / 9, 1])

    def test_kurtosis_is_three_for_gaussian_values(self) -> None:
        x_TI = 7 + 5 * seeded_randn(500, 2000)
        assert float(kurtosis_per_token(x_TI).mean()) == pytest.approx(3, abs=0.02)

    def test_mean_kurtosis_is_not_dominated_by_one_massive_token(self) -> None:
        x_TI = seeded_randn(100, 50)
        x_TI[0] *= 1000
        assert float(kurtosis_per_token(x_TI).mean()) == pytest.approx(3, abs=0.3)

    def test_kurtosis_is_nan_for_constant_tokens(self) -> None:
        with_constant = torch.cat((self.X_TI, torch.full((1, 4), 0.1), torch.zeros(1, 4)))
        assert kurtosis_per_token(with_constant).isnan().tolist() == [False, True, True]

    @pytest.mark.parametrize("broken", [math.nan, math.inf])
    def test_kurtosis_is_nan_for_non_finite_tokens(self, broken: float) -> None:
        x_TI = torch.cat((self.X_TI, torch.tensor([[1.0, 2.0, broken, 0.0]])))
        assert kurtosis_per_token(x_TI).isnan().tolist() == [False, True]

    @given(st.integers(0, 1000), st.floats(0.1, 10))
    @settings(max_examples=30, deadline=None)
    def test_kurtosis_is_shift_and_scale_invariant(self, seed: int, size: float) -> None:
        x_TI = seeded_randn(3, 40, seed=seed)
        expected = kurtosis_per_token(x_TI).tolist()
        assert kurtosis_per_token(size * x_TI + 2).tolist() == pytest.approx(expected, rel=1e-3)


class TestSpread:
    def test_round_trip_error_matches_known_value(self) -> None:
        error = RoundTripError()
        error.add(torch.tensor([[127.0, 0.4]]))
        error.add(torch.tensor([[1.27, 0.003]]))
        assert error.rmse == pytest.approx(((0.16 + 9e-6) / 4) ** 0.5)
        squares = 127**2 + 0.16 + 1.27**2 + 9e-6
        assert error.relative == pytest.approx(((0.16 + 9e-6) / squares) ** 0.5)

    def test_round_trip_error_handles_empty_zero_and_nan_input(self) -> None:
        error = RoundTripError()
        assert (error.rmse, error.relative) == (0, 0)
        error.add(torch.zeros(2, 2))
        assert (error.rmse, error.relative) == (0, 0)
        error.add(torch.tensor([[math.nan, 1.0]]))
        assert math.isnan(error.rmse)
        assert math.isnan(error.relative)

    def test_std_per_token_is_population_std(self) -> None:
        x_TI = torch.tensor([[1.0, 3.0], [5.0, 5.0], [0.0, 8.0]])
        assert std_per_token(x_TI).tolist() == pytest.approx([1, 0, 4])

    def test_gain_std_is_population_std(self) -> None:
        assert gain_std(torch.tensor([1.0, 3.0])) == 1
        assert gain_std(torch.ones(8)) == 0
        assert gain_std(torch.tensor([2.0, 4.0], dtype=torch.bfloat16)) == 1


class TestSpectralNorm:
    @pytest.mark.parametrize("shape", [(50, 80), (80, 50), (1, 9), (9, 1), (5, 5)])
    def test_spectral_norm_matches_largest_singular_value(self, shape: tuple[int, int]) -> None:
        w_OI = seeded_randn(*shape)
        reference = float(torch.linalg.svdvals(w_OI)[0])
        assert spectral_norm(w_OI) == pytest.approx(reference, rel=2e-4)
        assert spectral_norm(w_OI) <= reference * (1 + 1e-5)

    def test_spectral_norm_is_precise_for_dominant_singular_value(self) -> None:
        u, v = seeded_randn(30), seeded_randn(40, seed=1)
        w_OI = torch.outer(u / u.norm(), 100 * v / v.norm()) + 0.1 * seeded_randn(30, 40)
        reference = float(torch.linalg.svdvals(w_OI)[0])
        assert spectral_norm(w_OI) == pytest.approx(reference, rel=1e-5)

    def test_spectral_norm_handles_zero_empty_and_nan_input(self) -> None:
        assert spectral_norm(torch.zeros(4, 6)) == 0
        assert spectral_norm(torch.zeros(0, 6)) == 0
        assert math.isnan(spectral_norm(torch.tensor([[1.0, math.nan]])))

    def test_spectral_norm_is_deterministic_for_a_seed(self) -> None:
        w_OI = seeded_randn(40, 60)
        rough = [spectral_norm(w_OI, max_iterations=1, seed=seed) for seed in (1, 1, 2)]
        assert rough[0] == rough[1]
        assert rough[0] != rough[2]


def make_site(large: dict[int, int], *, tokens: int = 100, value: float = 6.0) -> torch.Tensor:
    """Return activations (T, 5) where `large` maps a feature to its number of outliers."""
    x_TI = torch.zeros(tokens, 5)
    for feature, positions in large.items():
        x_TI[:positions, feature] = value
    return x_TI


def count_outliers(*sites: torch.Tensor, threshold: float = 6.0) -> OutlierFeatureCounter:
    features = OutlierFeatureCounter(make_magnitude_outlier_rule(threshold))
    for index, x_TI in enumerate(sites):
        features.add(f"site {index}", x_TI)
    return features


def list_features(features: OutlierFeatureCounter, *, any_site: bool = False) -> list[int]:
    return [entry.feature for entry in (features.any_site() if any_site else features.pooled())]


def test_outlier_feature_needs_both_site_and_position_fractions() -> None:
    enough = make_site({0: 24, 1: 23, 2: 100})
    rest = [make_site({2: 100}), make_site({}), make_site({})]
    # 0: a quarter of four sites, 24% / 4 = 6%; 1: 5.75%; 2: half of the sites, half of all.
    features = count_outliers(enough, *rest)
    assert list_features(features) == [2, 0]
    (_, least) = features.pooled()
    assert (least.fraction_of_sites, least.fraction_of_positions) == pytest.approx((0.25, 0.06))
    assert least.max_fraction == pytest.approx(0.24)


def test_outlier_at_one_of_five_sites_does_not_qualify() -> None:
    assert list_features(count_outliers(make_site({0: 100}), *[make_site({})] * 3)) == [0]
    assert list_features(count_outliers(make_site({0: 100}), *[make_site({})] * 4)) == []


def test_outlier_features_differ_between_pooled_and_any_site() -> None:
    features = count_outliers(
        make_site({0: 6, 1: 5}), make_site({0: 6}), make_site({3: 7}), make_site({3: 4})
    )
    assert list_features(features) == []  # 0 has 3%, 3 has 2.75%
    assert list_features(features, any_site=True) == [3, 0]


def test_outlier_pooling_weights_sites_equally() -> None:
    features = count_outliers(make_site({0: 12}, tokens=100), make_site({}, tokens=10_000))
    assert list_features(features) == [0]


def test_outlier_counter_accumulates_over_batches() -> None:
    x_TI = make_site({0: 6, 1: 5})
    features = OutlierFeatureCounter()
    for part in (x_TI[:3], x_TI[3:]):
        features.add("one", part)
    assert features.outlier_fractions()[0].tolist() == pytest.approx([0.06, 0.05, 0, 0, 0])
    assert list_features(features) == [0]


def test_outlier_magnitude_rule_applies_to_both_signs() -> None:
    assert list_features(
        count_outliers(make_site({0: 50}, value=-6.0), make_site({1: 50}, value=5.99))
    ) == [0]
    assert list_features(count_outliers(make_site({0: 50}, value=-4.2), threshold=4.2)) == [0]


def test_outlier_deviation_rule_flags_only_values_above_token_mean() -> None:
    x_TI = torch.zeros(2, 40)
    x_TI[0, 3], x_TI[1, 5] = 1.0, -1.0  # each the only one of 40: 6.2 deviations from the mean
    marks_TI = make_deviation_outlier_rule(4.0)(x_TI)
    assert marks_TI.nonzero().tolist() == [[0, 3]]
    assert not make_deviation_outlier_rule(6.3)(x_TI).any()
    features = OutlierFeatureCounter(make_deviation_outlier_rule())
    features.add("one", 1000 * x_TI + 7)
    assert list_features(features) == [3]


def test_outlier_counter_is_empty_without_input() -> None:
    assert OutlierFeatureCounter().pooled() == []


def test_outlier_counter_rejects_sites_of_different_widths() -> None:
    features = count_outliers(torch.zeros(2, 4), torch.zeros(2, 5))
    with pytest.raises(ValueError, match=r"widths \[4, 5\]"):
        features.pooled()


def test_massive_activations_exceed_both_thresholds() -> None:
    x_TI = torch.full((4, 6), 0.2)
    x_TI[1, 2], x_TI[3, 0], x_TI[2, 2] = -500.0, 250.0, 150.0  # 150 is only 750 times the median
    activations = find_massive_activations(x_TI)
    assert [(hit.token, hit.feature, hit.value) for hit in activations] == [
        (1, 2, -500),
        (3, 0, 250),
    ]
    assert activations[0].times_median == pytest.approx(2500)
    x_TI /= 4
    assert [hit.value for hit in find_massive_activations(x_TI)] == [
        -125.0
    ]  # the other is below 100


@pytest.mark.parametrize("shape", [(7, 9), (8, 6)])
@pytest.mark.parametrize("extra", [0.5, math.inf, math.nan])
def test_massive_activations_use_the_median_of_torch(shape, extra):
    x_TI = seeded_randn(*shape).T
    x_TI[1, 2], x_TI[0, 0] = 1e5, extra
    (hit,) = (hit for hit in find_massive_activations(x_TI) if hit.token == 1)
    expected = 1e5 / float(x_TI.abs().median())
    assert hit.times_median == pytest.approx(expected, nan_ok=True)


def test_massive_activations_handle_ordinary_empty_and_zero_median_input() -> None:
    assert find_massive_activations(torch.randn(5, 5)) == []
    assert find_massive_activations(torch.zeros(0, 5)) == []
    only = torch.zeros(2, 3)
    only[0, 0] = 200
    assert [hit.times_median for hit in find_massive_activations(only)] == [math.inf]
