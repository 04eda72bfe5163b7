"""Hand-computed metrics and intervals. See `test_aggregates_published.py` for published values."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.errors import UserError
from mlscale.core.statistics import bootstrap as stats
from mlscale.rl.atari.metrics import aggregates

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

# Two games by hand: random 0 and 10, human 10 and 20, record 100 and 30.
RANDOM = {"pong": 0.0, "boxing": 10.0}
HUMAN = {"pong": 10.0, "boxing": 20.0}
RECORD = {"pong": 100.0, "boxing": 30.0}


def score_toy_agent(
    scores: Mapping[str, list[float]], clip: aggregates.SaberClipMode = "upper"
) -> aggregates.AgentMetrics:
    return aggregates.score_agent(scores, random=RANDOM, human=HUMAN, record=RECORD, clip=clip)


def test_score_agent_matches_hand_computed_metrics() -> None:
    result = score_toy_agent({"pong": [20.0, 30.0], "boxing": [0.0, 4.0]}, clip="both")
    pong, boxing = result.games
    assert pong == aggregates.GameMetrics(
        "pong", 2, 25.0, 2.5, 1.0, 0.25, 0.25, record_broken=False
    )
    assert boxing == aggregates.GameMetrics(
        "boxing", 2, 2.0, -0.8, 0.0, -0.4, 0.0, record_broken=False
    )
    # Runs: HNS 2, 3, -1, -0.6 and HWRNS 0.2, 0.3, -0.5, -0.3.
    expected = {
        "hns_mean": 0.85,
        "hns_median": 0.85,
        "hns_iqm": (2 - 0.6) / 2,
        "hns_gap": 1 - (1 + 1 - 1 - 0.6) / 4,
        "chns_mean": 0.5,
        "chns_median": 0.5,
        "chns_iqm": 0.5,
        "chns_gap": 0.5,
        "hwrns_mean": -0.075,
        "hwrns_median": -0.075,
        "hwrns_iqm": -0.05,
        "hwrns_gap": 1.075,
        "saber_mean": 0.125,
        "saber_median": 0.125,
        "saber_iqm": 0.1,
        "saber_gap": 0.875,
        "hwrns_clipped_mean": -0.075,
        "records_broken": 0.0,
    }
    assert {name: a.value for name, a in result.aggregates.items()} == pytest.approx(expected)


def test_score_agent_averages_runs_before_clipping() -> None:
    # HWRNS 0 and 4: their mean of 2 is at SABER's cap, while the capped runs would average 1.
    result = score_toy_agent({"pong": [0.0, 400.0]})
    assert result.aggregates["saber_mean"].value == 2
    assert result.aggregates["saber_iqm"].value == 1
    assert result.aggregates["hwrns_clipped_mean"].value == 1
    assert result.aggregates["hwrns_gap"].value == 0.5


@pytest.mark.parametrize(
    ("score", "clip", "expected"),
    [(-0.5, "upper", -0.5), (-0.5, "both", 0.0), (1.5, "both", 1.5), (2.5, "upper", 2.0)],
)
def test_saber_score_clips_according_to_mode(
    score: float, clip: aggregates.SaberClipMode, expected: float
) -> None:
    assert aggregates.compute_saber_score(np.array([score]), clip)[0] == expected


@pytest.mark.parametrize(
    ("score", "counted", "strict"),
    [(9.5, False, False), (9.6, True, False), (9.7, True, True)],
)
def test_find_broken_records_applies_tie_rule(score: float, counted: bool, strict: bool) -> None:
    args = (np.array([score]), np.array([-10.0]), np.array([9.6]))
    assert aggregates.find_broken_records(*args, "count")[0] == counted
    assert aggregates.find_broken_records(*args, "strict")[0] == strict


@pytest.mark.parametrize(("score", "broken"), [(29.0, True), (30.0, True), (31.0, False)])
def test_find_broken_records_handles_record_below_random_score(score: float, broken: bool) -> None:
    assert (
        aggregates.find_broken_records(np.array([score]), np.array([90.0]), np.array([30.0]))
        == broken
    )


def test_score_agent_treats_rounding_error_as_record_tie() -> None:
    # The three runs add up to 0.30000000000000004.
    args = ({"pong": [0.1, 0.1, 0.1]},)
    references = {"random": {"pong": 0.0}, "human": {}, "record": {"pong": 0.1}}
    counted = aggregates.score_agent(*args, **references)
    strict = aggregates.score_agent(*args, **references, ties="strict")
    assert counted.aggregates["records_broken"].value == 1
    assert strict.aggregates["records_broken"].value == 0
    assert strict.games[0].record_broken is False


def test_find_broken_records_detects_small_lead_over_largest_record() -> None:
    record = 89_218_328.0  # Video Pinball
    args = (np.array([record + 1 / 100]), np.array([0.0]), np.array([record]))
    assert aggregates.find_broken_records(*args, "strict")[0]


def test_learning_efficiency_is_a_ratio_per_frame() -> None:
    assert aggregates.compute_learning_efficiency(96.0, 200_000_000) == pytest.approx(4.8e-7)
    with pytest.raises(UserError, match="training frames must be positive, got 0"):
        aggregates.compute_learning_efficiency(1.0, 0)


def test_frames_to_game_days_uses_60_fps() -> None:
    assert aggregates.frames_to_game_days(108_000) == pytest.approx(0.5 / 24)  # 30 minutes
    assert aggregates.frames_to_game_days(200e6) == pytest.approx(38.58, abs=0.005)


def test_score_agent_intervals_match_bootstrap_of_normalized_scores() -> None:
    pong, boxing = [20.0, 30.0, 80.0, 10.0], [0.0, 4.0, 25.0]
    result = score_toy_agent({"pong": pong, "boxing": boxing})
    hwrns = [np.array(pong) / 100, (np.array(boxing) - 10) / 20]

    def iqm_and_mean(x_BN: NDArray[np.float64]) -> NDArray[np.float64]:
        mean_B = (x_BN[:, :4].mean(axis=-1) + x_BN[:, 4:].mean(axis=-1)) / 2
        return np.stack([stats.iqm_rows(x_BN), mean_B], axis=-1)

    intervals = stats.stratified_bootstrap(hwrns, iqm_and_mean)
    assert intervals is not None
    assert result.num_resamples == stats.NUM_RESAMPLES
    assert result.aggregates["hwrns_iqm"].ci95 == pytest.approx(intervals.at(0))
    assert result.aggregates["hwrns_mean"].ci95 == pytest.approx(intervals.at(1))


def test_score_agent_keeps_intervals_within_the_range_of_each_aggregate() -> None:
    result = score_toy_agent({"pong": [1.0, 2.0, 190.0]}, clip="both").aggregates
    assert result["hwrns_mean"].ci95 == pytest.approx((-2.06, 3.35), abs=0.1)
    assert result["saber_mean"].ci95 == (0, 2)
    assert result["chns_iqm"].ci95 == result["saber_gap"].ci95 == (0, 1)


def test_records_broken_interval_counts_certain_and_possible_records() -> None:
    scores = {"pong": [90.0, 95.0, 99.0], "boxing": [40.0, 41.0, 42.0]}
    assert score_toy_agent(scores).aggregates["records_broken"] == aggregates.AggregateScore(
        1, (1, 2)
    )


def test_score_agent_omits_intervals_if_scored_game_has_two_runs() -> None:
    three, two = [1.0, 2.0, 3.0], [1.0, 2.0]
    assert score_toy_agent({"pong": three, "boxing": two}).aggregates["hns_mean"].ci95 is None
    assert score_toy_agent({"pong": three, "boxing": three}).aggregates["hns_mean"].ci95 is not None
    # A game without reference scores does not affect the intervals.
    assert score_toy_agent({"pong": three, "other": two}).aggregates["hns_mean"].ci95 is not None


def test_score_agent_excludes_games_without_reference_scores() -> None:
    result = aggregates.score_agent(
        {"pong": [50.0], "boxing": [15.0], "skiing": [1.0]},
        random=RANDOM,
        human={"pong": math.nan, "boxing": 20.0},
        record={"pong": 100.0, "skiing": 5.0},
    )
    assert result.hns_games == ("boxing",)
    assert result.record_games == ("pong",)
    assert not {"pong", "skiing"} & set(result.hns_games)
    assert result.without_record == ("boxing", "skiing")
    assert result.aggregates["hns_mean"].value == 0.5
    assert result.aggregates["hwrns_iqm"].value == 0.5


def test_score_agent_omits_aggregates_without_eligible_games() -> None:
    result = aggregates.score_agent({"pong": [5.0]}, random=RANDOM, human=HUMAN, record={})
    assert set(result.aggregates) == {
        f"{family}_{kind}"
        for family in ("hns", "chns")
        for kind in ("mean", "median", "iqm", "gap")
    }


@pytest.mark.parametrize(
    ("scores", "record", "message"),
    [
        ({"pong": []}, RECORD, "pong: expected a list of one or more finite scores"),
        ({"pong": [1.0, math.nan]}, RECORD, "pong: expected a list of one or more finite scores"),
        ({"pong": [1.0]}, {"pong": 0.0}, "pong: the world record equals the random score"),
    ],
)
def test_score_agent_rejects_invalid_scores_and_references(
    scores: dict[str, list[float]], record: dict[str, float], message: str
) -> None:
    with pytest.raises(UserError, match=message):
        aggregates.score_agent(scores, random=RANDOM, human=HUMAN, record=record)


points = st.floats(-1e6, 1e6, allow_subnormal=False)


@given(points, points, points, st.floats(0.5, 100), points)
def test_normalize_scores_is_invariant_to_affine_rescaling(
    score: float, low: float, high: float, scale: float, shift: float
) -> None:
    triple = np.array([score, low, high])
    if abs(high - low) > 1:
        plain = aggregates.normalize_scores(*triple[:, None])
        moved = aggregates.normalize_scores(*(scale * triple + shift)[:, None])
        np.testing.assert_allclose(moved, plain, rtol=1e-6, atol=1e-6)


@given(st.floats(-5, 5), st.floats(0, 5), st.sampled_from(["upper", "both"]))
def test_saber_score_is_monotonic_and_capped(
    score: float, by: float, clip: aggregates.SaberClipMode
) -> None:
    worse, better = aggregates.compute_saber_score(np.array([score, score + by]), clip)
    assert worse <= better <= 2


def test_score_agent_keeps_hwrns_intervals_when_game_without_record_has_one_run() -> None:
    runs = {"pong": [20.0, 30.0, 40.0], "surround": [1.0]}
    human = {**HUMAN, "surround": 6.5}
    random = {**RANDOM, "surround": -10.0}
    result = aggregates.score_agent(runs, random=random, human=human, record=RECORD)
    assert result.aggregates["hns_mean"].ci95 is None  # Surround has one run, and counts here
    low, high = result.aggregates["hwrns_mean"].ci95 or (math.nan, math.nan)
    assert (low, high) == pytest.approx((0.3 - 0.2484, 0.3 + 0.2484), abs=0.01)
    pong, surround = result.games
    assert pong.score_ci95 is not None
    assert pong.hwrns_ci95 == tuple(end / 100 for end in pong.score_ci95)
    assert pong.hns_ci95 == tuple(end / 10 for end in pong.score_ci95)
    assert surround.score_ci95 is None
