"""Tests for `atari eval` of a study's runs, and for scoring and comparing its result."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.engine.jobs import JobFinished, JobRecorded
from mlscale.core.errors import UserError
from mlscale.core.runs.opening import open_run
from mlscale.core.runs.results import Result
from mlscale.core.seeding import make_rng
from mlscale.rl.atari import evaluate
from mlscale.rl.dqn.atari.study.config import AtariStudyConfig
from mlscale.rl.dqn.atari.trained import read_trained_checkpoint

AGENTS = ("dqn", "dqn_mbe")
GAMES = ("breakout", "pong")


class ScriptedEngine:
    """Gives each episode a score that depends on the weights and the seed, without an emulator."""

    device = "cpu"
    is_remote = False

    def __init__(self):
        self.played = []

    def run(self, work, jobs, finished):
        for job in jobs:
            (checkpoint,) = map(Path, job.payload["checkpoints"])
            self.played.append(checkpoint.parents[1].name)
            rng = make_rng(job.payload["seed"], read_trained_checkpoint(checkpoint).sha256)
            names = {
                key: job.payload[key] for key in ("game", "seed", "policy") if key in job.payload
            }
            for episode in range(job.payload["episodes"]):
                outcome = {"score": int(rng.integers(20)), "frames": 100, "end": "game over"}
                yield JobRecorded(job, {**names, "episode": episode, **outcome})
            yield JobFinished(job)


@pytest.fixture(autouse=True)
def engine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scripted = ScriptedEngine()
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: scripted)
    return scripted


@pytest.fixture
def write_study(train_run):
    def write(agents=AGENTS, games=GAMES, seeds=2, steps=100):
        config = AtariStudyConfig(
            games=",".join(games), agents=agents, seeds=seeds, frames=4 * steps
        )
        if Path("study").exists():
            Path("study").rename("earlier")
        open_run("atari.study", config, out=Path("study")).finish(Result(study="atari.study"))
        shutil.rmtree("earlier", ignore_errors=True)
        for agent in agents:
            for game in games:
                for seed in range(seeds):
                    number = 100 * AGENTS.index(agent) + 10 * GAMES.index(game) + seed
                    settings = {"agent": agent, "game": game, "seed": seed, "network": "compact"}
                    settings |= {"steps": (steps,), "frames": 4 * steps}
                    train_run(f"study/{game}-{agent}-s{seed}", network_seed=number, **settings)

    return write


def run_eval(ckpt="study", **options):
    return mlscale.run("atari.eval", ckpt=ckpt, episodes=3, report=False, quiet=True, **options)


def get_scores(result):
    return {
        (agent["agent"], row["game"]): row["scores"]
        for agent in result.tables["agents"]
        for row in agent["games"]
    }


def test_eval_of_study_equals_evaluations_of_its_runs(write_study):
    write_study()
    result = run_eval(out="ev", seeds=2, require="dqn_mbe/hwrns_mean>-1")
    expected = {
        (agent, game): [
            run_eval(f"study/{game}-{agent}-s{seed}", seeds=2).metrics[f"score_{game}"].value
            for seed in range(2)
        ]
        for agent in AGENTS
        for game in GAMES
    }
    assert get_scores(result).keys() == expected.keys()
    for key, scores in get_scores(result).items():
        assert scores == pytest.approx(expected[key])
    assert get_scores(run_eval(agent="dqn", games="pong", seeds=2)) == {
        ("dqn", "pong"): get_scores(result)["dqn", "pong"]
    }
    compared = mlscale.run("atari.compare", agents=["ev", "rainbow"], report=False)
    frames = {agent["agent"]: agent["frames"] for agent in compared.tables["agents"]}
    assert frames == {"dqn": 400, "dqn_mbe": 400, "rainbow": 200_000_000}
    assert compared.metrics["dqn/hwrns_iqm"] == result.metrics["dqn/hwrns_iqm"]
    scored = mlscale.run("atari.score", file="ev", report=False)
    assert [agent["frames"] for agent in scored.tables["agents"]] == [400, 400]
    for key, scores in get_scores(scored).items():
        assert scores == pytest.approx(expected[key])
    with pytest.raises(UserError, match="several agents"):
        mlscale.run("atari.score", file="ev", merge_as="mine")


def test_eval_of_grown_study_plays_only_new_runs(write_study, engine):
    write_study(agents=("dqn",), games=("pong",), seeds=1)
    run_eval(out="ev")
    write_study(games=("pong",))
    grown = run_eval(out="ev")
    assert sorted(engine.played) == [f"pong-{agent}-s{seed}" for agent in AGENTS for seed in (0, 1)]
    assert grown.tables == run_eval(out="fresh").tables


@pytest.mark.parametrize("seeds", [1, 2])
def test_eval_of_study_with_more_frames_plays_the_new_weights(write_study, engine, seeds):
    write_study(agents=("dqn",), games=("pong",), seeds=seeds)
    run_eval(out="ev")
    records = Path("ev/metrics.jsonl")
    if seeds == 1:  # as stored by an evaluation of the training run's own copy
        records.write_text(re.sub(r'"policy": "\w+", ', "", records.read_text()))
    write_study(agents=("dqn",), games=("pong",), seeds=seeds, steps=200)
    run_eval(out="ev")
    repeated = run_eval(out="ev")
    assert len(engine.played) == 2 * seeds
    assert repeated.tables["agents"][0]["frames"] == 800
    assert repeated.tables == run_eval(out="fresh").tables


def test_eval_of_study_skips_unfinished_and_leftover_runs(write_study, train_run, engine):
    write_study(agents=("dqn",), games=("pong",), seeds=3)
    settings = {"agent": "dqn", "network": "compact"}
    shutil.rmtree("study/pong-dqn-s1")
    train_run("study/pong-dqn-s1", seed=1, steps=(50,), status="interrupted", **settings)
    train_run("study/pong-dqn-s7", seed=7, **settings)
    result = run_eval()
    assert engine.played == ["pong-dqn-s0", "pong-dqn-s2"]
    assert any("dqn on pong with seed 1" in note for note in result.notes)
    with pytest.raises(UserError, match="not 'dqn_rnd'"):
        run_eval(agent="dqn_rnd")


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({}, "both have seed 0"),
        ({"seed": 1, "num_envs": 2}, "num_envs"),
        ({"seed": 1, "steps": (50,)}, "trained frames"),
    ],
)
def test_eval_rejects_runs_that_are_not_seeds_of_one_agent(train_run, changes, cause):
    runs = [train_run("a", network="compact"), train_run("b", network="compact", **changes)]
    with pytest.raises(UserError, match=cause):
        run_eval(runs)


def test_watch_of_study_with_several_agents_names_agent_flag(write_study):
    write_study(games=("pong",), seeds=1)
    with pytest.raises(UserError, match="several agents") as error:
        mlscale.run("atari.watch", ckpt="study")
    assert "--agent dqn" in error.value.hint


def test_evaluations_of_training_seeds_can_be_merged_and_compared(write_study, capsys):
    write_study(agents=("dqn",), games=("pong",))
    for seed, name in enumerate("ba"):
        run_eval(f"study/pong-dqn-s{seed}", out=f"evals/{name}")
    capsys.readouterr()
    assert run_command(["atari", "score", "evals"]) == 2
    assert "--merge-as" in capsys.readouterr().err
    for inputs in (["evals"], ["evals/a", "evals/b"]):
        assert run_command(["atari", "compare", *inputs, "rainbow"]) == 2
        assert "mlscale atari score DIR --merge-as" in " ".join(capsys.readouterr().err.split())
    mlscale.run("atari.score", file="evals", merge_as="dqn", out="merged", report=False)
    compared = mlscale.run("atari.compare", agents=["merged", "rainbow"], report=False)
    assert get_scores(compared)["dqn", "pong"] == get_scores(run_eval())["dqn", "pong"]
    assert compared.tables["agents"][0]["frames"] == 400


def test_compare_keeps_uncounted_record_of_score_run():
    Path("scores.csv").write_text("agent,game,seed,score\nmine,skiing,0,-67\nmine,skiing,1,-70\n")
    mlscale.run("atari.score", file="scores.csv", out="scored", report=False)
    compared = mlscale.run("atari.compare", agents=["scored", "rainbow"], report=False)
    assert compared.metrics["mine/records_broken"].value == 0
    document = json.loads(Path("scored/result.json").read_text())
    del document["tables"]["agents"][0]["games"][0]["scores"]
    Path("scored/result.json").write_text(json.dumps(document))
    with pytest.raises(UserError, match="score of each seed"):
        mlscale.run("atari.compare", agents=["scored", "rainbow"])


def test_noise_of_study_evaluation_comes_from_episodes_or_training_runs(write_study, train_run):
    def check(run):
        return mlscale.run("runs.check", run=run, baseline="base", tolerance="noise")

    write_study(games=("pong",), seeds=3)
    baseline = run_eval(out="base")
    run_eval(out="reseeded", seed=1)
    assert check("reseeded").protocol["noise"] == "episodes"
    retrained = [
        train_run(f"{agent}{seed}", agent=agent, seed=seed, network="compact", network_seed=seed)
        for agent in AGENTS
        for seed in (5, 6, 7)
    ]
    other = run_eval(retrained, out="retrained")
    result = mlscale.run(
        "runs.check", run="retrained", baseline="base", tolerance="noise", only="dqn/score_pong"
    )
    assert result.protocol["noise"] == "training runs"
    variances = [np.var(get_scores(item)["dqn", "pong"], ddof=1) for item in (baseline, other)]
    t_margin = 2.132 * np.sqrt(sum(variances) / 3)  # one-sided, with 4 degrees of freedom
    (gate,) = result.gates
    assert gate["baseline"] - gate["threshold"] == pytest.approx(t_margin, rel=0.1)
