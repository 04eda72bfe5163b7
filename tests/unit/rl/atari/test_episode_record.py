"""The record of an episode, as `atari eval` stores and reads it."""

import dataclasses
import json

from scripted_evaluation import ScriptedEngine, make_config, make_record, run_evaluation

from mlscale.core.runs.opening import open_run
from mlscale.core.runs.stored import read_run
from mlscale.rl.atari.episode_record import EpisodeRecord, read_played_episodes
from mlscale.rl.atari.user_env.settings import EnvSettings


def test_read_played_episodes_returns_conditions_and_seeds(monkeypatch, tmp_path):
    played = make_record("pong", 0, 0, -3, end="frame cap", emulator_seed=7, agent_seed=8)
    config = make_config(games="pong", episodes=1, max_frames=40)
    run = open_run("atari.eval", config, out=tmp_path / "run")
    run.finish(run_evaluation(monkeypatch, ScriptedEngine(pong__0=[played]), config, run))
    (episode,) = read_played_episodes(read_run(tmp_path / "run"))
    assert episode == EpisodeRecord(**played, protocol="saber, cap 40")
    assert (episode.is_truncated, episode.variant) == (True, "")


def test_episode_record_takes_mode_and_difficulty_from_the_environment():
    settings = EnvSettings(sticky_prob=0, action_set="full", frame_skip=4, mode=0, difficulty=1)
    played = make_record("pong", 0, 0, env_settings=json.dumps(dataclasses.asdict(settings)))
    assert EpisodeRecord.from_played(played).variant == "mode 0, difficulty 1"
