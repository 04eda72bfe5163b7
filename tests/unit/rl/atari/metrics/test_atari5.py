"""The Atari-5 regression, checked by hand and against the authors' dataset."""

import math
from pathlib import Path

import numpy as np
import pytest

from mlscale.rl.atari.config import ScoreConfig
from mlscale.rl.atari.games import ATARI_5_GAMES, find_game
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.atari5 import (
    ATARI5_PREDICTION_NOTE,
    ATARI5_REGRESSION_WEIGHTS,
    predict_atari57_median,
    predict_median_hns,
)
from mlscale.rl.atari.metrics.scoring import collect_aggregate_metrics, score_agents
from mlscale.rl.atari.published import find_published_agent, get_published_scores
from mlscale.rl.atari.records import load_builtin_reference
from mlscale.rl.atari.report.tables import build_aggregates_table
from mlscale.rl.atari.results import build_score_notes

BOOTSTRAP_KWARGS = {"num_resamples": 200, "seed": 0}


def get_atari5_scores(agent: str) -> dict[str, list[float]]:
    scores = get_published_scores(find_published_agent(agent))
    return {game: [scores[game]] for game in ATARI_5_GAMES}


def test_atari5_weights_cover_atari5_games_in_order() -> None:
    assert tuple(ATARI5_REGRESSION_WEIGHTS) == ATARI_5_GAMES


def test_predict_median_hns_matches_hand_computation() -> None:
    # 10 ** (w1 + 2 w5) - 1 percent: 9% in Battle Zone, 99% in Q*bert, others at or below random.
    expected = (10 ** (0.3819751237831753 + 2 * 0.08048518286466755) - 1) / 100
    hns_BG = np.array([[0.09, 0.0, -3.0, 0.0, 0.99]])
    assert predict_median_hns(hns_BG).tolist() == pytest.approx([expected])


def test_atari5_predicts_85_percent_median_hns_for_average_human() -> None:
    human = {game: [find_game(game).human] for game in ATARI_5_GAMES}
    prediction = predict_atari57_median(human, **BOOTSTRAP_KWARGS)
    assert prediction is not None
    assert prediction.value == pytest.approx(
        (101 ** math.fsum(ATARI5_REGRESSION_WEIGHTS.values()) - 1) / 100
    )
    assert prediction.value == pytest.approx(0.851, abs=0.0005)
    assert prediction.ci95 is None


# Percent, from the least-squares fit to dataset.csv of maitchison/Atari-5. Its random scores have
# one more digit (Double Dunk -18.55 vs. -18.6), which changes a prediction by up to 0.2%.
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
def test_atari5_predictions_match_authors_dataset(agent: str, percent: float) -> None:
    prediction = predict_atari57_median(get_atari5_scores(agent), **BOOTSTRAP_KWARGS)
    assert prediction is not None
    assert 100 * prediction.value == pytest.approx(percent, rel=3e-3)


def test_atari5_prediction_ignores_game_order() -> None:
    scores = get_atari5_scores("agent57")
    assert predict_atari57_median(
        dict(reversed(scores.items())), **BOOTSTRAP_KWARGS
    ) == predict_atari57_median(scores, **BOOTSTRAP_KWARGS)


@pytest.mark.parametrize("change", ["one less", "one more"])
def test_atari5_prediction_requires_exactly_five_games(change: str) -> None:
    scores = get_atari5_scores("agent57")
    if change == "one less":
        del scores["qbert"]
    else:
        scores["pong"] = [21.0]
    assert predict_atari57_median(scores, **BOOTSTRAP_KWARGS) is None


def test_atari5_prediction_has_interval_with_three_runs() -> None:
    scores = {
        game: [0.5 * find_game(game).human * (1 + 0.1 * k) for k in range(3)]
        for game in ATARI_5_GAMES
    }
    prediction = predict_atari57_median(scores, method="percentile", **BOOTSTRAP_KWARGS)
    assert prediction is not None
    assert prediction.ci95 is not None
    low, high = prediction.ci95
    assert predict_atari57_median(scores, **BOOTSTRAP_KWARGS).ci95[0] < low  # type: ignore[union-attr, index]
    assert low < prediction.value < high
    least, most = ({game: [runs[k]] for game, runs in scores.items()} for k in (0, 2))
    assert predict_atari57_median(least, **BOOTSTRAP_KWARGS).value <= low  # type: ignore[union-attr]
    assert high <= predict_atari57_median(most, **BOOTSTRAP_KWARGS).value  # type: ignore[union-attr]


def test_atari5_prediction_appears_in_metrics_notes_and_report() -> None:
    scores = {game: np.array(runs) for game, runs in get_atari5_scores("agent57").items()}
    agent = AgentRuns.from_scores(agent="agent57", scores=scores, origin="published")
    reference = load_builtin_reference("saber-2019")
    config = ScoreConfig(file=Path("s.csv"), resamples=100)
    tables = score_agents([agent], config, reference)
    metric = collect_aggregate_metrics(tables)["atari57_median_predicted"]
    assert metric.value == pytest.approx(18.178, rel=3e-3)
    assert (metric.unit, metric.n) == ("human-normalized", 5)
    assert ATARI5_PREDICTION_NOTE in build_score_notes(tables, reference)
    rows = build_aggregates_table(tables["agents"]).rows
    assert rows[-1][0] == "predicted Atari-57 median HNS"
    assert rows[-1][-1] == 5
    tables = score_agents([agent.select_games(scores.keys() - {"qbert"})], config, reference)
    assert "atari57_median_predicted" not in collect_aggregate_metrics(tables)
    assert ATARI5_PREDICTION_NOTE not in build_score_notes(tables, reference)
