"""The headline noise scale of `batch probe`, its trend and the forecast."""

import numpy as np
import pytest

from mlscale.batching.config import ProbeConfig
from mlscale.batching.probe.results import (
    build_probe_result,
    compute_median_noise_scale,
    describe_noise_trend,
    describe_probe_findings,
    estimate_noise_by_segment,
    forecast_batch_sizes,
    predict_step_ratio,
)
from mlscale.batching.training.metrics import TaskMetrics
from mlscale.core.runs.run import Run


def make_segments(*scales):
    return [
        {"noise_scale": scale, "low": scale and 0.9 * scale, "high": scale and 1.1 * scale}
        for scale in scales
    ]


def test_probe_result_leads_with_a_noise_scale_that_the_first_steps_do_not_dominate():
    config = ProbeConfig()
    run = Run("batch.probe", config)
    for step in range(1, 81):
        squared = 1e4 if step <= 2 else 1.0
        run.log({"step": 64 * step, "steps": step, "trace": 320.0, "squared_gradient": squared})
    result = build_probe_result(config, run, "data", TaskMetrics())
    assert next(iter(result.metrics)) == "median_noise_scale"
    assert result.metrics["median_noise_scale"].value == pytest.approx(320)
    assert "noise_scale" not in result.metrics
    assert "320 samples" in result.tables["findings"]["noise"]
    assert "from 0.16 in segment 1 to 320" in result.tables["findings"]["trend"]
    # At twice the batch size, ten steps stay ten, and 70 shrink by (1 + 2.5) / (1 + 5).
    step_ratio = result.tables["forecast"][1]["step_ratio"]
    assert step_ratio == pytest.approx((10 + 70 * 3.5 / 6) / 80, rel=1e-3)


@pytest.mark.parametrize(
    ("scales", "median"),
    [((4, 100, 300, 200), 150), ((4, 100, None), 100), ((4, 100, None, None), None), ((), None)],
)
def test_median_noise_scale_counts_unmeasurable_segments_as_infinite(scales, median):
    assert compute_median_noise_scale(make_segments(*scales))["noise_scale"] == median


@pytest.mark.parametrize("scales", [[100] * 8, [4, 30, 60, 90, 110, 200, 300, 400]])
def test_median_noise_scale_interval_covers_the_true_median(scales):
    rng = np.random.default_rng(0)
    num_covered = 0
    for _ in range(100):
        records = [
            {"step": 0, "trace": scale * rng.normal(1, 0.3), "squared_gradient": rng.normal(1, 0.5)}
            for scale in np.repeat(scales, 12)
        ]
        median = compute_median_noise_scale(estimate_noise_by_segment(records))
        num_covered += median["low"] <= 100 <= median["high"]
    assert num_covered >= 93


@pytest.mark.parametrize(
    ("scales", "expected"),
    [
        ((40, 100, 400), "grows from 40 in segment 1 to 400 in segment 3 of 3."),
        ((400, 100, 40), "falls from 400 in segment 1 to 40 in segment 3 of 3."),
        ((100, 105), "but their CIs overlap."),
        ((100, 900, 105), "It varies between 100 and 900."),
        ((40, 400, None), "to 400 in segment 2 of 3. It is too large to measure in 1 segment."),
        ((None, 40, None), "is 40 in segment 2 of 3. It is too large to measure in 2 segments."),
    ],
)
def test_describe_noise_trend_states_how_the_scale_changes(scales, expected):
    assert describe_noise_trend(make_segments(*scales)).endswith(expected)


def test_probe_findings_keep_the_branches_if_noise_dominates():
    findings = describe_probe_findings(
        make_segments(None), [{"batch_size": 128, "verdict": "no degradation"}]
    )
    assert list(findings) == ["noise", "branches"]
    assert forecast_batch_sizes(64, [None]) == []


def test_predict_step_ratio_saves_steps_only_in_noisy_segments():
    assert predict_step_ratio(64, 256, [0.0, None]) == (1 + 1 / 4) / 2
