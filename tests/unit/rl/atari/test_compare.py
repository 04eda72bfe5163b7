"""Loading and comparing published agents, score tables and evaluation runs."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.runs.run import Run
from mlscale.rl.atari import compare, evaluate
from mlscale.rl.atari.agents.base import StoredScore
from mlscale.rl.atari.config import CompareConfig, EvalConfig, GamesConfig
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.metrics.agent_runs import AgentRuns
from mlscale.rl.atari.metrics.scales import HWRNS_SCALE
from mlscale.rl.atari.published import (
    find_published_agent,
    get_published_scores,
    load_published_agents,
)
from mlscale.rl.atari.report.tables import build_comparison_table
from mlscale.rl.atari.results import PROTOCOL_MISMATCH_NOTE
from mlscale.rl.atari.stored_scores import describe_default_games
from mlscale.rl.dqn.atari.shipped import DQN_MBE, read_manifest

SCORES_CSV = "agent,game,seed,score\na,pong,0,1\na,pong,1,3\nb,alien,0,10\n"


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.csv").write_text(SCORES_CSV)
    return tmp_path


def make_compare_run(config: Any = None) -> Run:
    return Run("atari.compare", config or CompareConfig(agents=("agent57",)))


def load_scores(name: str) -> list[AgentRuns]:
    return compare.load_agent_scores(name, make_compare_run(), CompareConfig(agents=(name,)))


def run_comparison(*agents: str) -> tuple[Result, list[str]]:
    config = CompareConfig(agents=agents, report=False, resamples=100)
    run = make_compare_run(config)
    return compare.run_compare(config, run), run.notes


def get_error(*agents: str) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        run_comparison(*agents)
    return caught.value.message, caught.value.hint


def write_evaluation(out: str, rows: list[dict[str, Any]], **changes: Any) -> None:
    config = EvalConfig(agent="random", games="pong")
    run = open_run("atari.eval", config, out=Path(out))
    agent = {"agent": "random", "frames": 0, "origin": "evaluated with protocol A", "caveats": []}
    agent["games"] = [{"hwrns": None, "seeds": 1, **row} for row in rows]
    run.finish(Result(study="atari.eval", tables={"agents": [agent]}, **changes))


@pytest.mark.parametrize("name", ["agent57", "Agent57", "AGENT-57"])
def test_load_agent_scores_accepts_any_spelling_of_published_agent(name: str) -> None:
    (agent,) = load_scores(name)
    published = find_published_agent("agent57")
    assert (agent.agent, agent.frames, agent.caveats) == (
        "agent57",
        100_000_000_000,
        published.caveats,
    )
    assert {game: score.tolist() for game, score in agent.scores.items()} == {
        game: [score] for game, score in get_published_scores(published).items()
    }


def test_load_agent_scores_returns_every_agent_in_table() -> None:
    a, b = load_scores("s.csv")
    assert (a.agent, a.scores["pong"].tolist()) == ("a", [1, 3])
    assert (b.agent, b.scores["alien"].tolist(), b.origin) == ("b", [10], "s.csv")


def test_compare_notes_unused_table_columns(workdir: Path) -> None:
    (workdir / "s.csv").write_text("agent,game,score,mood\na,pong,1,good\n")
    _, notes = run_comparison("s.csv")
    assert "s.csv: columns not used: mood" in notes


def test_load_agent_scores_returns_one_score_per_evaluation_seed() -> None:
    write_evaluation("run", [{"game": "pong", "score": -20.5, "scores": [-21.0, -20.0]}])
    (agent,) = load_scores("run")
    assert (agent.agent, agent.frames, agent.origin) == ("random", 0, "evaluated with protocol A")
    assert agent.scores["pong"].tolist() == [-21, -20]


def test_load_agent_scores_reads_evaluation_of_published_agent() -> None:
    config = EvalConfig(agent="agent57", report=False, resamples=100)
    run = open_run("atari.eval", config, out=Path("run"))
    run.finish(evaluate.run(config, run))
    (agent,), (published,) = load_scores("run"), load_scores("agent57")
    assert agent.agent == "agent57"
    assert {g: s.tolist() for g, s in agent.scores.items()} == {
        g: s.tolist() for g, s in published.scores.items()
    }


def test_load_agent_scores_prefers_file_but_not_empty_directory_over_published_agent(
    workdir: Path,
) -> None:
    (workdir / "agent57").write_text(SCORES_CSV)
    assert [agent.agent for agent in load_scores("agent57")] == ["a", "b"]
    (workdir / "muzero").mkdir()
    assert [agent.agent for agent in load_scores("muzero")] == ["muzero"]


def test_load_agent_scores_prefers_run_directory_over_published_agent() -> None:
    write_evaluation("agent57", [{"game": "pong", "score": 1, "scores": [1]}])
    assert [agent.agent for agent in load_scores("agent57")] == ["random"]


def test_compare_renames_agents_with_label_syntax(workdir: Path) -> None:
    (workdir / "t.csv").write_text("agent,game,score\na,pong,1\n")
    (workdir / "a=b.csv").write_text("agent,game,score\nc,pong,1\n")
    result, notes = run_comparison("first=t.csv", "theirs=agent57", "t.csv", "a=b.csv")
    assert [agent["agent"] for agent in result.tables["agents"]] == ["first", "theirs", "a", "c"]
    assert PROTOCOL_MISMATCH_NOTE in notes
    assert "s.csv contains 2" in get_error("x=s.csv")[0]
    assert get_error("x=xyzzy")[0] == "unknown agent 'xyzzy'"
    result, _ = run_comparison("=agent57")
    assert [agent["agent"] for agent in result.tables["agents"]] == ["agent57"]


def test_compare_notes_evaluations_with_different_settings() -> None:
    rows = [{"game": "pong", "score": 1, "scores": [1]}]
    write_evaluation("one", rows)
    write_evaluation("two", rows)
    text = (
        Path("two/result.json")
        .read_text()
        .replace("evaluated with protocol A", "evaluated with protocol B")
    )
    _, notes = run_comparison("one", "b=two")
    assert not any("different settings" in note for note in notes)
    Path("two/result.json").write_text(text)
    _, notes = run_comparison("one", "b=two")
    origins = "evaluated with protocol A; evaluated with protocol B"
    assert f"the evaluations used different settings: {origins}" in notes


def test_compare_keeps_agents_in_argument_order() -> None:
    result, notes = run_comparison("muzero", "s.csv", "agent57")
    agents = result.tables["agents"]
    assert [agent["agent"] for agent in agents] == ["muzero", "a", "b", "agent57"]
    assert len(result.tables["improvement"]) == 12
    assert notes.count(PROTOCOL_MISMATCH_NOTE) == 1


def test_compare_omits_protocol_note_without_published_agents() -> None:
    _, notes = run_comparison("s.csv")
    assert PROTOCOL_MISMATCH_NOTE not in notes


@pytest.mark.parametrize("status", ["failed", "interrupted", "unfinished"])
def test_compare_rejects_incomplete_evaluation(status: Any) -> None:
    write_evaluation("run", [], status=status)
    message, hint = get_error("run")
    assert "run is not complete" in message
    assert status == "unfinished" or status in message
    assert "`mlscale runs resume run`" in str(hint)


def test_compare_rejects_run_of_other_study() -> None:
    open_run("atari.games", GamesConfig(), out=Path("run")).finish(Result(study="atari.games"))
    assert "atari.games, not an evaluation" in get_error("run")[0]


def test_compare_rejects_empty_directory(workdir: Path) -> None:
    (workdir / "empty").mkdir()
    assert get_error("empty")[0] == "empty contains no score tables"


@pytest.mark.parametrize(
    ("name", "message", "hint"),
    [
        ("agnet57", "unknown agent 'agnet57'", "did you mean 'agent57'?"),
        ("xyzzy", "unknown agent 'xyzzy'", "`mlscale atari agents`"),
        ("nosuch.csv", "unknown agent 'nosuch.csv'", "`mlscale atari agents`"),
        (
            "random",
            "'random' has no published scores",
            "`mlscale atari eval --agent random --out DIR`",
        ),
    ],
)
def test_compare_rejects_names_without_scores(name: str, message: str, hint: str) -> None:
    actual_message, actual_hint = get_error(name)
    assert message in actual_message
    assert hint in str(actual_hint)


def test_compare_rejects_duplicate_agent_names(workdir: Path) -> None:
    (workdir / "t.csv").write_text("agent,game,score\na,pong,1\n")
    message, hint = get_error("s.csv", "t.csv")
    assert message == "duplicate agent name 'a'"
    assert "LABEL=NAME" in str(hint)
    assert get_error("agent57", "Agent-57")[0] == "duplicate agent name 'agent57'"
    with pytest.raises(UserError, match="'agent57' is listed twice"):
        CompareConfig(agents=("agent57", "agent57"))


def test_compare_handles_all_published_agents() -> None:
    names = [agent.id for agent in load_published_agents()]
    result, _ = run_comparison(*names)
    assert [agent["agent"] for agent in result.tables["agents"]] == names
    pairs = {(row["x"], row["y"]): row["probability"] for row in result.tables["improvement"]}
    assert len(pairs) == 16 * 15
    assert all(p + pairs[y, x] == pytest.approx(1) for (x, y), p in pairs.items())
    assert json.loads(json.dumps(result.tables["agents"]))  # plain data
    assert np.isfinite(list(pairs.values())).all()


def test_compare_uses_stored_scores_of_bundled_agent():
    stored = read_manifest()["dqn_mbe"]
    config = CompareConfig(agents=("dqn_mbe", "rainbow"), games="assault,pong", report=False)
    run = make_compare_run(config)
    agent = compare.run_compare(config, run).tables["agents"][0]
    scores = {row["game"]: row["score"] for row in agent["games"]}
    assert scores == {game: stored[game]["evaluation"]["mean"] for game in ("assault", "pong")}
    assert agent["frames"] == (stored["assault"]["frames"] + stored["pong"]["frames"]) / 2
    assert "one training run per game of 10M frames (Assault: 37M)" in run.notes[0]
    (bounds,) = (note for note in run.notes if "lower bounds" in note)
    assert "Atlantis" not in bounds
    assert "Assault" in bounds
    assert "Pong" not in bounds
    assert PROTOCOL_MISMATCH_NOTE in run.notes


@pytest.mark.parametrize(("games", "num_games"), [("", 2), ("atari57", 57)])
def test_compare_scores_references_on_the_games_of_own_agents(games, num_games):
    config = CompareConfig(agents=("s.csv", "dqn_mbe", "rainbow"), games=games, report=False)
    agents = compare.run_compare(config, make_compare_run(config)).tables["agents"]
    assert [len(agent["games"]) for agent in agents] == [1, 1, num_games, num_games]
    assert [agent["score_columns"] for agent in agents] == [["score"], ["score"], [], []]


@pytest.mark.parametrize(("games", "is_bound"), [("assault,pong", True), ("alien,pong", False)])
def test_comparison_table_marks_a_mean_with_stopped_episodes(games, is_bound):
    config = CompareConfig(agents=("dqn_mbe", "rainbow"), games=games, report=False)
    agents = compare.run_compare(config, make_compare_run(config)).tables["agents"]
    bundled, published = build_comparison_table(agents, HWRNS_SCALE, show_bounds=True).rows
    mean = agents[0]["aggregates"]["hwrns_mean"]["value"]
    assert bundled[3] == (f"≥ {100 * mean:.2f}" if is_bound else mean)
    assert "≥" not in str(published)


def test_default_games_note_gives_own_figures_only_for_the_whole_benchmark():
    games = get_benchmark_games()
    half_of_record = {
        game.rom_id: StoredScore((game.random + (game.record or 0)) / 2, "saber", False)
        for game in games
    }
    complete = dataclasses.replace(DQN_MBE, stored_scores=half_of_record)
    assert "a mean HWRNS of 50.0% and a median of 50.0%" in describe_default_games(complete)
    half_of_record["zaxxon"] = StoredScore(half_of_record["zaxxon"].mean, "saber", True)
    assert "a mean HWRNS of at least 50.0%" in describe_default_games(complete)
    del half_of_record["zaxxon"]
    rainbow = run_comparison("rainbow")[0].tables["agents"][0]["aggregates"]["hwrns_median"]
    assert describe_default_games(complete).endswith(f"and {rainbow['value']:.1%} on all")
