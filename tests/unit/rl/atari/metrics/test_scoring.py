"""Result tables computed from raw scores, checked by hand."""

import dataclasses
import json
from pathlib import Path

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.results import Metric, to_jsonable
from mlscale.rl.atari.config import ScoreConfig
from mlscale.rl.atari.metrics.agent_runs import AgentRuns, filter_games
from mlscale.rl.atari.metrics.curves import LearningCurve, SeedCurve
from mlscale.rl.atari.metrics.origins import FIXED_WEIGHTS_ORIGIN_SUFFIX
from mlscale.rl.atari.metrics.scales import HNS_SCALE, HWRNS_SCALE
from mlscale.rl.atari.metrics.scoring import (
    collect_aggregate_metrics,
    describe_scoring_options,
    score_agents,
)
from mlscale.rl.atari.published import get_published_scores, load_published_agents
from mlscale.rl.atari.records import (
    ReferenceScores,
    load_builtin_reference,
    resolve_reference_scores,
)
from mlscale.rl.atari.results import build_score_notes
from mlscale.rl.atari.scores.normalized_input import detect_normalized_scores

CONFIG = ScoreConfig(file=Path("s.csv"), resamples=200)
# Random scores are 0, human scores 10 and records 100. Pong has no record.
REFERENCE = ReferenceScores(
    name="mine",
    random={"alien": 0.0, "breakout": 0.0, "pong": 0.0},
    human={"alien": 10.0, "breakout": 10.0, "pong": 10.0},
    record={"alien": 100.0, "breakout": 100.0},
    source="made up",
)


def make_runs(agent: str = "a", frames: int | None = None, **scores: list[float]) -> AgentRuns:
    arrays = {game: np.array(values, float) for game, values in scores.items()}
    return AgentRuns.from_scores(agent=agent, scores=arrays, frames=frames, origin="test")


def compute_tables(*agents: AgentRuns, config: ScoreConfig = CONFIG) -> dict:
    return score_agents(agents, config, REFERENCE)


def test_score_agents_matches_hand_computed_agent_row() -> None:
    (agent,) = compute_tables(make_runs(alien=[20], breakout=[300], pong=[5], frames=200_000_000))[
        "agents"
    ]
    values = {name: aggregate["value"] for name, aggregate in agent["aggregates"].items()}
    assert values == pytest.approx(
        {
            "hns_mean": (2 + 30 + 0.5) / 3,
            "hns_median": 2,
            "hns_iqm": (2 + 30 + 0.5) / 3,  # with three scores, the IQM trims none
            "hns_gap": 0.5 / 3,
            "chns_mean": 2.5 / 3,
            "chns_median": 1,
            "chns_iqm": 2.5 / 3,
            "chns_gap": 0.5 / 3,
            "hwrns_mean": 1.6,
            "hwrns_median": 1.6,
            "hwrns_iqm": 1.6,
            "hwrns_gap": 0.4,
            "saber_mean": 1.1,
            "saber_median": 1.1,
            "saber_iqm": 1.1,
            "saber_gap": 0.4,
            "hwrns_clipped_mean": 0.6,
            "records_broken": 1,
        }
    )
    assert agent["record_games"] == ["alien", "breakout"]
    assert agent["hns_games"] == ["alien", "breakout", "pong"]
    assert agent["without_record"] == ["pong"]
    assert agent["learning_efficiency"] == pytest.approx(
        {
            "hns_mean": 32.5 / 3 / 2e8,
            "hns_median": 1e-8,
            "hwrns_mean": 0.8e-8,
            "hwrns_median": 0.8e-8,
            "saber_mean": 0.55e-8,
        }
    )
    assert agent["game_days"] == pytest.approx(38.58, abs=0.01)
    alien, _, pong = agent["games"]
    assert alien == {
        "game": "alien",
        "name": "Alien",
        "score": 20,
        "seeds": 1,
        "random": 0,
        "human": 10,
        "record": 100,
        "hns": 2,
        "chns": 1,
        "hwrns": 0.2,
        "saber": 0.2,
        "record_broken": False,
        "score_ci95": None,
        "hns_ci95": None,
        "hwrns_ci95": None,
        "scores": [20],
        "episode_records": {},
    }
    assert [pong[key] for key in ("record", "hwrns", "saber", "record_broken")] == [None] * 4


def test_game_row_intervals_are_normalized_score_intervals() -> None:
    (agent,) = compute_tables(make_runs(alien=[20, 50, 80], pong=[5, 5, 5], breakout=[1, 2]))[
        "agents"
    ]
    alien, pong, breakout = agent["games"]
    low, high = alien["score_ci95"]
    assert (low, high) == pytest.approx((50 - 74.524, 50 + 74.524), abs=1e-3)  # 4.303 x 30 / √3
    assert alien["hns_ci95"] == pytest.approx([low / 10, high / 10])
    assert alien["hwrns_ci95"] == pytest.approx([low / 100, high / 100])
    assert list(pong["score_ci95"]) == [5, 5]
    assert pong["hwrns_ci95"] is None  # no record
    assert breakout["score_ci95"] is None  # two seeds


def test_agent_row_has_no_efficiency_without_training_frames() -> None:
    for frames in (None, 0):
        (agent,) = compute_tables(make_runs(alien=[20], frames=frames))["agents"]
        assert agent["learning_efficiency"] is None
        assert agent["game_days"] is None


def test_score_agents_uses_configured_clip_and_tie_rule() -> None:
    scores = make_runs(alien=[-50], breakout=[100])

    def value(name: str, **changes: str) -> float:
        config = dataclasses.replace(CONFIG, **changes)
        (agent,) = compute_tables(scores, config=config)["agents"]
        return agent["aggregates"][name]["value"]

    assert value("saber_mean") == pytest.approx(0.25)
    assert value("saber_mean", saber_clip="both") == pytest.approx(0.5)
    assert value("records_broken") == 1
    assert value("records_broken", ties="strict") == 0


def test_score_agents_rejects_agent_without_scores() -> None:
    with pytest.raises(UserError, match=r"^agent 'a' has no scores$"):
        compute_tables(make_runs())


def test_performance_profile_matches_hand_computation() -> None:
    # HWRNS of the runs: 0.2, 0.6, 1.0; pong has no record and does not count.
    document = compute_tables(make_runs(alien=[20, 60, 100], pong=[7, 7, 7]))["profiles"]
    (curve,) = document["curves"]
    fractions = dict(zip(document["thresholds"], curve["fraction"], strict=True))
    assert document["metric"] == "hwrns"
    assert fractions[min(fractions)] == 1
    assert {round(fraction * 3) for t, fraction in fractions.items() if 0.2 < t < 0.6} == {2}
    assert {round(fraction * 3) for t, fraction in fractions.items() if 0.6001 < t < 0.99} == {1}
    assert {fraction for t, fraction in fractions.items() if t >= 1} == {0}
    assert np.all(np.array(curve["low"]) <= curve["fraction"])
    assert np.all(np.array(curve["high"]) >= curve["fraction"])


def test_metric_option_selects_scale_of_profiles_and_improvement() -> None:
    # Alien's HNS are 2, 6 and 10. In Breakout both agents are beyond SABER's clip.
    x = make_runs("x", alien=[20, 60, 100], pong=[9, 9, 9], breakout=[900, 900, 900])
    y = make_runs("y", alien=[20, 60, 100], pong=[7, 7, 7], breakout=[300, 300, 300])

    def tables_for(metric: str) -> dict:
        return compute_tables(x, y, config=dataclasses.replace(CONFIG, metric=metric))

    hns, saber, all_metrics = tables_for("hns"), tables_for("saber"), tables_for("all")
    profile = hns["profiles"]
    fractions = dict(zip(profile["thresholds"], profile["curves"][0]["fraction"], strict=True))
    assert profile["metric"] == "hns"
    assert {round(9 * fraction) for t, fraction in fractions.items() if 2 < t < 5.9} == {5}
    assert saber["profiles"]["metric"] == "saber"
    assert hns["improvement"][0]["probability"] == pytest.approx((0.5 + 1 + 1) / 3)
    assert saber["improvement"][0]["probability"] == 0.5
    assert saber["improvement"][0]["num_games"] == 2  # Pong has no record here
    assert all_metrics["profiles"] == tables_for("hwr")["profiles"]
    assert all_metrics["more_profiles"] == [saber["profiles"], hns["profiles"]]


def test_profiles_omit_agent_without_records_and_single_seed_intervals() -> None:
    document = compute_tables(make_runs("a", pong=[1]), make_runs("b", alien=[1]))["profiles"]
    (curve,) = document["curves"]
    assert (curve["agent"], curve["low"], curve["high"]) == ("b", None, None)


def test_improvement_probability_matches_hand_computation() -> None:
    # Alien: 4 beats 1 and 2, 3 beats 1 and 2, 1 ties with 1: (2 + 2 + 0.5) / 6. Pong: never.
    x = make_runs("x", alien=[4, 3, 1], pong=[0, 0, 0], breakout=[9, 9, 9])
    y = make_runs("y", alien=[1, 2], pong=[1, 1])
    first, second = compute_tables(x, y)["improvement"]
    assert (first["x"], first["y"], first["num_games"]) == ("x", "y", 2)
    assert first["probability"] == pytest.approx((4.5 / 6 + 0) / 2)
    assert (second["x"], second["y"], second["num_games"]) == ("y", "x", 2)
    assert second["probability"] == pytest.approx(1 - first["probability"])
    assert first["ci95"] is second["ci95"] is None  # y has two seeds


def test_improvement_probabilities_of_reversed_pair_sum_to_one() -> None:
    generator = np.random.default_rng(0)
    x, y, z = (
        make_runs(
            name, alien=list(generator.normal(shift, 1, 9)), pong=list(generator.normal(0, 1, 9))
        )
        for name, shift in (("x", 0.0), ("y", 0.5), ("z", 1.0))
    )
    rows = compute_tables(x, y, z)["improvement"]
    pairs = [(row["x"], row["y"]) for row in rows]
    assert pairs == [("x", "y"), ("x", "z"), ("y", "x"), ("y", "z"), ("z", "x"), ("z", "y")]
    by_pair = dict(zip(pairs, rows, strict=True))
    for (a, b), row in by_pair.items():
        low, high = row["ci95"]
        assert low < row["probability"] < high
        mirror = by_pair[b, a]
        assert mirror["probability"] == pytest.approx(1 - row["probability"])
        assert mirror["ci95"] == pytest.approx((1 - high, 1 - low))


def test_improvement_probability_is_none_without_shared_game() -> None:
    rows = compute_tables(make_runs("x", alien=[1]), make_runs("y", pong=[1]))["improvement"]
    assert rows == [
        {"x": "x", "y": "y", "num_games": 0, "probability": None, "ci95": None},
        {"x": "y", "y": "x", "num_games": 0, "probability": None, "ci95": None},
    ]


def test_result_tables_are_json_serializable() -> None:
    document = compute_tables(
        make_runs("x", alien=[1, 2, 3], pong=[1, 1, 1]), make_runs("y", alien=[2, 3, 4])
    )
    read = json.loads(json.dumps(document, allow_nan=False))
    assert read == to_jsonable(document)


def test_bootstrap_seed_changes_only_intervals() -> None:
    scores = make_runs(alien=[1, 5, 9, 30], breakout=[7, 8, 90, 91])

    def aggregates(seed: int) -> dict:
        config = dataclasses.replace(CONFIG, seed=seed)
        return compute_tables(scores, config=config)["agents"][0]["aggregates"]

    assert aggregates(1) == aggregates(1)
    assert aggregates(1) != aggregates(2)
    for name, aggregate in aggregates(1).items():
        assert aggregate["value"] == aggregates(2)[name]["value"]


def test_aggregate_metrics_are_prefixed_only_for_several_agents() -> None:
    one = collect_aggregate_metrics(compute_tables(make_runs(alien=[20, 20, 20], pong=[5, 5, 5])))
    assert one["hwrns_mean"] == Metric(0.2, "record-normalized", 1, (0.2, 0.2))
    assert one["hns_mean"] == Metric(1.25, "human-normalized", 2, (1.25, 1.25))
    assert one["chns_mean"] == Metric(0.75, "human-normalized, clipped to 0..1", 2, (0.75, 0.75))
    assert one["saber_mean"].unit == "record-normalized, clipped at 2"
    assert one["records_broken"] == Metric(0.0, "games", 1, (0.0, 0.0))
    assert one["score_pong"] == Metric(5.0, "points", 3, (5.0, 5.0))
    two = collect_aggregate_metrics(
        compute_tables(make_runs("x", alien=[20]), make_runs("y", alien=[40]))
    )
    assert two["x/hwrns_mean"] == Metric(0.2, "record-normalized", 1, None)
    assert two["y/hwrns_mean"].value == 0.4
    assert len(two) == 2 * (len(one) - 1)  # no score_pong


def test_score_notes_cover_missing_records_seeds_and_caveats() -> None:
    a = make_runs("a", alien=[1, 2] * 5, pong=[1] * 10)
    b = dataclasses.replace(make_runs("b", alien=[1], pong=[1]), caveats=("measured by hand",))
    *notes, caveats = build_score_notes(compute_tables(a, b), REFERENCE)
    assert notes == [
        "no record in mine for Pong: excluded from world record metrics",
        "no confidence intervals for b: at least 3 seeds per game are required",
    ]
    assert caveats.startswith("caveats apply to b")
    assert build_score_notes(compute_tables(make_runs(alien=[1, 2] * 5)), REFERENCE) == []
    nine_seeds = compute_tables(make_runs(alien=[1, 2, 3] * 3))
    assert build_score_notes(nine_seeds, REFERENCE) == []
    (note,) = build_score_notes(nine_seeds, REFERENCE, "percentile")
    assert note.startswith("fewer than 10 seeds for a: percentile intervals are too narrow")
    played = dataclasses.replace(
        make_runs(alien=[1, 2] * 5), origin=f"evaluated with protocol{FIXED_WEIGHTS_ORIGIN_SUFFIX}"
    )
    (note,) = build_score_notes(compute_tables(played), REFERENCE)
    assert "one training run per game" in note


def test_detect_normalized_scores_distinguishes_ratios_from_raw_scores() -> None:
    """Ratios are detected for every published table, and percentages for most."""
    reference = load_builtin_reference()

    example = detect_normalized_scores
    num_percent = 0
    for agent in load_published_agents():
        points = get_published_scores(agent)
        for scale in (HNS_SCALE, HWRNS_SCALE):
            ratios = {
                game: float(scale.normalize(game, np.array(score), reference, "upper"))
                for game, score in points.items()
                if scale.covers(game, reference)
            }
            assert example(ratios)
            num_percent += bool(example({game: 100 * ratio for game, ratio in ratios.items()}))
        assert not example(points)
    assert num_percent >= 20
    # The lowest realistic scores, and a policy that never moves.
    assert not example({"pong": -21, "freeway": 0, "skiing": -30_000, "pitfall": -1, "venture": 0})
    assert not example({"battle_zone": 0, "hero": 0, "asterix": 200, "time_pilot": 500})
    assert not example({"bank_heist": 0.5, "zaxxon": 1, "road_runner": 0.4})  # rarely any points
    assert not example({"skiing": -67})  # the reader warns of truncated episodes instead


def test_score_notes_warn_about_different_game_sets() -> None:
    text = (
        "the agents cover different games, so their aggregates are not directly comparable; use "
        "--games common to score only the shared games"
    )
    assert text in build_score_notes(
        compute_tables(make_runs("a", alien=[1]), make_runs("b", alien=[1], breakout=[1])),
        REFERENCE,
    )
    assert text not in build_score_notes(
        compute_tables(make_runs("a", alien=[1]), make_runs("b", alien=[1])), REFERENCE
    )


def test_video_pinball_baseline_note_appears_only_for_evaluation_runs() -> None:
    for origin, has_note in (
        ("evaluated with protocol here", True),
        ("published: x", False),
        ("s.csv", False),
    ):
        agent = dataclasses.replace(make_runs(video_pinball=[1, 2, 3]), origin=origin)
        reference = load_builtin_reference()
        notes = build_score_notes(score_agents([agent], CONFIG, reference), reference)
        assert (
            any(note.startswith("Video Pinball's random score is set to 0") for note in notes)
            == has_note
        )


def test_score_notes_report_reduced_bootstrap_resamples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.core.statistics.bootstrap.MAX_RESAMPLED_SCORES", 1500)
    assert build_score_notes(compute_tables(make_runs(alien=[1, 2] * 5)), REFERENCE) == [
        "bootstrap resamples reduced because of the large number of runs: a (150)"
    ]


def test_describe_scoring_options_names_records_clip_and_ties() -> None:
    config = dataclasses.replace(CONFIG, saber_clip="both", ties="strict")
    assert describe_scoring_options(config, REFERENCE) == {
        "records": "mine",
        "references": "made up",
        "saber_clip": "both",
        "ties": "strict",
        "interval_method": "t",
    }


def test_resolve_reference_scores_accepts_builtin_name_or_file(tmp_path: Path) -> None:
    assert resolve_reference_scores("saber-2019") == load_builtin_reference()
    (tmp_path / "mine.csv").write_text("game,record\npong,5\n")
    custom = resolve_reference_scores(str(tmp_path / "mine.csv"))
    assert custom.record == {"pong": 5.0}
    assert custom.random == load_builtin_reference().random


def test_resolve_reference_scores_accepts_file_without_suffix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine").write_text("game,record\npong,5\n")
    assert resolve_reference_scores("mine").record == {"pong": 5.0}


@pytest.mark.parametrize(
    ("name", "message", "hint"),
    [
        (
            "saber2019",
            "unknown record list 'saber2019'",
            "did you mean 'saber-2019'? record lists: saber-2019",
        ),
        ("xyzzy", "unknown record list 'xyzzy'", "record lists: saber-2019, or a file"),
        ("nosuch.csv", "nosuch.csv: no such file", None),
        (".", ". is a ", None),
    ],
)
def test_resolve_reference_scores_rejects_unknown_list(
    name: str, message: str, hint: str | None
) -> None:
    with pytest.raises(UserError) as caught:
        resolve_reference_scores(name)
    assert caught.value.message.startswith(message)
    assert hint is None or str(caught.value.hint).startswith(hint)


def test_filter_games_selects_named_or_common_games() -> None:
    a, b = make_runs("a", alien=[1], pong=[2]), make_runs("b", pong=[3], breakout=[4])
    assert [set(agent.scores) for agent in filter_games([a, b], "common")] == [{"pong"}, {"pong"}]
    assert [set(agent.scores) for agent in filter_games([a], "Alien,breakout")] == [{"alien"}]
    assert filter_games([a, b], "") == [a, b]
    with pytest.raises(UserError, match="'b' has no scores for the selected games"):
        filter_games([a, b], "alien")
    with pytest.raises(UserError, match="unknown game 'pongg'"):
        filter_games([a], "pongg")


def test_learning_curves_follow_agent_label_and_game_filter() -> None:
    steps = [
        LearningCurve("a", game, (SeedCurve(np.array([1, 2]), np.array([0.0, 5.0])),))
        for game in ("pong", "alien")
    ]
    agent = dataclasses.replace(make_runs("b", alien=[5], pong=[5]), curves=tuple(steps))
    document = compute_tables(*filter_games([agent, make_runs("c", pong=[1])], "pong"))
    (curve,) = document["learning_curves"]["games"]
    assert (curve["agent"], curve["game"], curve["score"]) == ("b", "pong", [0, 5])
    assert any("several training steps" in note for note in build_score_notes(document, REFERENCE))
    assert "learning_curves" not in compute_tables(make_runs(alien=[1]))
