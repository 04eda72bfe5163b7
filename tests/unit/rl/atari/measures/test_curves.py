"""Learning curves made by hand."""

import numpy as np
import pytest

from mlscale.core import stats
from mlscale.rl.atari.measures import curves
from mlscale.rl.atari.measures.curves import (
    Curve,
    compute_game_band,
    compute_iqm_band,
    compute_learning_curves,
    get_final_scores,
)
from mlscale.rl.atari.measures.scales import HNS_SCALE, HWRNS_SCALE, SABER_SCALE
from mlscale.rl.atari.records import ReferenceScores

NAN = float("nan")
REFERENCE = ReferenceScores(
    name="mine",
    random={"alien": 0.0, "pong": 0.0},
    human={"alien": 10.0, "pong": 10.0},
    record={"alien": 100.0},
    source="made up",
)
DRAWN = {"num_resamples": 200, "seed": 0}


def curve(game: str, frames: list[int], *rows: list[float], agent: str = "a") -> Curve:
    return Curve(agent, game, np.array(frames), np.array(rows, float))


def test_a_games_curve_reaches_as_far_as_all_its_seeds() -> None:
    # The second seed begins at 2 and has no point at 3, where it is half way from 4 to 8.
    band = compute_game_band(
        curve("pong", [1, 2, 3, 4, 5], [0, 2, 4, 6, 9], [NAN, 4, NAN, 8, NAN]), **DRAWN
    )
    assert band is not None
    assert band.frames.tolist() == [2, 3, 4]
    assert band.value.tolist() == [3, 5, 7]
    assert band.low is band.high is None  # two seeds


def test_the_aggregate_is_the_iqm_of_all_runs_with_its_bootstrap_interval() -> None:
    alien = curve("alien", [10, 20], [1, 10], [2, 30], [3, 50])
    pong = curve("pong", [10, 15, 20], [0, 0, 10], [1, 0, 20], [2, 0, 60])
    band = compute_iqm_band([alien, pong], HNS_SCALE, REFERENCE, "upper", **DRAWN)
    assert band is not None
    assert band.frames.tolist() == [10, 15, 20]
    ends = [np.array([alien.scores[:, p], pong.scores[:, p]]) / 10 for p in (0, -1)]
    assert band.value[[0, 2]] == pytest.approx([stats.iqm(list(end)) for end in ends])
    expected = stats.bootstrap(list(ends[1]), lambda x_BN: stats.iqm_rows(x_BN)[:, None], **DRAWN)
    assert expected is not None
    assert band.low is not None
    assert band.high is not None
    assert (band.low[2], band.high[2]) == pytest.approx(expected.at(0))
    # Pong has no record here: the record's scales are those of Alien alone.
    alone = compute_iqm_band([alien, pong], HWRNS_SCALE, REFERENCE, "upper", **DRAWN)
    assert alone is not None
    assert alone.frames.tolist() == [10, 20]
    assert alone.value == pytest.approx([0.02, 0.3])


def test_runs_that_share_no_time_have_no_curve() -> None:
    early, late = curve("pong", [1, 2], [1, 1]), curve("alien", [3, 4], [1, 1])
    assert compute_iqm_band([early, late], HNS_SCALE, REFERENCE, "upper", **DRAWN) is None
    assert compute_iqm_band([early], HWRNS_SCALE, REFERENCE, "upper", **DRAWN) is None  # no record
    found = compute_learning_curves(
        [early, late], [HNS_SCALE, SABER_SCALE], REFERENCE, "upper", **DRAWN
    )
    assert [(row["metric"], row["agent"]) for row in found["aggregates"]] == [("saber", "a")]
    assert [row["game"] for row in found["games"]] == ["pong", "alien"]


def test_long_curves_are_thinned_and_keep_their_ends() -> None:
    frames = curves.shared_frames([curve("pong", list(range(1000)), list(range(1000)))])
    assert (frames.size, frames[0], frames[-1]) == (curves.MAX_CURVE_POINTS, 0, 999)
    assert np.ptp(np.diff(frames)) <= 1


def test_tables_take_the_last_point_or_that_of_a_given_time() -> None:
    known = curve("pong", [1, 2, 3], [5, 6, 7], [NAN, 8, NAN])
    assert get_final_scores(known).tolist() == [7, 8]
    assert get_final_scores(known, 2).tolist() == [6, 8]
    assert get_final_scores(known, 1).tolist() == [5]


@pytest.mark.parametrize(
    ("frames", "rows", "message"),
    [
        ([1, 2], [[1.0]], "expected"),
        ([2, 1], [[1.0, 2.0]], "frames that ascend"),
        ([1, 2], [[1.0, 2.0], [NAN, NAN]], "a point of every seed"),
    ],
)
def test_curves_of_the_wrong_shape(
    frames: list[int], rows: list[list[float]], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        curve("pong", frames, *rows)
