"""`--env` and `RecordAtariScores` get the score of a plain loop, in every mode of every game."""

import itertools
import sys
import types

import ale_py
import atari_stacks as stacks
import gymnasium as gym
import numpy as np
import pytest
from matrix import nightly

from mlscale.rl.atari import RecordAtariScores
from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.play.async_env import EpisodeSeeds
from mlscale.rl.atari.user_env.deferred_rom import defer_rom_loading
from mlscale.rl.atari.user_env.games import PlayedGame
from mlscale.rl.atari.user_env.player import EnvPlayer
from mlscale.rl.atari.user_env.policies import Policy, UserCode
from mlscale.rl.atari.user_env.settings import match_protocol

SEED = 3


def make_policy(num_actions):
    rng = np.random.default_rng(0)
    return lambda _: int(rng.integers(num_actions))


def play_plain_loop(env, policy=None, *, reset=True):
    policy = policy or make_policy(env.action_space.n)
    if reset:
        env.reset(seed=SEED)
    score, is_done = 0, False
    while not is_done:
        _, reward, terminated, truncated, info = env.step(policy(None))
        score, is_done = score + reward, terminated or truncated
    return score, info["episode_frame_number"]


def evaluate(make_env, game, policy=None):
    code = UserCode(make_env, lambda env: Policy(policy or make_policy(env.env.action_space.n)))
    seeds = EpisodeSeeds(episode=0, emulator_seed=SEED, agent_seed=0)
    *_, played = EnvPlayer(code, game, None).play(seeds)
    return played


def check_variant(directory, game, mode, difficulty, default_mode):
    def make_env():
        options = {"mode": mode, "difficulty": difficulty, "max_num_frames_per_episode": 800}
        return ale_py.AtariEnv(game, obs_type="ram", **options)

    expected = play_plain_loop(make_env())
    recorder = RecordAtariScores(make_env(), directory, purpose="evaluation")
    play_plain_loop(recorder)
    for played in (recorder.last_game, evaluate(make_env, game)):
        assert (played.score, played.frames) == expected, (mode, difficulty)
        assert played.end in ("game over", "frame cap")
        assert played.settings.mode == (None if mode == default_mode else mode)
        assert played.settings.difficulty == (difficulty or None)


def test_other_mode_gets_the_score_of_a_plain_loop(tmp_path):
    check_variant(tmp_path, "space_invaders", 1, 1, default_mode=0)


@pytest.mark.nightly
@pytest.mark.parametrize("game", [game.rom_id for game in get_benchmark_games()])
def test_every_mode_and_difficulty_gets_the_score_of_a_plain_loop(tmp_path, game):
    ale = ale_py.AtariEnv(game).ale
    default_mode = ale.cloneState().getCurrentMode()
    for variant in itertools.product(ale.getAvailableModes(), ale.getAvailableDifficulties()):
        check_variant(tmp_path, game, *variant, default_mode)


def test_recorder_follows_resets_of_another_mode_that_it_does_not_see(tmp_path):
    env = stacks.make_ram("Pong", mode=1, max_num_frames_per_episode=300)
    env.reset(seed=0)
    env = RecordAtariScores(env.unwrapped, tmp_path, purpose="evaluation")
    for episode in range(2):
        expected = play_plain_loop(env, reset=False)
        played = env.last_game
        assert (played.score, played.frames, played.episode) == (*expected, episode)
        env.unwrapped.ale.reset_game()


def play_recorded(player, seed):
    """Return the game and the console's memory before each of its steps."""
    envs = []
    steps = player.play(EpisodeSeeds(episode=0, emulator_seed=seed, agent_seed=0), envs.append)
    return [
        step if isinstance(step, PlayedGame) else envs[0].base.ale.getRAM().tobytes()
        for step in steps
    ]


def make_player(make_env, game):
    code = UserCode(make_env, lambda env: Policy(make_policy(env.env.action_space.n)))
    return EnvPlayer(code, game, None, max_frames=200)


@pytest.mark.parametrize(
    "game", ["breakout", *(nightly(game.rom_id) for game in get_benchmark_games())]
)
def test_later_episode_loads_the_rom_once_and_equals_a_first_one(monkeypatch, game):
    def make_env():
        env = ale_py.AtariEnv(game)
        env.ale.setFloat("repeat_action_probability", 0.5)
        return env

    player = make_player(make_env, game)
    expected = play_recorded(player, SEED)
    loads = []
    load_rom = ale_py.ALEInterface.loadROM
    monkeypatch.setattr(ale_py.ALEInterface, "loadROM", lambda *args: loads.append(load_rom(*args)))
    assert play_recorded(player, SEED) == expected
    assert expected[-1].settings.sticky_prob == 0.5
    assert len(loads) == 1


def test_deferred_rom_is_loaded_with_the_constructors_settings():
    facts = {}
    for _ in range(2):
        with defer_rom_loading(facts):
            env = ale_py.AtariEnv("space_invaders", mode=1, max_num_frames_per_episode=0)
        ale = env.ale
        ale.setInt("max_num_frames_per_episode", 4)  # It has no effect until the next load.
        assert ale.cloneState().getCurrentMode() == 1
        assert not any(env.step(0)[3] for _ in range(3))
        assert ale.getInt("max_num_frames_per_episode") == 4
        assert isinstance(env.ale, ale_py.ALEInterface)


class TruncateAtLostLife(stacks.LifeEpisodes):
    def step(self, action):
        observation, reward, terminated, truncated, info = super().step(action)
        return observation, reward, False, terminated or truncated, info


class RestartAtLostLife(stacks.LifeEpisodes):
    def step(self, action):
        result = super().step(action)
        if result[2]:
            self.reset()
        return result


@pytest.mark.parametrize(
    "wrapper", [stacks.LifeEpisodes, nightly(TruncateAtLostLife), RestartAtLostLife]
)
def test_env_plays_all_lives_below_a_wrapper_that_restarts_the_game(wrapper):
    expected = play_plain_loop(stacks.make_ram("Breakout"))
    played = evaluate(lambda: wrapper(stacks.make_ram("Breakout"), continues=False), "breakout")
    assert (played.score, played.frames, played.end) == (*expected, "game over")


def test_env_ignores_terminal_on_life_loss(monkeypatch):
    opencv = types.SimpleNamespace(INTER_AREA=3, resize=lambda image, *_, **__: image[:84, :84])
    monkeypatch.setitem(sys.modules, "cv2", opencv)

    def make_env(*, terminal_on_life_loss=True):
        env = gym.make("BreakoutNoFrameskip-v4")
        return gym.wrappers.AtariPreprocessing(env, terminal_on_life_loss=terminal_on_life_loss)

    expected = play_plain_loop(make_env(terminal_on_life_loss=False), lambda _: 1)
    played = evaluate(make_env, "breakout", lambda _: 1)
    assert (played.score, played.frames, played.end) == (*expected, "game over")
    assert match_protocol([played.settings]).name == "nature"


@pytest.mark.skipif(not hasattr(gym.wrappers, "RepeatAction"), reason="needs Gymnasium 1.3")
def test_repeat_action_is_a_known_wrapper():
    def make_env():
        env = gym.wrappers.RepeatAction(stacks.make_ram("Pong", frameskip=1), 4)
        return gym.wrappers.TimeLimit(env, 10)

    settings = evaluate(make_env, "pong").settings
    assert (settings.unknown, settings.frame_skip, settings.max_frames) == ((), 4, 40)
