"""The published agents and their scores."""

import statistics

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari import games, published


def test_published_agents_match_score_table_columns() -> None:
    reference = ["game", "ale_id", "random", "human_average", "human_world_record"]
    columns = list(games.read_builtin_score_rows()[0])
    assert columns == reference + [agent.column for agent in published.load_published_agents()]


def test_published_agent_ids_are_unique_and_exclude_dqn() -> None:
    names = [
        games.canonicalize_name(name)
        for agent in published.load_published_agents()
        for name in {agent.id, *agent.aliases}
    ]
    assert len(names) == len(set(names)) == 17
    assert not published.is_published_agent("dqn")


@pytest.mark.parametrize(
    ("name", "agent_id"),
    [
        ("agent57", "agent57"),
        ("Agent57", "agent57"),
        ("agent57_100b", "agent57"),
        ("R2D2 (bandit)", "r2d2_bandit"),
        ("go-explore", "go_explore"),
        ("GDI-H3", "gdi_h3"),
        ("impala_deep", "impala"),
        ("dqn_200m", "dqn_200m"),
    ],
)
def test_find_published_agent_accepts_id_column_and_display_name(name: str, agent_id: str) -> None:
    assert published.find_published_agent(name).id == agent_id
    assert published.is_published_agent(name)


def test_find_published_agent_suggests_close_match_and_lists_agents() -> None:
    with pytest.raises(UserError, match=r"^unknown published agent 'agent56'$") as caught:
        published.find_published_agent("agent56")
    hint = caught.value.hint
    assert hint is not None
    assert hint.startswith("did you mean 'agent57'? published agents: dqn_200m, rainbow, impala, ")


@pytest.mark.parametrize(
    ("agent_id", "num_games"),
    [("agent57", 57), ("dreamerv2", 55), ("simple", 36), ("gdi_h3", 56), ("gdi_i3", 49)],
)
def test_published_scores_omit_missing_games(agent_id: str, num_games: int) -> None:
    assert (
        len(published.get_published_scores(published.find_published_agent(agent_id))) == num_games
    )


def test_published_scores_match_table_without_negative_zero() -> None:
    assert (
        published.get_published_scores(published.find_published_agent("agent57"))["pong"] == 20.67
    )
    tennis = published.get_published_scores(published.find_published_agent("rainbow"))["tennis"]
    assert str(tennis) == "0.0"


def test_get_published_scores_returns_copy() -> None:
    agent = published.find_published_agent("agent57")
    published.get_published_scores(agent).clear()
    assert len(published.get_published_scores(agent)) == 57


def compute_hns_percent(agent_id: str) -> list[float]:
    scores = published.get_published_scores(published.find_published_agent(agent_id))
    game_scores = [(games.find_game(rom_id), score) for rom_id, score in scores.items()]
    return [100 * (score - game.random) / (game.human - game.random) for game, score in game_scores]


@pytest.mark.parametrize(
    ("agent_id", "mean", "median"),
    [
        ("r2d2", 4024.9, 1922.7),  # R2D2 paper, Table 1: 4024.9 and 1920.6
        ("impala", 957.3, 191.8),  # the same table: 957.6 and 191.8
        ("agent57", 4766.3, 1933.5),
    ],
)
def test_published_scores_reproduce_reported_mean_and_median_hns(
    agent_id: str, mean: float, median: float
) -> None:
    values = compute_hns_percent(agent_id)
    assert statistics.mean(values) == pytest.approx(mean, abs=0.1)
    assert statistics.median(values) == pytest.approx(median, abs=0.1)


def test_published_agent_frames_are_none_only_if_unreported() -> None:
    frames = {agent.id: agent.frames for agent in published.load_published_agents()}
    assert frames["r2d2"] == 10_000_000_000
    assert [agent_id for agent_id, value in frames.items() if value is None] == [
        "r2d2_bandit",
        "go_explore",
    ]
    assert all(type(value) is int for value in frames.values() if value is not None)


def test_published_agents_cite_paper_protocol_and_source() -> None:
    for agent in published.load_published_agents():
        assert agent.paper
        assert agent.protocol
        assert agent.source
        assert isinstance(agent.caveats, tuple)
