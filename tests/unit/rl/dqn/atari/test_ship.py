"""Tests for bundling weights: manifest contents, validation and equivalence to the run."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from atari_manifest.evaluations import compute_mean_score
from scipy import stats
from ship_atari_weights import bundle_weights, format_score_table, main

from mlscale.core.config.serialization import from_dict
from mlscale.core.errors import UserError
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari.agents.base import AgentEntry, Task
from mlscale.rl.atari.agents.registry import find_agent
from mlscale.rl.dqn.atari import shipped
from mlscale.rl.dqn.atari.config import AtariTrainConfig
from mlscale.rl.dqn.atari.presets import TRAIN_PRESETS
from mlscale.rl.dqn.atari.trained import read_trained_checkpoint

MakeRun = Callable[..., Path]
SCORES = [-21, -20, -19, -20, -15, -17, -18, -14]


@pytest.fixture
def weights_dir(tmp_path: Path) -> Path:
    return tmp_path / "weights"


@pytest.fixture
def pong_run(train_run: MakeRun) -> Path:
    return train_run("pong", seed=3)


def make_evaluation(eval_run: MakeRun, path: Path, name: str = "e", **settings: Any) -> Path:
    checkpoint = read_trained_checkpoint(path)
    settings = {"seeds": 2, "seed": 5} | settings
    return eval_run(
        name, {checkpoint.game: checkpoint.sha256}, {checkpoint.game: SCORES}, **settings
    )


def test_bundle_weights_copies_manifest_values_from_runs(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path
) -> None:
    evaluation = make_evaluation(eval_run, pong_run)
    (entry,) = bundle_weights([pong_run], [evaluation], folder=weights_dir)["dqn_mbe"].values()
    document = json.loads((weights_dir / "manifest.json").read_text())
    assert document == {"schema": "mlscale.weights/1", "agents": {"dqn_mbe": {"pong": entry}}}
    data = (weights_dir / "dqn_mbe-pong.safetensors").read_bytes()
    assert entry["file"] == "dqn_mbe-pong.safetensors"
    assert (entry["sha256"], entry["bytes"]) == (
        read_trained_checkpoint(pong_run).sha256,
        len(data),
    )
    assert (entry["network"], entry["protocol"], entry["frames"]) == ("small", "saber", 400)
    assert (entry["seed"], entry["random"]) == (3, -20.7)
    assert entry["action_ids"] == list(range(18))
    training = entry["training"]
    assert training["command"] == "mlscale atari train --preset atari100k --seed 3 --frames 400"
    assert training["config"] == read_run(pong_run).config
    assert (training["git"], training["dirty"]) == ("0123abc", False)
    assert training["final_return"]["value"] == -3.5
    evaluation_entry = entry["evaluation"]
    assert evaluation_entry["command"] == (
        "mlscale atari eval --seed 5 --agent dqn_mbe --games pong --episodes 4 --seeds 2"
    )
    assert (evaluation_entry["mean"], evaluation_entry["episodes"], evaluation_entry["seeds"]) == (
        -18.0,
        8,
        2,
    )
    assert evaluation_entry["ci95"] == list(compute_mean_score(np.array(SCORES, float))[1])  # type: ignore[arg-type]
    assert evaluation_entry["ci95"] == pytest.approx(
        list(stats.ttest_1samp(SCORES, 0).confidence_interval())
    )
    assert evaluation_entry["protocol"] == "saber"


def test_mean_score_interval_matches_normal_approximation() -> None:
    scores = np.random.default_rng(0).normal(100.0, 20.0, 400)
    mean, interval = compute_mean_score(scores)
    assert mean == pytest.approx(scores.mean())
    assert interval is not None
    half = 1.96 * scores.std() / 20
    assert interval == pytest.approx([mean - half, mean + half], abs=0.3)
    assert compute_mean_score(np.array([1.0]))[1] is None


def collect_actions(entry: AgentEntry) -> list[list[int]]:
    frames = np.random.default_rng(0).integers(0, 256, (64, 4, 84, 84), dtype=np.uint8)
    frames[:32] //= 16
    agent = entry.factory(Task(game="pong", action_ids=tuple(range(18))))
    agent.reset(64)
    for env_index in range(64):
        agent.begin(env_index, seed=env_index)  # type: ignore[attr-defined]
    return [agent.act(np.roll(frames, k, axis=2)).tolist() for k in range(4)]


def test_bundled_weights_act_like_their_training_run(
    train_run: MakeRun, eval_run: MakeRun, weights_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = train_run(scale=4.0)
    bundle_weights([path], [make_evaluation(eval_run, path)], folder=weights_dir)
    monkeypatch.setattr(
        shipped, "DQN_MBE", shipped.make_bundled_agent_entry("dqn_mbe", weights_dir)
    )
    entry = find_agent("dqn_mbe")
    assert entry.checkpoints == {}
    actions = collect_actions(entry)
    assert len({action for row in actions for action in row}) > 3
    assert actions == collect_actions(find_agent("dqn_mbe", checkpoints=[path]))


def test_bundle_weights_ignores_extra_games_in_evaluation(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path
) -> None:
    digests = {"alien": "f" * 64, "pong": read_trained_checkpoint(pong_run).sha256}
    wide = eval_run("wide", digests, {"pong": SCORES, "alien": [9] * 8}, seeds=2)
    (entry,) = bundle_weights([pong_run], [wide], folder=weights_dir)["dqn_mbe"].values()
    assert entry["evaluation"]["mean"] == -18.0
    assert entry["evaluation"]["episodes"] == 8


def test_bundle_weights_counts_episodes_stopped_at_record(pong_run, eval_run, weights_dir):
    evaluation = make_evaluation(eval_run, pong_run)
    log = evaluation / "metrics.jsonl"
    log.write_text(log.read_text().replace("game over", "score cap", 3))
    entry = bundle_weights([pong_run], [evaluation], folder=weights_dir)["dqn_mbe"]["pong"]
    assert entry["evaluation"]["stopped_episodes"] == 3


def test_bundle_weights_keeps_existing_games_unless_fresh(
    pong_run: Path, train_run: MakeRun, eval_run: MakeRun, weights_dir: Path
) -> None:
    bundle_weights([pong_run], [make_evaluation(eval_run, pong_run)], folder=weights_dir)
    alien = train_run("alien", game="alien", agent="dqn")
    second = make_evaluation(eval_run, alien, "f")
    both = bundle_weights([alien], [second], folder=weights_dir)
    assert {agent: list(games) for agent, games in both.items()} == {
        "dqn": ["alien"],
        "dqn_mbe": ["pong"],
    }
    assert shipped.read_manifest(weights_dir) == both
    assert len(list(weights_dir.glob("*.safetensors"))) == 2
    assert list(bundle_weights([alien], [second], folder=weights_dir, fresh=True)) == ["dqn"]
    assert [path.name for path in weights_dir.glob("*.safetensors")] == ["dqn-alien.safetensors"]


def test_bundle_weights_records_emulator_build_of_each_run(
    pong_run: Path, train_run: MakeRun, eval_run: MakeRun, weights_dir: Path
) -> None:
    modified = {"ale_py": "0.12.1", "build": "modified", "sha256": "a" * 64}
    official = {"ale_py": "0.12.1", "build": "official", "sha256": "b" * 64}
    evaluation = make_evaluation(eval_run, pong_run)
    (pong_run / "emulator.json").write_text(json.dumps([modified]))
    (evaluation / "emulator.json").write_text(json.dumps([official]))
    entry = bundle_weights([pong_run], [evaluation], folder=weights_dir)["dqn_mbe"]["pong"]
    assert (entry["training"]["emulator"], entry["evaluation"]["emulator"]) == (modified, official)

    # Without a record, the same weights keep their build and other weights do not inherit it.
    (pong_run / "emulator.json").unlink()
    entry = bundle_weights([pong_run], [evaluation], folder=weights_dir)["dqn_mbe"]["pong"]
    assert entry["training"]["emulator"] == modified
    retrained = train_run("retrained", scale=4.0)
    entry = bundle_weights(
        [retrained], [make_evaluation(eval_run, retrained, "f")], folder=weights_dir
    )["dqn_mbe"]
    assert entry["pong"]["training"]["emulator"]["build"] == "unknown"


def test_bundled_agents_come_from_official_wheel_and_committed_code() -> None:
    for agent, games in shipped.read_manifest().items():
        for game, entry in games.items():
            for stage, verb in (("training", "train"), ("evaluation", "eval")):
                run = entry[stage]
                assert run["emulator"]["build"] == "official", (agent, game, stage)
                assert run["emulator"]["sha256"], (agent, game, stage)
                assert run["command"].startswith(f"mlscale atari {verb} "), (agent, game, stage)
                assert run["git"], (agent, game, stage)
                assert run["dirty"] is False, (agent, game, stage)
        described = shipped.make_bundled_agent_entry(agent)
        # Stored evaluations hold these keys and resume only with the same weights.
        assert all(
            set(known) == {"sha256", "file", "frames"} for known in described.weights.values()
        )


def test_bundled_agents_were_trained_with_their_presets() -> None:
    default = dataclasses.replace(TRAIN_PRESETS["parallel"](), frames=10_000_000)
    for agent, games in shipped.read_manifest().items():
        for game, entry in games.items():
            preset = TRAIN_PRESETS[game]() if game == "assault" else default
            config = from_dict(AtariTrainConfig, entry["training"]["config"], where=game)
            assert config == dataclasses.replace(preset, agent=agent, game=game, device="cpu")


def get_bundling_error(*arguments: Any, **settings: Any) -> str:
    with pytest.raises(UserError) as caught:
        bundle_weights(*arguments, **settings)
    assert not settings["folder"].exists()
    return caught.value.message


def test_bundle_weights_rejects_invalid_training_runs(
    train_run: MakeRun, eval_run: MakeRun, weights_dir: Path
) -> None:
    half = train_run("half", status="interrupted")
    assert "interrupted" in get_bundling_error(
        [half], [make_evaluation(eval_run, half)], folder=weights_dir
    )
    short = train_run("short", steps=(50,))
    assert "200 of 400 frames" in get_bundling_error(
        [short], [make_evaluation(eval_run, short, "s")], folder=weights_dir
    )
    rnd = train_run("rnd", agent="dqn_rnd")
    assert "trained dqn_rnd" in get_bundling_error(
        [rnd], [make_evaluation(eval_run, rnd, "r")], folder=weights_dir
    )
    v5 = train_run("v5", protocol="v5")
    evaluation = make_evaluation(eval_run, v5, "v", protocol="v5")
    assert f"{v5} uses protocol v5" in get_bundling_error([v5], [evaluation], folder=weights_dir)


def test_bundle_weights_rejects_invalid_evaluations(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path
) -> None:
    sha256 = read_trained_checkpoint(pong_run).sha256
    other = eval_run("o", {"pong": "f" * 64}, {"pong": SCORES}, seeds=2)
    assert f"{other} evaluated weights that match none" in get_bundling_error(
        [pong_run], [other], folder=weights_dir
    )
    old = eval_run("old", {"pong": "f" * 64, "alien": sha256}, {"pong": SCORES}, seeds=2)
    assert f"{old} is missing episodes of alien" in get_bundling_error(
        [pong_run], [old], folder=weights_dir
    )
    assert get_bundling_error([pong_run], [], folder=weights_dir).endswith("got 0")
    twice = [make_evaluation(eval_run, pong_run, name) for name in "ab"]
    assert get_bundling_error([pong_run], twice, folder=weights_dir).endswith("got 2")
    capped = make_evaluation(eval_run, pong_run, "c", max_frames=400)
    assert "--max-frames 400" in get_bundling_error([pong_run], [capped], folder=weights_dir)
    interrupted = make_evaluation(eval_run, pong_run, "i", status="interrupted")
    assert f"{interrupted} is not complete" in get_bundling_error(
        [pong_run], [interrupted], folder=weights_dir
    )
    partial = eval_run("few", {"pong": sha256}, {"pong": SCORES[:7]}, seeds=2)
    assert f"{partial} is missing episodes of pong" in get_bundling_error(
        [pong_run], [partial], folder=weights_dir
    )
    machado = make_evaluation(eval_run, pong_run, "m", protocol="machado")
    assert f"{machado} uses protocol machado" in get_bundling_error(
        [pong_run], [machado], folder=weights_dir
    )
    bare = eval_run("bare", {}, {}, agent="random")
    assert f"{bare} does not record which weights" in get_bundling_error(
        [pong_run], [bare], folder=weights_dir
    )
    assert "atari.train, expected atari.eval" in get_bundling_error(
        [pong_run], [pong_run], folder=weights_dir
    )


@pytest.mark.parametrize("which", ["training", "evaluation"])
@pytest.mark.parametrize("environment", [{"dirty": True}, {"git": ""}])
def test_bundle_weights_rejects_uncommitted_code_unless_allowed(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path, which: str, environment: dict[str, Any]
) -> None:
    evaluation = make_evaluation(eval_run, pong_run)
    dirty = pong_run if which == "training" else evaluation
    document = json.loads((dirty / "result.json").read_text())
    document["environment"] |= environment
    (dirty / "result.json").write_text(json.dumps(document))
    assert f"{dirty} was not run from a clean" in get_bundling_error(
        [pong_run], [evaluation], folder=weights_dir
    )
    entry = bundle_weights([pong_run], [evaluation], folder=weights_dir, allow_dirty=True)[
        "dqn_mbe"
    ]["pong"]
    assert entry[which]["dirty"] == environment.get("dirty", False)


def test_bundle_weights_rejects_weights_above_size_limit(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ship_atari_weights.MAX_BUNDLE_BYTES", 100_000)
    message = get_bundling_error(
        [pong_run], [make_evaluation(eval_run, pong_run)], folder=weights_dir
    )
    assert message.endswith("100,000")


def test_bundle_weights_rejects_two_runs_of_same_agent_and_game(
    pong_run: Path, train_run: MakeRun, eval_run: MakeRun, weights_dir: Path
) -> None:
    again = train_run("again", network_seed=9)
    runs = [make_evaluation(eval_run, pong_run), make_evaluation(eval_run, again, "f")]
    assert "dqn_mbe on pong" in get_bundling_error([pong_run, again], runs, folder=weights_dir)


def test_ship_main_prints_score_table_or_error(
    pong_run: Path, eval_run: MakeRun, weights_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    evaluation = make_evaluation(eval_run, pong_run)
    arguments = [str(pong_run), "--evaluations", str(evaluation), "--output-dir", str(weights_dir)]
    assert main(arguments) == 0
    output = capsys.readouterr().out
    assert output == format_score_table(shipped.read_manifest(weights_dir))
    assert "| dqn_mbe | Pong | -18.0 | -20.1 to -15.9 " in output
    assert output.endswith("| 8 | -20.7 |\n")
    assert main([*arguments, "--protocol", "v5"]) == 2
    assert capsys.readouterr().err.startswith(f"error: {pong_run} uses protocol saber")


def test_bundle_weights_stores_config_if_no_command_line_reproduces_it(
    train_run: MakeRun, eval_run: MakeRun, weights_dir: Path
) -> None:
    from mlscale.rl.dqn.atari.config import LatentMbeConfig

    path = train_run(mbe=LatentMbeConfig(window=77))
    training = bundle_weights([path], [make_evaluation(eval_run, path)], folder=weights_dir)[
        "dqn_mbe"
    ]["pong"]
    assert training["training"]["command"] == "mlscale atari train --config CONFIG.json"
    assert training["training"]["config"]["mbe"]["window"] == 77
