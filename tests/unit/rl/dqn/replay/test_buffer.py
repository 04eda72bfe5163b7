"""Tests for the replay buffer and n-step returns, against known values and reference loops."""

import numpy as np
import pytest

from mlscale.rl.dqn.replay.buffer import ReplayBuffer
from mlscale.rl.dqn.replay.step_ring import StepRingBuffer, compute_n_step_returns

GAMMA = 0.5


def make_flags(*values: int) -> np.ndarray:
    return np.array([values], dtype=bool)


def test_n_step_returns_match_known_values() -> None:
    r = np.array([[1.0, 2.0, 4.0]], dtype=np.float32)
    got = compute_n_step_returns(
        r, make_flags(0, 0, 0), make_flags(0, 0, 0), GAMMA, bootstrap_at_limit=True
    )
    assert (got.r_t_B[0], got.discount_t_B[0], got.last_B[0]) == (1 + 1 + 1, 0.125, 2)


def test_n_step_returns_stop_at_termination_without_bootstrap() -> None:
    r = np.array([[1.0, 2.0, 4.0]], dtype=np.float32)
    got = compute_n_step_returns(
        r, make_flags(0, 1, 0), make_flags(0, 0, 0), GAMMA, bootstrap_at_limit=True
    )
    assert (got.r_t_B[0], got.discount_t_B[0], got.last_B[0]) == (2, 0, 1)


@pytest.mark.parametrize(("bootstraps", "discount"), [(True, 0.25), (False, 0.0)])
def test_n_step_returns_bootstrap_at_time_limit_only_if_enabled(
    bootstraps: bool, discount: float
) -> None:
    r = np.array([[1.0, 2.0, 4.0]], dtype=np.float32)
    got = compute_n_step_returns(
        r, make_flags(0, 0, 0), make_flags(0, 1, 0), GAMMA, bootstrap_at_limit=bootstraps
    )
    assert (got.r_t_B[0], got.discount_t_B[0], got.last_B[0]) == (2, discount, 1)


def compute_reference_return(steps: list[dict], start: int, n: int, *, bootstraps: bool) -> tuple:
    total, power = 0.0, 1.0
    for step in steps[start : start + n]:
        total += power * step["r"]
        power *= GAMMA
        last = step
        if step["terminated"] or step["truncated"]:
            break
    stops = last["terminated"] or (last["truncated"] and not bootstraps)
    return total, 0.0 if stops else power, last["s_t"]


@pytest.mark.parametrize("n", [1, 2, 3])
@pytest.mark.parametrize("bootstraps", [True, False])
@pytest.mark.parametrize("num_rows", [7, 25])  # before and after the ring is full
def test_replay_buffer_samples_match_reference_loop(
    n: int, bootstraps: bool, num_rows: int
) -> None:
    rng = np.random.default_rng(n)
    num_envs = 2
    replay = ReplayBuffer(20, num_envs, 1, gamma=GAMMA, n_step=n, bootstrap_at_limit=bootstraps)
    history: list[list[dict]] = [[] for _ in range(num_envs)]
    for row in range(num_rows):
        s = np.array([[100.0 * env_index + row] for env_index in range(num_envs)], np.float32)
        r = rng.normal(size=num_envs).astype(np.float32)
        terminated, truncated = rng.random(num_envs) < 0.2, rng.random(num_envs) < 0.2
        replay.add(s, np.full(num_envs, row), r, s + 0.5, terminated, truncated)
        for env_index in range(num_envs):
            history[env_index].append(
                {
                    "r": r[env_index],
                    "terminated": terminated[env_index],
                    "truncated": truncated[env_index],
                    "s_t": s[env_index, 0] + 0.5,
                }
            )
    batch = replay.sample(500, rng)
    seen = set()
    for i in range(500):
        env_index, row = divmod(int(batch.s_tm1_BD[i, 0]), 100)
        seen.add((env_index, row))
        expected = compute_reference_return(history[env_index], row, n, bootstraps=bootstraps)
        got = (float(batch.r_t_B[i]), float(batch.discount_t_B[i]), float(batch.s_t_BD[i, 0]))
        assert got == pytest.approx(expected, abs=1e-6)
        assert int(batch.a_tm1_B[i]) == row
    oldest = max(0, num_rows - (10 + n - 1))
    assert seen == {
        (env_index, row) for env_index in range(num_envs) for row in range(oldest, num_rows - n + 1)
    }
    assert len(replay) == len(seen)


def test_replay_buffer_sample_raises_when_empty() -> None:
    with pytest.raises(ValueError, match="empty"):
        ReplayBuffer(4, 1, 1).sample(1, np.random.default_rng(0))


def test_n_step_replay_buffer_can_sample_one_step_transitions() -> None:
    replay = ReplayBuffer(10, 1, 1, gamma=GAMMA, n_step=3)
    no = np.zeros(1, bool)
    for row in range(6):
        s = np.array([[row]], np.float32)
        replay.add(s, np.zeros(1, np.int64), np.ones(1, np.float32), s + 1, no, no)
    batch = replay.sample(50, np.random.default_rng(0), n_step=1)
    assert (batch.s_t_BD == batch.s_tm1_BD + 1).all()
    assert (batch.r_t_B == 1).all()


def test_replay_buffer_state_dict_round_trip_gives_same_samples() -> None:
    def filled(count: int) -> ReplayBuffer:
        replay = ReplayBuffer(8, 1, 2)
        rng = np.random.default_rng(0)
        for _ in range(count):
            s = rng.normal(size=(1, 2)).astype(np.float32)
            no = np.zeros(1, bool)
            replay.add(s, np.zeros(1, np.int64), np.ones(1, np.float32), s, no, no)
        return replay

    for count in (5, 13):
        first, second = filled(count), ReplayBuffer(8, 1, 2)
        second.load_state_dict(*first.state_dict())
        a = first.sample(16, np.random.default_rng(1)).s_tm1_BD.clone()
        assert (a == second.sample(16, np.random.default_rng(1)).s_tm1_BD).all()


@pytest.mark.parametrize("num_rows", [6, 40, 137])
def test_step_ring_is_single_action_matches_reference_loop(num_rows: int) -> None:
    rng = np.random.default_rng(num_rows)
    steps = StepRingBuffer(60, 2, gamma=0.9, n_step=3, bootstrap_at_limit=True)
    actions, ends = rng.integers(0, 2, (num_rows, 2)), rng.random((num_rows, 2)) < 0.05
    limits = rng.random((num_rows, 2)) < 0.05
    for a_L, end_L, limit_L in zip(actions, ends, limits, strict=True):
        steps.add(a_L, np.zeros(2, np.float32), end_L, limit_L)
    num_held = 0
    for row in range(max(0, num_rows - steps.num_rows), num_rows):
        for env_index in range(2):
            index_B = np.array([row % steps.num_rows * 2 + env_index])
            segment = slice(row, row + 4)
            expected = (
                row + 4 <= num_rows
                and len(set(actions[segment, env_index])) == 1
                and not (ends | limits)[segment, env_index].any()
            )
            assert steps.is_single_action(index_B, 4).tolist() == [expected], row
            num_held += expected
    assert num_held or num_rows == 6
