"""Tests for KL divergence, top-1 agreement, perplexity change and confidence intervals."""

from __future__ import annotations

import math

import pytest
import torch
from scipy import stats

from mlscale.quant.metrics import outputs
from mlscale.quant.metrics.outputs import (
    kl_divergence_per_position,
    mean_confidence_interval,
    nll_per_position,
    perplexity_change,
    top1_agreement_per_position,
)


def seeded_randn(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def test_kl_divergence_matches_closed_form() -> None:
    p, q = torch.tensor([[0.5, 0.5]]), torch.tensor([[0.25, 0.75]])
    expected = 0.5 * math.log(2) + 0.5 * math.log(0.5 / 0.75)
    assert kl_divergence_per_position(p.log(), q.log()).item() == pytest.approx(expected, rel=1e-5)
    assert kl_divergence_per_position((4 * p).log(), (9 * q).log()).item() == pytest.approx(
        expected, rel=1e-5
    )


def test_kl_divergence_is_zero_for_equal_logits_and_positive_otherwise() -> None:
    logits_TV = 5 * seeded_randn(20, 30)
    assert torch.equal(kl_divergence_per_position(logits_TV, logits_TV), torch.zeros(20))
    assert (kl_divergence_per_position(logits_TV, seeded_randn(20, 30, seed=1)) > 0).all()


def test_kl_divergence_handles_zero_probability_tokens() -> None:
    logits_TV = torch.tensor([[0.0, -math.inf, 1.0]])
    assert kl_divergence_per_position(logits_TV, logits_TV + 0).item() == 0


def test_kl_divergence_is_independent_of_chunk_size(monkeypatch: pytest.MonkeyPatch) -> None:
    reference_TV, logits_TV = seeded_randn(11, 7), seeded_randn(11, 7, seed=1)
    whole_T = kl_divergence_per_position(reference_TV, logits_TV)
    monkeypatch.setattr(outputs, "MAX_LOGITS_PER_CHUNK", 20)
    torch.testing.assert_close(kl_divergence_per_position(reference_TV, logits_TV), whole_T)


def test_top1_agreement_and_nll_match_known_values() -> None:
    reference_TV = torch.tensor([[1.0, 2.0], [3.0, 0.0]])
    assert top1_agreement_per_position(
        reference_TV, torch.tensor([[0.0, 9.0], [0.0, 1.0]])
    ).tolist() == [
        True,
        False,
    ]
    nll_T = nll_per_position(torch.tensor([[0.25, 0.75], [0.5, 0.5]]).log(), torch.tensor([0, 1]))
    assert nll_T.tolist() == pytest.approx([math.log(4), math.log(2)])


def test_perplexity_change_pools_all_positions() -> None:
    reference = [torch.tensor([1.0, 2.0]), torch.tensor([3.0])]
    quantized = [torch.tensor([1.1, 2.0]), torch.tensor([3.5])]
    change = perplexity_change(reference, quantized)
    assert change.value == pytest.approx(math.expm1(0.2))
    assert change.ci95 is None  # two sequences are too few


def test_perplexity_change_interval_is_paired() -> None:
    reference = [3 * seeded_randn(50, seed=seed) + 5 for seed in range(20)]
    quantized = [nll_N + 0.01 + 0.001 * seeded_randn(50, seed=99) for nll_N in reference]
    change = perplexity_change(reference, quantized)
    assert change.ci95 is not None
    low, high = change.ci95
    assert low <= change.value <= high
    assert high - low < 0.001  # unpaired, the spread of sequences would make it 0.3
    assert perplexity_change(reference, reference).ci95 == (0, 0)


def test_perplexity_change_interval_is_over_sequences() -> None:
    reference = [torch.zeros(10) for _ in range(4)]
    quantized = [torch.zeros(10) for _ in range(3)] + [torch.full((10,), 0.4)]
    change = perplexity_change(reference, quantized)
    assert change.value == pytest.approx(math.expm1(0.1))
    low, high = stats.ttest_1samp([0, 0, 0, 0.4], 0).confidence_interval()
    assert change.ci95 == pytest.approx((math.expm1(low), math.expm1(high)), abs=1e-6)


def test_perplexity_change_interval_weights_sequences_by_length() -> None:
    reference = [torch.zeros(90), torch.zeros(5), torch.zeros(5)]
    quantized = [torch.full((90,), 0.1), torch.zeros(5), torch.zeros(5)]
    change = perplexity_change(reference, quantized)
    # The mean is 0.09, and the sequences' residual sums are 0.9, -0.45 and -0.45.
    low, high = stats.t.interval(0.95, 2, 0.09, stats.sem([0.9, -0.45, -0.45]) / (100 / 3))
    assert change.ci95 == pytest.approx((math.expm1(low), math.expm1(high)), abs=1e-6)


def test_mean_interval_covers_skewed_mean_on_log_scale() -> None:
    generator = torch.Generator().manual_seed(0)
    trials_TS1 = torch.empty(1000, 8, 1).log_normal_(-0.125, 0.5, generator=generator)  # mean 1
    intervals = [
        mean_confidence_interval(list(values_S1), log_scale=True) for values_S1 in trials_TS1
    ]
    assert all(low > 0 for low, _ in intervals)
    assert 920 < sum(low <= 1 <= high for low, high in intervals) < 970


def test_perplexity_change_rejects_unpaired_input_and_propagates_nan() -> None:
    with pytest.raises(ValueError, match="the same positions"):
        perplexity_change([torch.zeros(2)], [torch.zeros(3)])
    with pytest.raises(ValueError, match="at least one position"):
        perplexity_change([], [])
    broken = perplexity_change([torch.zeros(2)] * 3, [torch.tensor([0.0, math.nan])] * 3)
    assert math.isnan(broken.value)
    assert broken.ci95 is None
