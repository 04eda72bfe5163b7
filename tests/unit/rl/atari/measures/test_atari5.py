"""The Atari-5 regression: by hand, and against what its authors' data gives."""

import math
from pathlib import Path

import numpy as np
import pytest

from mlscale.rl.atari.config import ScoreConfig
from mlscale.rl.atari.games import ATARI_5_GAMES, find_game
from mlscale.rl.atari.measures.atari5 import (
    ATARI5_PREDICTION_NOTE,
    ATARI5_REGRESSION_WEIGHTS,
    predict_atari57_median,
    predict_median_hns,
)
from mlscale.rl.atari.measures.scoring import AgentRuns, collect_aggregate_metrics, score_agents
from mlscale.rl.atari.published import find_published_agent, get_published_scores
from mlscale.rl.atari.records import load_builtin_reference
from mlscale.rl.atari.report.tables import aggregates_table
from mlscale.rl.atari.results import build_score_notes

RESAMPLES = {"num_resamples": 200, "seed": 0}


def five(agent: str) -> dict[str, list[float]]:
    scores = get_published_scores(find_published_agent(agent))
    return {game: [scores[game]] for game in ATARI_5_GAMES}


def test_the_games_are_the_five() -> None:
    assert tuple(ATARI5_REGRESSION_WEIGHTS) == ATARI_5_GAMES


def test_by_hand() -> None:
    # 10 ** (w1 + 2 w5) - 1 percent: 9 % in Battle Zone, 99 % in Q*bert, others at or below random.
    expected = (10 ** (0.3819751237831753 + 2 * 0.08048518286466755) - 1) / 100
    hns_BG = np.array([[0.09, 0.0, -3.0, 0.0, 0.99]])
    assert predict_median_hns(hns_BG).tolist() == pytest.approx([expected])


def test_the_human_is_predicted_at_85_percent() -> None:
    human = {game: [find_game(game).human] for game in ATARI_5_GAMES}
    prediction = predict_atari57_median(human, **RESAMPLES)
    assert prediction is not None
    assert prediction.value == pytest.approx(
        (101 ** math.fsum(ATARI5_REGRESSION_WEIGHTS.values()) - 1) / 100
    )
    assert prediction.value == pytest.approx(0.851, abs=0.0005)
    assert prediction.ci95 is None


# Percent, from the least-squares fit to dataset.csv of maitchison/Atari-5. Its random scores have
# a digit more (Double Dunk -18.55, here -18.6), which moves a prediction by up to 0.2 %.
@pytest.mark.parametrize(
    ("agent", "percent"),
    [
        ("agent57", 1817.8),
        ("muzero", 2091.6),
        ("muzero_res2", 1001.9),
        ("impala", 226.7),
        ("dreamerv2", 203.3),
        ("r2d2", 1651.2),
        ("rainbow", 225.1),
        ("laser_shared", 507.7),
    ],
)
def test_published_agents_come_out_as_in_the_authors_data(agent: str, percent: float) -> None:
    prediction = predict_atari57_median(five(agent), **RESAMPLES)
    assert prediction is not None
    assert 100 * prediction.value == pytest.approx(percent, rel=3e-3)


def test_the_order_of_the_games_does_not_matter() -> None:
    scores = five("agent57")
    assert predict_atari57_median(
        dict(reversed(scores.items())), **RESAMPLES
    ) == predict_atari57_median(scores, **RESAMPLES)


@pytest.mark.parametrize("change", ["one less", "one more"])
def test_other_games_give_no_prediction(change: str) -> None:
    scores = five("agent57")
    if change == "one less":
        del scores["qbert"]
    else:
        scores["pong"] = [21.0]
    assert predict_atari57_median(scores, **RESAMPLES) is None


def test_three_runs_give_an_interval_of_the_prediction() -> None:
    scores = {
        game: [0.5 * find_game(game).human * (1 + 0.1 * k) for k in range(3)]
        for game in ATARI_5_GAMES
    }
    prediction = predict_atari57_median(scores, **RESAMPLES)
    assert prediction is not None
    assert prediction.ci95 is not None
    low, high = prediction.ci95
    assert low < prediction.value < high
    least, most = ({game: [runs[k]] for game, runs in scores.items()} for k in (0, 2))
    assert predict_atari57_median(least, **RESAMPLES).value <= low  # type: ignore[union-attr]
    assert high <= predict_atari57_median(most, **RESAMPLES).value  # type: ignore[union-attr]


def test_the_result_the_notes_and_the_report_name_it() -> None:
    scores = {game: np.array(runs) for game, runs in five("agent57").items()}
    agent = AgentRuns(agent="agent57", scores=scores, origin="published")
    reference = load_builtin_reference("saber-2019")
    config = ScoreConfig(file=Path("s.csv"), resamples=100)
    tables = score_agents([agent], config, reference)
    metric = collect_aggregate_metrics(tables)["atari57_median_predicted"]
    assert metric.value == pytest.approx(18.178, rel=3e-3)
    assert (metric.unit, metric.n) == ("human-normalised", 5)
    assert ATARI5_PREDICTION_NOTE in build_score_notes(tables, reference)
    rows = aggregates_table(tables["agents"]).rows
    assert rows[-1][0] == "median HNS of 57 games, predicted"
    assert rows[-1][-1] == 5
    del scores["qbert"]
    tables = score_agents([agent], config, reference)
    assert "atari57_median_predicted" not in collect_aggregate_metrics(tables)
    assert ATARI5_PREDICTION_NOTE not in build_score_notes(tables, reference)
