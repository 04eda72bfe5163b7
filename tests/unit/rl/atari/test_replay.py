"""`atari watch` in a user's environment, and on the episodes of an evaluation."""

import json
from pathlib import Path

import pytest
from matrix import nightly

import mlscale
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.report import video
from mlscale.core.report.video import VideoInfo
from mlscale.rl.atari import watch as watch_module

pytestmark = pytest.mark.slow

CODE = """
import ale_py, gymnasium as gym, numpy as np

def make_env(game):
    env = gym.make(f"ALE/{game}-v5", obs_type="ram", frameskip=2, mode=1)
    return gym.wrappers.FrameStackObservation(env, 2)

def policy(observation):
    return np.random.randint(6)

def other(observation):
    return 0
"""
OWN = {"env": "mine.py:make_env", "agent": "mine.py:policy"}


@pytest.fixture(autouse=True)
def skip_encoding(tmp_path, monkeypatch):
    def count(path, frames, kind, fps):
        path.write_bytes(b"")
        return VideoInfo(sum(1 for _ in frames), 0)

    monkeypatch.setattr(video, "write_video", count)
    monkeypatch.setattr(watch_module, "add_frame_caption", lambda screen, _: screen)
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(CODE)


def evaluate(**options):
    defaults = {"games": "space_invaders", "episodes": 3, "max_frames": 900, "workers": 1}
    mlscale.run("atari.eval", out="eval", report=False, **(defaults | options))
    records = map(json.loads, Path("eval/metrics.jsonl").read_text().splitlines())
    return sorted(records, key=lambda record: (record["seed"], record["episode"]))


def watch(**options):
    result = mlscale.run("atari.watch", format="gif", **options)
    (episode,) = result.tables["episodes"]
    return episode, result


def is_same(episode, record):
    return episode == {name: record[name] for name in ("episode", "score", "frames", "end")}


def test_watch_repeats_episodes_of_env_only_with_approved_and_unchanged_code():
    records = evaluate(**OWN, protocol="env")
    scores = [record["score"] for record in records]
    assert len(set(scores)) > 1
    first, result = watch(**OWN, game="space_invaders", max_frames=900)
    assert is_same(first, records[0])
    assert result.tables["video"]["num_frames"] == 900 // 4 + 1 + 15
    assert watch(ckpt="eval", episode="best", trust=True)[0]["score"] == max(scores)
    assert watch(ckpt="eval", episode="worst", **OWN)[0]["score"] == min(scores)
    for named in ({}, {"agent": OWN["agent"]}, {"env": OWN["env"]}):
        with pytest.raises(UserError, match="runs code"):
            watch(ckpt="eval", episode="1", **named)
    with pytest.raises(UserError, match=r"it used mine\.py:policy"):
        watch(ckpt="eval", episode="best", agent="mine.py:other", trust=True)
    # The edit changes no score, so only the fingerprint can show it.
    Path("moved.py").write_text(f"{CODE}# edited")
    with pytest.raises(UserError, match=r"mine\.py has changed"):
        watch(ckpt="eval", episode="best", agent="moved.py:policy", trust=True)
    Path("moved.py").replace("mine.py")
    with pytest.raises(UserError, match=r"mine\.py has changed"):
        watch(ckpt="eval", episode="best", trust=True)
    Path("eval/run_manifest.json").unlink()
    Path("mine.py").write_text(CODE.replace("np.random.randint(6)", "0"))
    with pytest.raises(WorkFailed, match="cannot repeat"):
        watch(ckpt="eval", episode="best", trust=True, out="other")
    assert not list(Path("other").glob("*.gif"))


@pytest.mark.parametrize(
    "options",
    [
        {"episodes": 32, "max_frames": 700},
        nightly({"seeds": 2, "seed": 5, "protocol": "nature", "frame_skip": 3, "fire": True}),
        nightly({"episodes": 32, "stop_at_record": 0.00003}),
        nightly({"agent": "dqn_mbe", "episodes": 6, "max_frames": 3_000}),
    ],
    ids=["continued emulator", "overrides", "score cap", "network"],
)
def test_watch_repeats_the_last_episode_of_an_evaluation(options):
    records = evaluate(**{"agent": "random", **options})
    assert (records[-1]["emulator_seed"] is None) == (len(records) == 32)
    assert is_same(watch(ckpt="eval", episode=str(len(records) - 1))[0], records[-1])
    with pytest.raises(UserError, match=f"no episode {len(records)}"):
        watch(ckpt="eval", episode=str(len(records)))
    with pytest.raises(UserError, match="is an evaluation"):
        watch(ckpt="eval")
    with pytest.raises(UserError, match="--max-frames"):
        watch(ckpt="eval", episode="0", max_frames=8)


def test_watch_rejects_other_weights_than_the_evaluation_had():
    evaluate(agent="dqn_mbe", episodes=1, max_frames=40)
    watch(ckpt="eval", episode="0")
    file = Path("eval/result.json")
    played = json.loads(file.read_text())["protocol"]["weights"]["space_invaders"]["sha256"]
    for path in (file, Path("eval/metrics.jsonl")):
        path.write_text(path.read_text().replace(played[:12], "0" * 12))
    with pytest.raises(UserError, match="weights of dqn_mbe have changed"):
        watch(ckpt="eval", episode="0")
