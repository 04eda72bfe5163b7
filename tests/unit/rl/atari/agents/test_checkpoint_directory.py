"""A directory of checkpoints is one agent, whose seeds are its training runs."""

import itertools
import json
import zipfile
from pathlib import Path

import pytest
import torch
from inline_engine import InlineEngine
from torch import nn
from torch_features import requires_refused_legacy_format, requires_safe_legacy_format

import mlscale
from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.core.runs.migration.documents import migrate_result
from mlscale.core.runs.opening import open_run
from mlscale.rl.atari import evaluate
from mlscale.rl.atari.agents import checkpoint_paths
from mlscale.rl.atari.agents.checkpoint_paths import (
    CheckpointParser,
    check_one_agent,
    choose_checkpoints,
)
from mlscale.rl.atari.compare import run_compare
from mlscale.rl.atari.config import CompareConfig, EvalConfig, ScoreConfig
from mlscale.rl.atari.scores.table import read_scores


@pytest.fixture(autouse=True)
def workdir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(evaluate, "make_engine", lambda *_, **__: InlineEngine())


def choose(names, choice="last"):
    root = Path("logs")
    checkpoints = [CheckpointParser(root).parse(root / name) for name in names.split()]
    chosen = choose_checkpoints(checkpoints, choice)
    check_one_agent(list(chosen.values()))
    return {seed: item.path.relative_to(root).as_posix() for seed, item in chosen.items()}


@pytest.mark.parametrize(
    ("expected", "others"),
    [
        ({3: "pong/seed3/ckpt/epoch_20.pt"}, "pong/seed3/ckpt/epoch_9.pt pong/seed3/best.pt"),
        ({3: "pong/seed3/model_20.pt"}, "pong/seed3/model_9.pt"),
        ({3: "pong_s3/step_20/model.pt"}, "pong_s3/step_9/model.pt"),
        ({0: "pong/step_50000000.pt"}, "pong/step_20000000.pt pong/step_20100101.pt"),
        ({0: "pong/model_50000000.pt"}, "pong/model_20000000.pt"),
        ({0: "pong/2000000000_frames.pt"}, "pong/1500000000_frames.pt"),
        ({1: "dqn_pong_1.pt", 2: "dqn_pong_2.pt"}, ""),
        ({0: "dqn_pong_1M.pt"}, "dqn_pong_500k.pt dqn_pong_20000.pt"),
        ({100: "pong_seed_100_final.pt"}, "pong_seed_100_5000_steps.pt"),
        ({100: "pong_seed_100_steps_90.pt"}, "pong_seed_100_steps_8.pt"),
        ({0: "pong/2024-01-01_10-00/a.pt", 1: "pong/2024-01-02_10-00/a.pt"}, ""),
        (
            {2: "ALE/Pong-v5__c51__2__1700000000/c51.cleanrl_model"},
            "ALE/Pong-v5__c51__2__1700000000/c51-offline-500000.cleanrl_model",
        ),
    ],
)
def test_choose_checkpoints_takes_the_last_of_each_run(expected, others):
    assert choose(f"{' '.join(expected.values())} {others}") == expected


def test_choose_checkpoints_reads_seed_and_steps_of_stable_baselines3():
    run = Path("logs/dqn/PongNoFrameskip-v4_1")
    run.mkdir(parents=True)
    steps = {"best_model": 50, "rl_model_100_steps": 100, "PongNoFrameskip-v4": 100}
    for name, step in steps.items():
        with zipfile.ZipFile(run / f"{name}.zip", "w") as archive:
            archive.writestr("data", json.dumps({"seed": 77, "num_timesteps": step}))
            archive.writestr("policy.pth", "")
    prefix = "dqn/PongNoFrameskip-v4_1"
    names = " ".join(f"{prefix}/{name}.zip" for name in steps)
    assert choose(names) == {77: f"{prefix}/PongNoFrameskip-v4.zip"}
    assert choose(names, "best") == {77: f"{prefix}/best_model.zip"}


@pytest.mark.parametrize(
    ("names", "choice", "cause"),
    [
        ("dqn/pong_seed1.pt ppo/pong_seed2.pt", "last", "dqn, ppo"),
        ("pong_lr0.1_seed1.pt pong_lr0.2_seed2.pt", "last", "lr0.1, lr0.2"),
        ("pong_seed1.pt pong_dueling_seed2.pt", "last", "dueling"),
        ("dqn_pong_seed1.pt ppo_pong_seed1_step5.pt", "last", "different agents"),
        ("pong/seed1/a.pt pong/seed1/b.pt", "last", "could both be"),
        ("pong_50.pt pong_100.pt", "last", "seeds or training steps"),
        ("pong/seed1/model.pt", "best", "no checkpoint with 'best'"),
        ("Pong-v4__a__1__1700000000/a.pt Pong-v4__a__1__1700000009/a.pt", "last", "with seed 1"),
    ],
)
def test_choose_checkpoints_rejects_what_is_not_determined(names, choice, cause):
    with pytest.raises(UserError, match=cause):
        choose(names, choice)


def save_policy(name, action):
    """Save a Freeway network that always takes one action."""
    layers = [nn.Conv2d(4, 1, 8), nn.Conv2d(1, 1, 4), nn.Conv2d(1, 1, 3), nn.Linear(49, 2)]
    network = nn.Sequential(*layers, nn.Linear(2, 3))
    network[-1].bias.data[action] = 100
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    torch.save(network.state_dict(), name)


def run_eval(agent, out, **options):
    config = EvalConfig(agent=agent, episodes=1, max_frames=600, report=False, **options)
    run = open_run("atari.eval", config, out=Path(out))
    result = evaluate.run(config, run)
    run.finish(result)
    return result.tables["agents"][0], run.notes


def test_directory_and_merged_evaluations_give_the_same_training_runs():
    for seed, action in ((4, 1), (5, 0)):
        save_policy(f"rainbow/freeway_seed{seed}.pt", action)
        run_eval(f"rainbow/freeway_seed{seed}.pt", f"evals/{'ab'[seed - 4]}", seed=seed)
    agent, notes = run_eval("./rainbow", "whole")
    scores = agent["games"][0]["scores"]
    assert (agent["agent"], scores[0] > 0, scores[1]) == ("rainbow", True, 0)
    assert "Freeway, seed 5: freeway_seed5.pt" in notes

    assert any("--merge-as" in note for note in read_scores(Path("evals")).notes)
    for path in ("evals", "whole"):
        table = read_scores(Path(path), merge_as="mine")
        assert {a.agent: a.scores["freeway"].tolist() for a in table.agents} == {"mine": scores}
        assert any(note.startswith("Freeway, seed 5: ") for note in table.notes)

    run_eval("rainbow/freeway_seed4.pt", "evals/again", seed=9)
    with pytest.raises(UserError, match="same training run"):
        read_scores(Path("evals"), merge_as="mine")

    seeds = {"a": 1, "evals/b": 2, "ag*": 0}
    table = read_scores(Path("evals"), merge_as="mine", training_seeds=seeds)
    assert table.agents[0].scores["freeway"].tolist() == scores
    assert any("has the same weights" in note for note in table.notes)
    for path, seeds in (("evals", {"c": 1}), ("evals", {"a": 1, "a*": 2}), ("whole", {"whole": 1})):
        with pytest.raises(UserError, match="--training-seeds"):
            read_scores(Path(path), merge_as="mine", training_seeds=seeds)


@pytest.mark.parametrize(
    ("merge_as", "entries"), [("", ("a=1",)), ("m", ("1",)), ("m", ("a=b",)), ("m", ("a=1", "a=2"))]
)
def test_score_config_rejects_invalid_training_seeds(merge_as, entries):
    with pytest.raises(UserError, match="--training-seeds"):
        ScoreConfig(file=Path("evals"), merge_as=merge_as, training_seeds=entries)


def test_directory_with_one_run_plays_the_seeds_of_its_file_and_names_skipped_checkpoints():
    save_policy("logs/freeway_100_steps.pt", 0)
    save_policy("logs/freeway_200_steps.pt", 1)
    from_file, _ = run_eval("logs/freeway_200_steps.pt", "file", seeds=3)
    agent, notes = run_eval("./logs", "directory", seeds=3)
    assert agent["games"][0]["scores"] == from_file["games"][0]["scores"]
    assert agent["games"][0]["seeds"] == 3
    assert any("1 other checkpoint" in note and "atari compare" in note for note in notes)

    save_policy("logs/freeway_seed7.pt", 1)
    with pytest.raises(UserError, match="--seeds does not apply"):
        run_eval("./logs", "two_runs", seeds=3)


@pytest.mark.parametrize("name", ["model.zip", "model.pt"])
def test_compare_suggests_evaluating_a_policy_file_first(name):
    with zipfile.ZipFile(name, "w") as archive:
        archive.writestr("data", "{}")
        archive.writestr("policy.pth", "")
    config = CompareConfig(agents=(name, "rainbow"))
    with pytest.raises(UserError, match=name) as caught:
        run_compare(config, open_run("atari.compare", config, out=Path("out")))
    assert "atari eval --agent FILE" in caught.value.hint


def test_choose_checkpoints_asks_if_a_starting_point_would_be_the_last():
    with pytest.raises(UserError, match=r"model-initial\.pt"):
        choose("pong/model-initial.pt pong/model-checkpoint-10000000.pt")
    assert choose("pong/model-initial.pt") == {0: "pong/model-initial.pt"}
    assert choose("pong/model.pt pong/model-checkpoint-1000.pt") == {0: "pong/model.pt"}


def test_select_checkpoint_all_gives_each_checkpoints_own_score():
    for step, action in ((100, 0), (200, 1), (300, 2)):
        save_policy(f"logs/freeway_{step}_steps.pth.tar", action)
    scores = [
        run_eval(f"logs/freeway_{step}_steps.pth.tar", f"at{step}")[0]["games"][0]["score"]
        for step in (100, 200, 300)
    ]
    config = EvalConfig(
        agent="./logs", select_checkpoint="all", episodes=1, max_frames=600, report=False
    )
    result = evaluate.run(config, open_run("atari.eval", config, out=Path("all")))
    (curve,) = result.tables["learning_curves"]["games"]
    assert (curve["steps"], curve["score"]) == ([100, 200, 300], scores)
    earlier = {"learning_curves": {"unit": "steps", "games": [{"frames": [100, 200]}]}}
    migrated = migrate_result({"study": "atari.eval", "tables": earlier}, Path("result.json"))
    assert migrated["tables"]["learning_curves"]["games"] == [{"steps": [100, 200]}]
    assert scores[1] > scores[2] == result.metrics["score_freeway"].value


@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        ((1,), "At the last checkpoint (freeway_seed1_200_steps.pt), the agent"),
        ((1, 2), "At the last checkpoint of each training run, the agent"),
    ],
)
def test_select_checkpoint_all_names_the_checkpoint_of_its_answer(seeds, expected):
    for seed, step in itertools.product(seeds, (100, 200)):
        save_policy(f"logs/freeway_seed{seed}_{step}_steps.pt", 1)
    flags = "--select-checkpoint all --episodes 1 --max-frames 40 --no-report --out all"
    assert run_command(f"atari eval --agent ./logs {flags}".split()) == 0
    assert mlscale.load_result("all").answer.startswith(expected)


@requires_refused_legacy_format
def test_state_dict_in_legacy_format_requires_trust():
    torch.save({"w": torch.zeros(1)}, "policy.pt", _use_new_zipfile_serialization=False)
    with pytest.raises(UserError, match=r"policy\.pt.*before PyTorch 1\.6") as caught:
        run_eval("policy.pt", "out")
    assert "--trust" in caught.value.hint


@pytest.mark.parametrize(
    "is_legacy", [False, pytest.param(True, marks=requires_safe_legacy_format)]
)
def test_tianshou_state_dict_is_recognized_by_content_and_points_to_env(is_legacy):
    weights = {"model_old.net.0.weight": torch.zeros(1)}
    torch.save(weights, "policy.dat", _use_new_zipfile_serialization=not is_legacy)
    with pytest.raises(UserError, match="pixel range") as caught:
        run_eval("policy.dat", "out")
    assert "--env" in caught.value.hint
    Path("page.dat").write_text("<html>")
    with pytest.raises(UserError, match="web page"):
        run_eval("page.dat", "out2")


def test_checkpoint_parser_reads_each_directory_once(monkeypatch):
    directories = []
    monkeypatch.setattr(
        checkpoint_paths, "read_settings", lambda path: directories.append(path.as_posix()) or {}
    )
    parser = CheckpointParser(Path("logs"))
    for step in range(1, 6):
        parser.parse(Path(f"logs/pong/model{step}.pt"))
    assert directories == ["logs/pong", "logs"]
