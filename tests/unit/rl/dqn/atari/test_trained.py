"""Tests for loading agents from `atari train` runs: checkpoint selection and validation."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.rl.atari.agents.base import Task
from mlscale.rl.atari.agents.network_agent import SamplingAgent
from mlscale.rl.atari.agents.registry import find_agent
from mlscale.rl.atari.config import EvalConfig
from mlscale.rl.atari.play.jobs import make_eval_jobs, run_eval_job
from mlscale.rl.dqn.atari.trained import make_agent_from_runs, read_trained_checkpoint

MakeRun = Callable[..., Path]


def get_load_error(*paths: Path) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        make_agent_from_runs(paths)
    return caught.value.message, caught.value.hint


def test_read_trained_checkpoint_defaults_to_latest_step(train_run: MakeRun) -> None:
    path = train_run(steps=(100, 200), frames=800)
    newest, earlier = (
        read_trained_checkpoint(path),
        read_trained_checkpoint(path / "checkpoints" / "100"),
    )
    assert (newest.step, newest.trained_frames, newest.run) == (200, 800, path)
    assert (earlier.step, earlier.trained_frames, earlier.run) == (100, 400, path)
    assert newest.sha256 != earlier.sha256
    assert read_trained_checkpoint(path / "checkpoints" / "200").sha256 == newest.sha256


def test_make_agent_from_runs_combines_runs_of_two_games(train_run: MakeRun) -> None:
    pong, alien = train_run("p"), train_run("a", game="ALE/Alien-v5", steps=(50,), frames=800)
    entry = make_agent_from_runs([pong, alien])
    assert (entry.name, entry.games, entry.uses_torch) == ("dqn_mbe", ("pong", "alien"), True)
    assert entry.train_frames is None  # they differ
    assert entry.get_train_frames(["alien"]) == 200
    assert entry.note == (
        "dqn_mbe uses the checkpoints for pong after 400 frames, alien after 200 frames; weights "
        "are rounded to float16, like the bundled ones"
    )
    assert entry.checkpoints == {
        "pong": pong / "checkpoints" / "100",
        "alien": alien / "checkpoints" / "50",
    }
    assert entry.weights["alien"] == {
        "sha256": read_trained_checkpoint(alien).sha256,
        "run": alien.as_posix(),
        "step": 50,
        "frames": 200,
        "seed": 0,
    }
    assert make_agent_from_runs([pong]).train_frames == 400
    agent = entry.factory(Task(game="alien", action_ids=tuple(range(18))))
    assert isinstance(agent, SamplingAgent)


def test_make_agent_from_runs_uses_action_set_of_training_protocol(train_run: MakeRun) -> None:
    entry = make_agent_from_runs([train_run(protocol="v5")])
    entry.factory(Task(game="pong", action_ids=(0, 1, 3, 4, 11, 12)))
    with pytest.raises(UserError, match="were trained with 6 actions") as caught:
        entry.factory(Task(game="pong", action_ids=tuple(range(18))))
    assert caught.value.hint == "use --protocol nature or atari100k or v5"


def test_make_agent_from_runs_rejects_conflicting_or_unreadable_runs(
    train_run: MakeRun, tmp_path: Path
) -> None:
    pong, again = train_run("p"), train_run("again")
    other, empty = train_run("o", agent="dqn", game="alien"), train_run("e", steps=())
    assert "more than one run was trained on pong" in get_load_error(pong, again)[0]
    assert "different agents: dqn, dqn_mbe" in get_load_error(pong, other)[0]
    assert f"{empty} has no checkpoint" in get_load_error(empty)[0]
    missing = pong / "checkpoints" / "7"
    assert str(missing) in get_load_error(missing)[0]
    config = json.loads((again / "config.json").read_text())
    del config["network"]
    (again / "config.json").write_text(json.dumps(config))
    assert f"{again / 'config.json'} is missing the key 'network'" in get_load_error(again)[0]
    tensors = pong / "checkpoints" / "100" / "tensors.safetensors"
    tensors.write_bytes(tensors.read_bytes()[:100])
    assert str(tensors.parent) in get_load_error(pong)[0]


def test_find_agent_resolves_training_runs_and_checks_agent_name(train_run: MakeRun) -> None:
    path = train_run()
    for entry in (
        find_agent(str(path)),
        find_agent("", checkpoints=[path]),
        find_agent("dqn_mbe", checkpoints=[path / "checkpoints" / "100"]),
    ):
        assert (entry.name, entry.games) == ("dqn_mbe", ("pong",))
    with pytest.raises(UserError) as caught:
        find_agent("dqn", checkpoints=[path])
    assert all(text in caught.value.message for text in (str(path), "'dqn_mbe'", "'dqn'"))


def test_eval_job_uses_checkpoint_fixed_at_job_creation(train_run: MakeRun) -> None:
    path = train_run(scale=30.0)
    config = EvalConfig(ckpt=(path,), episodes=2, max_frames=200, games="pong")
    entry = find_agent("", checkpoints=config.ckpt)
    (job,) = make_eval_jobs(config, ["pong"], entry.checkpoints)
    assert json.loads(json.dumps(job.payload))["checkpoints"] == [str(path / "checkpoints" / "100")]
    (path / "checkpoints" / "100").rename(path / "checkpoints" / "101")
    with pytest.raises(UserError, match=r"checkpoints[/\\]100"):
        list(run_eval_job(job.payload, []))
    (path / "checkpoints" / "101").rename(path / "checkpoints" / "100")
    records = [event for event in run_eval_job(job.payload, []) if isinstance(event, dict)]
    assert [(record["game"], record["frames"]) for record in records] == [("pong", 200)] * 2
