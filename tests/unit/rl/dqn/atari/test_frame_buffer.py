"""Tests for the frame replay buffer against a reference that stores whole stacks."""

from collections import deque

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.rl.dqn.atari.frame_buffer import FrameReplayBuffer

GAMMA = 0.5
FRAME_BYTES = 84 * 84


class FakeGames:
    """Parallel environments with random episodes in which every frame is unique."""

    def __init__(self, num_envs: int, rng: np.random.Generator, mean_length: float) -> None:
        self._rng, self._end_prob, self._num_frames = rng, 1 / mean_length, 0
        self._stacks = [self._first() for _ in range(num_envs)]

    def _frame(self) -> np.ndarray:
        self._num_frames += 1
        frame = np.zeros(FRAME_BYTES, np.uint8)
        frame[-2:] = divmod(self._num_frames, 256)
        return frame.reshape(84, 84)

    def _first(self) -> deque:
        return deque([np.zeros((84, 84), np.uint8)] * 3 + [self._frame()], maxlen=4)

    def _states(self) -> np.ndarray:
        return np.array([list(stack) for stack in self._stacks])

    def step(self) -> tuple[np.ndarray, ...]:
        num_envs = len(self._stacks)
        s_tm1 = self._states()
        for stack in self._stacks:
            stack.append(self._frame())
        s_t = self._states()
        terminated, truncated = self._rng.random((2, num_envs)) < self._end_prob / 2
        for env_index in np.flatnonzero(terminated | truncated):
            self._stacks[env_index] = self._first()
        r = self._rng.normal(size=num_envs).astype(np.float32)
        return s_tm1, self._rng.integers(18, size=num_envs), r, s_t, terminated, truncated


def compute_reference_transition(
    steps: list[tuple], env_index: int, start: int, n: int, *, bootstraps: bool
) -> dict:
    total, power = 0.0, 1.0
    for row in steps[start : start + n]:
        _, _, r, s_t, terminated, truncated = row
        total, power = total + power * r[env_index], power * GAMMA
        if terminated[env_index] or truncated[env_index]:
            break
    stops = terminated[env_index] or (truncated[env_index] and not bootstraps)
    return {
        "s_tm1": steps[start][0][env_index],
        "a": steps[start][1][env_index],
        "r": total,
        "discount": 0.0 if stops else power,
        "s_t": s_t[env_index],
    }


def assert_samples_equal(
    replay: FrameReplayBuffer,
    steps: list[tuple],
    oldest: int,
    newest: int,
    n: int,
    *,
    bootstraps: bool,
) -> None:
    """Assert that the samples are exactly the transitions that start in rows oldest..newest."""
    num_envs = len(steps[0][1])
    at = {
        tuple(steps[row][0][env_index, -1].flat[-2:].tolist()): (row, env_index)
        for row in range(len(steps))
        for env_index in range(num_envs)
    }
    allowed = {
        (row, env_index) for row in range(oldest, newest + 1) for env_index in range(num_envs)
    }
    rng, seen = np.random.default_rng(0), set()
    for _ in range(20):
        size = 20 + len(allowed)
        batch = replay.sample(size, rng, n_step=n)
        for i in range(size):
            row, env_index = at[tuple(batch.s_tm1_BD[i, -1].flatten()[-2:].tolist())]
            expected = compute_reference_transition(steps, env_index, row, n, bootstraps=bootstraps)
            seen.add((row, env_index))
            assert np.array_equal(batch.s_tm1_BD[i], expected["s_tm1"])
            assert batch.a_tm1_B[i] == expected["a"]
            assert batch.r_t_B[i] == pytest.approx(expected["r"], abs=1e-5)
            assert batch.discount_t_B[i] == expected["discount"]
            if expected["discount"] > 0:
                assert np.array_equal(batch.s_t_BD[i], expected["s_t"])
            else:
                assert np.array_equal(batch.s_t_BD[i, :3], expected["s_t"][:3])
        if seen == allowed:
            break
    assert seen == allowed


@settings(max_examples=25, deadline=None)
@given(
    num_envs=st.integers(1, 3),
    start_rows=st.integers(1, 6),
    num_rows=st.integers(1, 25),
    n=st.integers(1, 5),
    mean_length=st.sampled_from([1, 1.5, 3, 10]),
    bootstraps=st.booleans(),
    seed=st.integers(0, 1000),
)
def test_frame_buffer_samples_match_whole_stack_reference(
    num_envs: int,
    start_rows: int,
    num_rows: int,
    n: int,
    mean_length: float,
    bootstraps: bool,
    seed: int,
) -> None:
    games = FakeGames(num_envs, np.random.default_rng(seed), mean_length)
    replay = FrameReplayBuffer(
        start_rows * num_envs, num_envs, gamma=GAMMA, n_step=n, bootstrap_at_limit=bootstraps
    )
    steps = []
    for _ in range(num_rows):
        steps.append(games.step())
        replay.add(*steps[-1])
    newest = num_rows - n
    oldest = max(0, newest - start_rows + 1)
    assert len(replay) == max(0, newest - oldest + 1) * num_envs
    if len(replay):
        for of_n in {n, 1}:
            assert_samples_equal(replay, steps, oldest, newest, of_n, bootstraps=bootstraps)


@pytest.mark.parametrize("terminated", [True, False])
def test_frame_buffer_samples_newest_transition_correctly(terminated: bool) -> None:
    replay = FrameReplayBuffer(8, 1, gamma=GAMMA)
    s_tm1 = np.zeros((1, 4, 84, 84), np.uint8)
    s_tm1[:, 3] = 7
    s_t = np.roll(s_tm1, -1, axis=1)
    s_t[:, 3] = 9
    ends, no = np.array([terminated]), np.zeros(1, bool)
    replay.add(s_tm1, np.array([5]), np.ones(1, np.float32), s_t, ends, no)
    batch = replay.sample(1, np.random.default_rng(0))
    assert batch.s_tm1_BD[0, :, 0, 0].tolist() == [0, 0, 0, 7]
    # A terminal state has no value: its frame is a copy of the one before.
    assert batch.s_t_BD[0, :, 0, 0].tolist() == [0, 0, 7, 7 if terminated else 9]
    assert batch.discount_t_B.tolist() == [0 if terminated else GAMMA]


def test_frame_buffer_uses_about_one_frame_per_transition() -> None:
    replay = FrameReplayBuffer(100_000, 8, n_step=3)
    assert replay.nbytes <= 1.01 * 100_000 * FRAME_BYTES


def test_frame_buffer_frees_truncation_frames_when_rows_are_overwritten() -> None:
    replay = FrameReplayBuffer(10, 2)
    empty = replay.nbytes
    games, yes, no = FakeGames(2, np.random.default_rng(0), 5), np.ones(2, bool), np.zeros(2, bool)
    for row in range(100):
        s_tm1, a, r, s_t, *_ = games.step()
        replay.add(s_tm1, a, r, s_t, no, yes)
        assert replay.nbytes == empty + 2 * min(row + 1, 5 + 4) * FRAME_BYTES
    for _ in range(9):
        replay.add(s_tm1, a, r, s_t, yes, yes)
    assert replay.nbytes == empty


@pytest.mark.parametrize("num_rows", [10, 30])
def test_frame_buffer_refilled_from_oldest_row_gives_same_samples(num_rows: int) -> None:
    games = FakeGames(1, np.random.default_rng(0), 4)
    first, again = (FrameReplayBuffer(10, 1, n_step=3) for _ in range(2))
    steps = [games.step() for _ in range(num_rows)]
    for step in steps:
        first.add(*step)
    oldest = max(0, num_rows - first.num_rows)
    while oldest and not (steps[oldest - 1][4] | steps[oldest - 1][5]):
        oldest -= 1  # go back to the start of its episode
    assert (oldest > 5) == (num_rows > 20)
    again.skip_to(oldest)
    for step in steps[oldest:]:
        again.add(*step)
    expected, actual = (r.sample(50, np.random.default_rng(1)) for r in (first, again))
    assert all(np.array_equal(a, b) for a, b in zip(expected, actual, strict=True))


def test_frame_buffer_sample_raises_when_empty() -> None:
    with pytest.raises(ValueError, match="empty"):
        FrameReplayBuffer(4, 1).sample(1, np.random.default_rng(0))
