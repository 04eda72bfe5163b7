"""From raw scores to the result's tables, by hand."""

import dataclasses
import json
from pathlib import Path

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.results import Metric, clean
from mlscale.rl.atari.config import ScoreConfig
from mlscale.rl.atari.measures.curves import Curve
from mlscale.rl.atari.measures.scales import HNS_SCALE, HWRNS_SCALE
from mlscale.rl.atari.measures.scoring import (
    FIXED_WEIGHTS_ORIGIN_SUFFIX,
    AgentRuns,
    collect_aggregate_metrics,
    describe_scoring_options,
    filter_games,
    score_agents,
)
from mlscale.rl.atari.published import get_published_scores, load_published_agents
from mlscale.rl.atari.records import (
    ReferenceScores,
    load_builtin_reference,
    resolve_reference_scores,
)
from mlscale.rl.atari.results import build_score_notes, detect_normalized_scores

CONFIG = ScoreConfig(file=Path("s.csv"), resamples=200)
# Pong has no record here; random play is worth 0, the human 10, the record 100.
REFERENCE = ReferenceScores(
    name="mine",
    random={"alien": 0.0, "breakout": 0.0, "pong": 0.0},
    human={"alien": 10.0, "breakout": 10.0, "pong": 10.0},
    record={"alien": 100.0, "breakout": 100.0},
    source="made up",
)


def runs(agent: str = "a", frames: int | None = None, **scores: list[float]) -> AgentRuns:
    arrays = {game: np.array(values, float) for game, values in scores.items()}
    return AgentRuns(agent=agent, scores=arrays, frames=frames, origin="test")


def tables(*agents: AgentRuns, config: ScoreConfig = CONFIG) -> dict:
    return score_agents(agents, config, REFERENCE)


def test_one_agent_by_hand() -> None:
    (agent,) = tables(runs(alien=[20], breakout=[300], pong=[5], frames=200_000_000))["agents"]
    values = {name: aggregate["value"] for name, aggregate in agent["aggregates"].items()}
    assert values == pytest.approx(
        {
            "hns_mean": (2 + 30 + 0.5) / 3,
            "hns_median": 2,
            "hns_iqm": (2 + 30 + 0.5) / 3,  # a quarter of three is no whole score to cut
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
    }
    assert [pong[key] for key in ("record", "hwrns", "saber", "record_broken")] == [None] * 4


def test_a_games_own_interval_is_that_of_its_score_normalized() -> None:
    (agent,) = tables(runs(alien=[20, 50, 80], pong=[5, 5, 5], breakout=[1, 2]))["agents"]
    alien, pong, breakout = agent["games"]
    low, high = alien["score_ci95"]
    assert 20 <= low < 50 < high <= 80
    assert alien["hns_ci95"] == pytest.approx([low / 10, high / 10])
    assert alien["hwrns_ci95"] == pytest.approx([low / 100, high / 100])
    assert list(pong["score_ci95"]) == [5, 5]
    assert pong["hwrns_ci95"] is None  # no record
    assert breakout["score_ci95"] is None  # two seeds


def test_without_training_frames_there_is_no_efficiency() -> None:
    for frames in (None, 0):
        (agent,) = tables(runs(alien=[20], frames=frames))["agents"]
        assert agent["learning_efficiency"] is None
        assert agent["game_days"] is None


def test_clip_and_ties_are_the_configurations() -> None:
    scores = runs(alien=[-50], breakout=[100])

    def value(name: str, **changes: str) -> float:
        config = dataclasses.replace(CONFIG, **changes)
        (agent,) = tables(scores, config=config)["agents"]
        return agent["aggregates"][name]["value"]

    assert value("saber_mean") == pytest.approx(0.25)
    assert value("saber_mean", saber_clip="both") == pytest.approx(0.5)
    assert value("records_broken") == 1
    assert value("records_broken", ties="strict") == 0


def test_an_agent_without_scores() -> None:
    with pytest.raises(UserError, match=r"^agent 'a' has no scores$"):
        tables(runs())


def test_profiles_by_hand() -> None:
    # HWRNS of the runs: 0.2, 0.6, 1.0; pong has no record and does not count.
    document = tables(runs(alien=[20, 60, 100], pong=[7, 7, 7]))["profiles"]
    (curve,) = document["curves"]
    shares = dict(zip(document["thresholds"], curve["share"], strict=True))
    assert document["metric"] == "hwrns"
    assert shares[min(shares)] == 1
    assert {round(share * 3) for t, share in shares.items() if 0.2 < t < 0.6} == {2}
    assert {round(share * 3) for t, share in shares.items() if 0.6001 < t < 0.99} == {1}
    assert {share for t, share in shares.items() if t >= 1} == {0}
    assert np.all(np.array(curve["low"]) <= curve["share"])
    assert np.all(np.array(curve["high"]) >= curve["share"])


def test_the_metric_chooses_the_scores_of_profiles_and_pairs() -> None:
    # Alien's HNS are 2, 6 and 10. In Breakout both agents are beyond SABER's clip.
    x = runs("x", alien=[20, 60, 100], pong=[9, 9, 9], breakout=[900, 900, 900])
    y = runs("y", alien=[20, 60, 100], pong=[7, 7, 7], breakout=[300, 300, 300])

    def found(metric: str) -> dict:
        return tables(x, y, config=dataclasses.replace(CONFIG, metric=metric))

    hns, saber, every = found("hns"), found("saber"), found("all")
    profile = hns["profiles"]
    shares = dict(zip(profile["thresholds"], profile["curves"][0]["share"], strict=True))
    assert profile["metric"] == "hns"
    assert {round(9 * share) for t, share in shares.items() if 2 < t < 5.9} == {5}
    assert saber["profiles"]["metric"] == "saber"
    assert hns["improvement"][0]["probability"] == pytest.approx((0.5 + 1 + 1) / 3)
    assert saber["improvement"][0]["probability"] == 0.5
    assert saber["improvement"][0]["num_games"] == 2  # Pong has no record here
    assert every["profiles"] == found("hwr")["profiles"]
    assert every["more_profiles"] == [saber["profiles"], hns["profiles"]]


def test_an_agent_without_records_has_no_profile_and_one_seed_no_interval() -> None:
    document = tables(runs("a", pong=[1]), runs("b", alien=[1]))["profiles"]
    (curve,) = document["curves"]
    assert (curve["agent"], curve["low"], curve["high"]) == ("b", None, None)


def test_improvement_by_hand() -> None:
    # Alien: 4 beats 1 and 2, 3 beats 1 and 2, 1 ties with 1: (2 + 2 + 0.5) / 6. Pong: never.
    x = runs("x", alien=[4, 3, 1], pong=[0, 0, 0], breakout=[9, 9, 9])
    y = runs("y", alien=[1, 2], pong=[1, 1])
    first, second = tables(x, y)["improvement"]
    assert (first["x"], first["y"], first["num_games"]) == ("x", "y", 2)
    assert first["probability"] == pytest.approx((4.5 / 6 + 0) / 2)
    assert (second["x"], second["y"], second["num_games"]) == ("y", "x", 2)
    assert second["probability"] == pytest.approx(1 - first["probability"])
    assert first["ci95"] is second["ci95"] is None  # y has two seeds


def test_improvement_and_its_mirror_image() -> None:
    generator = np.random.default_rng(0)
    x, y, z = (
        runs(name, alien=list(generator.normal(shift, 1, 9)), pong=list(generator.normal(0, 1, 9)))
        for name, shift in (("x", 0.0), ("y", 0.5), ("z", 1.0))
    )
    rows = tables(x, y, z)["improvement"]
    pairs = [(row["x"], row["y"]) for row in rows]
    assert pairs == [("x", "y"), ("x", "z"), ("y", "x"), ("y", "z"), ("z", "x"), ("z", "y")]
    by_pair = dict(zip(pairs, rows, strict=True))
    for (a, b), row in by_pair.items():
        low, high = row["ci95"]
        assert low < row["probability"] < high
        mirror = by_pair[b, a]
        assert mirror["probability"] == pytest.approx(1 - row["probability"])
        assert mirror["ci95"] == pytest.approx((1 - high, 1 - low))


def test_agents_without_a_common_game() -> None:
    rows = tables(runs("x", alien=[1]), runs("y", pong=[1]))["improvement"]
    assert rows == [
        {"x": "x", "y": "y", "num_games": 0, "probability": None, "ci95": None},
        {"x": "y", "y": "x", "num_games": 0, "probability": None, "ci95": None},
    ]


def test_tables_are_plain_data() -> None:
    document = tables(runs("x", alien=[1, 2, 3], pong=[1, 1, 1]), runs("y", alien=[2, 3, 4]))
    read = json.loads(json.dumps(document, allow_nan=False))
    assert read == clean(document)


def test_seeds_of_the_bootstrap_change_the_intervals_only() -> None:
    scores = runs(alien=[1, 5, 9, 30], breakout=[7, 8, 90, 91])

    def aggregates(seed: int) -> dict:
        config = dataclasses.replace(CONFIG, seed=seed)
        return tables(scores, config=config)["agents"][0]["aggregates"]

    assert aggregates(1) == aggregates(1)
    assert aggregates(1) != aggregates(2)
    for name, aggregate in aggregates(1).items():
        assert aggregate["value"] == aggregates(2)[name]["value"]


def test_metrics_of_one_agent_and_of_several() -> None:
    one = collect_aggregate_metrics(tables(runs(alien=[20, 20, 20], pong=[5, 5, 5])))
    assert one["hwrns_mean"] == Metric(0.2, "record-normalised", 1, (0.2, 0.2))
    assert one["hns_mean"] == Metric(1.25, "human-normalised", 2, (1.25, 1.25))
    assert one["chns_mean"] == Metric(0.75, "human-normalised, clipped to 0..1", 2, (0.75, 0.75))
    assert one["saber_mean"].unit == "record-normalised, clipped at 2"
    assert one["records_broken"] == Metric(0.0, "games", 1, (0.0, 0.0))
    two = collect_aggregate_metrics(tables(runs("x", alien=[20]), runs("y", alien=[40])))
    assert two["x/hwrns_mean"] == Metric(0.2, "record-normalised", 1, None)
    assert two["y/hwrns_mean"].value == 0.4
    assert len(two) == 2 * len(one)


def test_notes_say_what_is_missing_once() -> None:
    a = runs("a", alien=[1, 2] * 5, pong=[1] * 10)
    b = dataclasses.replace(runs("b", alien=[1], pong=[1]), caveats=("measured by hand",))
    *notes, caveats = build_score_notes(tables(a, b), REFERENCE)
    assert notes == [
        "no record in mine for Pong: left out of record metrics",
        "no intervals for b: they need at least 3 seeds of every game",
    ]
    assert caveats.startswith("caveats on b: ")
    assert build_score_notes(tables(runs(alien=[1, 2] * 5)), REFERENCE) == []
    (note,) = build_score_notes(tables(runs(alien=[1, 2, 3] * 3)), REFERENCE)
    assert note.startswith("fewer than 10 seeds for a: 95% bootstrap intervals are too narrow")
    played = dataclasses.replace(
        runs(alien=[1, 2] * 5), origin=f"played{FIXED_WEIGHTS_ORIGIN_SUFFIX}"
    )
    (note,) = build_score_notes(tables(played), REFERENCE)
    assert note.startswith("intervals of a are over evaluations of one training run a game")


def test_scores_that_are_normalized_already_are_noticed() -> None:
    """All published tables tell points from ratios, and most from percent."""
    reference = load_builtin_reference()

    def example(scores: dict[str, float]) -> object:
        rows = [
            {"game": game, "score": score, "random": reference.random[game]}
            for game, score in scores.items()
        ]
        return detect_normalized_scores(rows)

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
    # Scores as low as real ones get, and a policy that never moves.
    assert not example({"pong": -21, "freeway": 0, "skiing": -30_000, "pitfall": -1, "venture": 0})
    assert not example({"battle_zone": 0, "hero": 0, "asterix": 200, "time_pilot": 500})
    assert not example({"bank_heist": 0.5, "zaxxon": 1, "road_runner": 0.4})  # rarely any points
    assert example({"skiing": 0.3})


def test_normalized_scores_are_said_of_tables_alone() -> None:
    reference = load_builtin_reference()
    table = runs("bbf", alien=[0.1503], pong=[0.7841], breakout=[6.63], atlantis=[4.19])
    for origin, said in (("s.csv", True), ("played here", False)):
        agent = dataclasses.replace(table, origin=origin)
        first = build_score_notes(score_agents([agent], CONFIG, reference), reference)[0]
        assert first.startswith("scores of bbf are far below random play, as in Atlantis") == said


def test_unequal_sets_of_games_are_said() -> None:
    text = (
        "the agents have scores of different games, so their means are of unequal sets; "
        "--games common keeps those that all have"
    )
    assert text in build_score_notes(
        tables(runs("a", alien=[1]), runs("b", alien=[1], breakout=[1])), REFERENCE
    )
    assert text not in build_score_notes(
        tables(runs("a", alien=[1]), runs("b", alien=[1])), REFERENCE
    )


def test_the_unusual_random_score_of_video_pinball_is_said_of_fresh_scores_only() -> None:
    for origin, said in (("played here", True), ("published: x", False), ("s.csv", False)):
        agent = dataclasses.replace(runs(video_pinball=[1, 2, 3]), origin=origin)
        reference = load_builtin_reference()
        notes = build_score_notes(score_agents([agent], CONFIG, reference), reference)
        assert any(note.startswith("Video Pinball's random score is 0") for note in notes) == said


def test_fewer_resamples_than_asked_for_are_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mlscale.core.stats.MAX_DRAWS", 1500)
    assert build_score_notes(tables(runs(alien=[1, 2] * 5)), REFERENCE) == [
        "fewer bootstrap resamples than asked for, over so many runs: a (150)"
    ]


def test_every_number_names_its_conventions() -> None:
    config = dataclasses.replace(CONFIG, saber_clip="both", ties="strict")
    assert describe_scoring_options(config, REFERENCE) == {
        "records": "mine",
        "references": "made up",
        "saber_clip": "both",
        "ties": "strict",
    }


def test_a_shipped_list_and_one_of_the_users_own(tmp_path: Path) -> None:
    assert resolve_reference_scores("saber-2019") == load_builtin_reference()
    (tmp_path / "mine.csv").write_text("game,record\npong,5\n")
    own = resolve_reference_scores(str(tmp_path / "mine.csv"))
    assert own.record == {"pong": 5.0}
    assert own.random == load_builtin_reference().random


def test_a_file_without_an_ending_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine").write_text("game,record\npong,5\n")
    assert resolve_reference_scores("mine").record == {"pong": 5.0}


@pytest.mark.parametrize(
    ("name", "message", "hint"),
    [
        (
            "saber2019",
            "unknown record list 'saber2019'",
            "did you mean 'saber-2019'? record lists: saber-2019, or a FILE with game,record",
        ),
        ("xyzzy", "unknown record list 'xyzzy'", "record lists: saber-2019, or a FILE with"),
        ("nosuch.csv", "nosuch.csv: no such file", None),
        (".", ". is a folder", "name the file inside it"),
    ],
)
def test_a_list_that_is_not_there(name: str, message: str, hint: str | None) -> None:
    with pytest.raises(UserError) as caught:
        resolve_reference_scores(name)
    assert caught.value.message == message
    assert caught.value.hint == hint or str(caught.value.hint).startswith(str(hint))


def test_games_can_be_chosen_or_those_in_common() -> None:
    a, b = runs("a", alien=[1], pong=[2]), runs("b", pong=[3], breakout=[4])
    assert [set(agent.scores) for agent in filter_games([a, b], "common")] == [{"pong"}, {"pong"}]
    assert [set(agent.scores) for agent in filter_games([a], "Alien,breakout")] == [{"alien"}]
    assert filter_games([a, b], "") == [a, b]
    with pytest.raises(UserError, match="'b' has scores of none of the games asked for"):
        filter_games([a, b], "alien")
    with pytest.raises(UserError, match="unknown game 'pongg'"):
        filter_games([a], "pongg")


def test_curves_follow_their_agent_and_its_games() -> None:
    steps = [
        Curve("a", game, np.array([1, 2]), np.array([[0.0, 5.0]])) for game in ("pong", "alien")
    ]
    agent = dataclasses.replace(runs("b", alien=[5], pong=[5]), curves=tuple(steps))
    document = tables(*filter_games([agent, runs("c", pong=[1])], "pong"))
    (curve,) = document["learning_curves"]["games"]
    assert (curve["agent"], curve["game"], curve["score"]) == ("b", "pong", [0, 5])
    assert any(
        note.startswith("several training steps") for note in build_score_notes(document, REFERENCE)
    )
    assert "learning_curves" not in tables(runs(alien=[1]))
