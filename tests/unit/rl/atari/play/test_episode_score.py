"""Episode scores: counter rollover correction and the no-reward limit."""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from matrix import nightly

from mlscale.rl.atari.games import get_benchmark_games
from mlscale.rl.atari.play.episode_score import (
    MAX_STEP_REWARD_FRACTION,
    OVERFLOW_SYMBOL_SCORES,
    SCORE_COUNTER_MODULUS,
    EpisodeScore,
    correct_counter_rollover,
    remove_overflow_reward,
)
from mlscale.rl.atari.play.protocols import EVAL_PROTOCOLS

SABER = EVAL_PROTOCOLS["saber"]


def test_episode_score_accumulates_rewards_and_corrects_rollover() -> None:
    tracker = EpisodeScore("alien", SABER)  # its counter wraps at one million
    assert [tracker.update(reward, 4) for reward in (10, 0, -999_950, -20)] == [10, 0, 50, -20]
    assert tracker.score == 40


def test_episode_score_keeps_negative_reward_in_game_without_modulus() -> None:
    tracker = EpisodeScore("pong", SABER)
    assert tracker.update(-999_950, 4) == tracker.score == -999_950


def test_episode_score_is_capped_at_999_999_on_counter_overflow() -> None:
    tracker = EpisodeScore("hero", SABER)  # its overflow symbols read as 1,222,221
    tracker.update(999_900, 4)
    assert tracker.update(222_321, 8) == 99
    assert tracker.update(0, 12) == 0
    assert tracker.score == 999_999


def test_episode_score_is_stuck_after_limit_without_reward() -> None:
    tracker = EpisodeScore("pong", dataclasses.replace(SABER, stuck_frames=8))
    stuck = []
    for number, reward in enumerate((0, -1, 0, 0, 1, 0, 0)):
        tracker.update(reward, 4 * (number + 1))
        stuck.append(tracker.is_stuck)
    assert stuck == [False, False, False, True, False, False, True]
    tracker.begin()
    assert (tracker.score, tracker.frames, tracker.is_stuck) == (0, 0, False)


def test_episode_score_is_never_stuck_without_limit() -> None:
    tracker = EpisodeScore("pong", dataclasses.replace(SABER, stuck_frames=None))
    tracker.update(0, 10**9)
    assert not tracker.is_stuck


MILLION = 1_000_000


@pytest.mark.parametrize(
    ("reward", "modulus", "expected"),
    [
        (-999_950, MILLION, 50),  # 999,990 -> 40
        (-999_999, MILLION, 1),
        (-900_000, MILLION, 100_000),  # the largest corrected reward ...
        (-899_999, MILLION, -899_999),  # ... and the first that counts as a real loss
        (-500_000, MILLION, -500_000),  # a half-full counter reset to zero
        (-1_000_001, MILLION, -1_000_001),  # more than the counter holds
        (999_950, MILLION, 999_950),
        (0, MILLION, 0),
        (-99, 100, 1),
        (-1, 100, -1),
        (-199_900, 200_000, 100),
        (-999_950, 0, -999_950),
        (0, 0, 0),
        (7, 0, 7),
    ],
)
def test_rollover_correction_matches_hand_computed_rewards(reward, modulus, expected):
    assert correct_counter_rollover(reward, modulus) == expected


def test_rollover_correction_broadcasts_over_games():
    rewards_TG = [[-999_950, -99, -21], [100, -1, 21]]
    repaired_TG = correct_counter_rollover(np.array(rewards_TG, dtype=np.int32), [MILLION, 100, 0])
    np.testing.assert_array_equal(repaired_TG, [[50, 1, -21], [100, -1, 21]])


def test_rollover_correction_does_not_modify_input():
    rewards = np.array([-999_950.0, 1.0])
    correct_counter_rollover(rewards, MILLION)
    np.testing.assert_array_equal(rewards, [-999_950, 1])


def test_rollover_correction_rejects_negative_modulus():
    with pytest.raises(ValueError, match="modulus must not be negative, got -100"):
        correct_counter_rollover(1, -100)


moduli = st.sampled_from(sorted(set(SCORE_COUNTER_MODULUS.values())))


@given(st.data(), moduli)
def test_rollover_correction_recovers_true_reward_from_any_counter_value(data, modulus):
    before = data.draw(st.integers(0, modulus - 1))
    reward = data.draw(st.integers(0, int(MAX_STEP_REWARD_FRACTION * modulus)))
    assert correct_counter_rollover((before + reward) % modulus - before, modulus) == reward


@given(st.data(), moduli)
def test_rollover_correction_leaves_ordinary_rewards_unchanged(data, modulus):
    largest_loss = (1 - MAX_STEP_REWARD_FRACTION) * modulus
    reward = data.draw(st.integers(-int(largest_loss) + 1, modulus))
    assert correct_counter_rollover(reward, modulus) == reward


def test_counter_modulus_table_lists_34_benchmark_games():
    assert SCORE_COUNTER_MODULUS.keys() <= {game.rom_id for game in get_benchmark_games()}
    assert len(SCORE_COUNTER_MODULUS) == 34


def bcd(*low_to_high):
    return [(byte, shift) for byte in low_to_high for shift in (0, 4)]


# RAM location of each score digit, least significant first, as (byte address, bit offset).
SCORE_DIGIT_LOCATIONS = {
    "alien": [(byte, 3) for byte in (0x0B, 0x09, 0x07, 0x05, 0x03)],
    "amidar": bcd(0x59, 0x5A, 0x5B),
    "assault": bcd(0x02, 0x01, 0x00),
    "asterix": bcd(0x60, 0x5F, 0x5E),
    "atlantis": bcd(0x22, 0x23, 0x21),
    "bank_heist": bcd(0x5A, 0x59, 0x58),
    "battle_zone": bcd(0x1D, 0x1E),  # the emulator ignores the lowest, which is always 0
    "beam_rider": bcd(0x09, 0x0A, 0x0B),
    "berzerk": bcd(0x5F, 0x5E, 0x5D),
    "chopper_command": bcd(0x6E, 0x6C),
    "defender": [(0x1C + digit, 0) for digit in range(6)],
    "demon_attack": bcd(0x05, 0x03, 0x01),
    "frostbite": bcd(0x4A, 0x49, 0x48),
    "gopher": bcd(0x32, 0x31, 0x30),
    "gravitar": bcd(0x09, 0x08, 0x07),
    "hero": bcd(0x39, 0x38, 0x37),
    "ice_hockey": bcd(0x0A),
    "jamesbond": bcd(0x5C, 0x5D, 0x5E),
    "kangaroo": bcd(0x28, 0x27),
    "krull": bcd(0x1E, 0x1D, 0x1C),
    "kung_fu_master": bcd(0x1A, 0x19, 0x18),
    "montezuma_revenge": bcd(0x15, 0x14, 0x13),
    "ms_pacman": bcd(0x78, 0x79, 0x7A),
    "name_this_game": bcd(0x46, 0x45, 0x44),
    "phoenix": [(0x47, 4), *bcd(0x48, 0x49)],
    "qbert": bcd(0x5B, 0x5A, 0x59),
    "riverraid": [(byte, 3) for byte in (87, 85, 83, 81, 79, 77)],
    "road_runner": [(0x49 + digit, 0) for digit in range(4)],
    "seaquest": bcd(0x3A, 0x39, 0x38),
    "solaris": bcd(0x5C, 0x5D, 0x5E),
    "star_gunner": [(0x03 + digit, 0) for digit in range(4)],
    "time_pilot": bcd(0x0D, 0x0F),
    "tutankham": bcd(0x1C, 0x1A),
    "up_n_down": bcd(0x02, 0x01, 0x00),
    "venture": bcd(0x48, 0x47),
    "video_pinball": bcd(0x30, 0x32, 0x34),
    "wizard_of_wor": bcd(0x06, 0x08),
    "yars_revenge": bcd(0x62, 0x61, 0x60),
    "zaxxon": bcd(0x69, 0x68),
}
SCORE_UNITS = {"alien": 10, "phoenix": 10, "solaris": 10} | dict.fromkeys(
    [
        "atlantis",
        "battle_zone",
        "chopper_command",
        "kangaroo",
        "road_runner",
        "star_gunner",
        "time_pilot",
        "venture",
        "wizard_of_wor",
        "zaxxon",
    ],
    100,
)


def write_score(ale, game, score):
    if game == "robotank":
        ale.setRAM(0x36, score // 12)
        ale.setRAM(0x35, score % 12)
        return
    number = score // SCORE_UNITS.get(game, 1)
    for byte, shift in SCORE_DIGIT_LOCATIONS[game]:
        others = 0 if shift == 3 else int(ale.getRAM()[byte]) & ~(0xF << shift)
        ale.setRAM(byte, others | number % 10 << shift)
        number //= 10


@dataclass(frozen=True)
class RolloverOutcome:
    true_reward: float
    raw_reward: float
    game_over: bool


def start_emulator(game, seed):
    from ale_py import ALEInterface, LoggerMode, roms

    ALEInterface.setLoggerMode(LoggerMode.Error)
    ale = ALEInterface()
    ale.setInt("random_seed", 0)
    ale.setInt("frame_skip", 4)
    ale.setFloat("repeat_action_probability", 0.0)
    ale.loadROM(roms.get_rom_path(game))
    ale.reset_game()
    actions = ale.getLegalActionSet()
    rng = random.Random(seed)
    repeat_prob = {"ice_hockey": 0.9, "venture": 0.97, "zaxxon": 0.9}.get(game, 0.0)

    def choose(last):
        return last if last is not None and rng.random() < repeat_prob else rng.choice(actions)

    return ale, choose


def cross_counter_limit(game, limit, seed, max_steps=1500):
    """Find a step that scores, then replay it with the score counter just below its limit."""
    ale, choose = start_emulator(game, seed)
    action, reward, state = None, 0.0, None
    for step in range(max_steps):
        before, state = state, ale.cloneState()
        last, action = action, choose(action)
        if game == "montezuma_revenge" and step == 40:  # to the key
            ale.setRAM(42, 12)
            ale.setRAM(43, 196)
        quiet, reward = reward == 0, ale.act(action)
        if step > 20 and quiet and reward > 0:
            break
    else:
        pytest.fail(f"{game} gave no reward in {max_steps} steps")
    ale.restoreState(before)
    # Defender drops points beyond its limit and River Raid's symbols read as 0, so hit it exactly.
    exact = game in {"battle_zone", "defender", "riverraid"}
    write_score(
        ale, game, limit - (reward if exact else min(reward, max(10, SCORE_UNITS.get(game, 1))))
    )
    write_reward = ale.act(last)
    assert write_reward == 1 if game == "ice_hockey" else write_reward > 0.8 * limit
    if game == "montezuma_revenge":
        ale.setRAM(42, 12)
        ale.setRAM(43, 196)
    return RolloverOutcome(reward, ale.act(action), ale.game_over())


# Seeds for which a random policy gets its first reward early.
EARLY_REWARD_SEEDS = {
    "alien": 29,
    "amidar": 11,
    "asterix": 25,
    "atlantis": 22,
    "bank_heist": 18,
    "battle_zone": 12,
    "berzerk": 6,
    "defender": 29,
    "demon_attack": 3,
    "frostbite": 18,
    "gopher": 4,
    "gravitar": 16,
    "ice_hockey": 12,
    "jamesbond": 18,
    "kangaroo": 9,
    "krull": 6,
    "montezuma_revenge": 20,
    "ms_pacman": 28,
    "name_this_game": 6,
    "phoenix": 20,
    "qbert": 23,
    "riverraid": 23,
    "road_runner": 28,
    "robotank": 10,
    "solaris": 33,
    "star_gunner": 25,
    "time_pilot": 18,
    "tutankham": 19,
    "up_n_down": 25,
    "venture": 56,
    "video_pinball": 18,
    "wizard_of_wor": 26,
    "yars_revenge": 2,
    "zaxxon": 54,
}


GAME_PER_MODULUS = {modulus: game for game, modulus in SCORE_COUNTER_MODULUS.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("game", "modulus"),
    [
        (pytest.param if game == GAME_PER_MODULUS[modulus] else nightly)(game, modulus)
        for game, modulus in SCORE_COUNTER_MODULUS.items()
    ],
)
def test_rollover_correction_recovers_true_reward_on_emulator(game, modulus):
    crossing = cross_counter_limit(game, modulus, EARLY_REWARD_SEEDS[game])
    assert -modulus < crossing.raw_reward < -0.9 * modulus
    assert correct_counter_rollover(crossing.raw_reward, modulus) == crossing.true_reward


@pytest.mark.slow
@pytest.mark.parametrize(
    ("game", "seed", "raw_reward", "game_over"),
    [
        ("assault", 6, 9, False),  # 999,990 -> 999,999
        ("beam_rider", 13, 9, False),
        ("seaquest", 15, 9, True),
        ("chopper_command", 18, 0, True),  # 999,900 stays
        ("hero", 10, 222_231, False),  # 999,990 -> 1,222,221
        ("kung_fu_master", 15, 666_675, False),  # 999,990 -> 1,666,665
    ],
)
def test_saturating_score_counters_need_no_modulus(game, seed, raw_reward, game_over):
    crossing = cross_counter_limit(game, MILLION, seed)
    assert (crossing.raw_reward, crossing.game_over) == (raw_reward, game_over)
    assert game not in SCORE_COUNTER_MODULUS


@pytest.mark.parametrize(
    ("game", "reward", "score_before", "expected"),
    [
        ("kung_fu_master", 1_666_665 - 999_800, 999_800, 199),  # capped at 999,999
        ("kung_fu_master", 500, 999_000, 500),
        ("kung_fu_master", 0, 999_999, 0),
        ("hero", 1_222_221 - 999_995, 999_995, 4),
        ("hero", -3, 10, -3),
    ],
)
def test_remove_overflow_reward_caps_score_at_999_999(
    game: str, reward: int, score_before: int, expected: int
) -> None:
    assert remove_overflow_reward(reward, score_before, OVERFLOW_SYMBOL_SCORES[game]) == expected
