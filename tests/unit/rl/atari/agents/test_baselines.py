"""The random and no-op baseline agents."""

import numpy as np
import pytest
from numpy.typing import NDArray

from mlscale.rl.atari.agents.base import EpisodicAgent, Task
from mlscale.rl.atari.agents.baselines import NoopAgent, RandomAgent
from mlscale.rl.atari.agents.network_agent import RNG_BLOCK_STEPS


def make_random_agent(num_envs: int, num_actions: int = 18) -> RandomAgent:
    agent = RandomAgent(Task(game="pong", action_ids=tuple(range(num_actions))))
    agent.reset(num_envs)
    return agent


def collect_actions(agent: RandomAgent, num_envs: int, num_steps: int) -> NDArray[np.int64]:
    frames_NFHW = np.zeros((num_envs, 4, 84, 84), np.uint8)
    actions = [agent.act(frames_NFHW) for _ in range(num_steps)]
    return np.array(actions, dtype=np.int64).reshape(num_steps, num_envs)


def sample_action_stream(seed: int, num_steps: int, num_actions: int = 18) -> NDArray[np.int64]:
    agent = make_random_agent(1, num_actions)
    agent.begin(0, seed)
    return collect_actions(agent, 1, num_steps)[:, 0]


@pytest.mark.parametrize(
    ("num_actions", "limit"),
    # Chi-squared critical values at p = 0.001 for 17, 5 and 2 degrees of freedom.
    [(18, 40.79), (6, 20.52), (3, 13.82)],
)
def test_random_agent_actions_are_uniform(num_actions: int, limit: float) -> None:
    counts = np.bincount(sample_action_stream(7, 20_000, num_actions), minlength=num_actions)
    expected = 20_000 / num_actions
    assert len(counts) == num_actions
    assert ((counts - expected) ** 2 / expected).sum() < limit


def test_random_agent_consecutive_actions_are_independent() -> None:
    actions = sample_action_stream(7, 20_000, 3)
    pairs = np.bincount(actions[:-1] * 3 + actions[1:], minlength=9)
    expected = (len(actions) - 1) / 9
    assert ((pairs - expected) ** 2 / expected).sum() < 26.12  # 8 degrees of freedom, p = 0.001


def test_random_agent_actions_depend_only_on_per_env_seed() -> None:
    agent = make_random_agent(3)
    for env_index, seed in enumerate((5, 6, 7)):
        agent.begin(env_index, seed)
    actions_TN = collect_actions(agent, 3, 50)
    for env_index, seed in enumerate((5, 6, 7)):
        assert np.array_equal(actions_TN[:, env_index], sample_action_stream(seed, 50))
    assert not np.array_equal(actions_TN[:, 0], actions_TN[:, 1])


@pytest.mark.parametrize("played_before", [0, 1, 700, RNG_BLOCK_STEPS, RNG_BLOCK_STEPS + 1])
def test_random_agent_episode_is_independent_of_earlier_episodes(played_before: int) -> None:
    agent = make_random_agent(2)
    agent.begin(0, 1)
    agent.begin(1, 2)
    before_TN = collect_actions(agent, 2, played_before)
    agent.begin(1, 9)  # environment 0 continues its episode
    after_TN = collect_actions(agent, 2, 100)
    assert np.array_equal(after_TN[:, 1], sample_action_stream(9, 100))
    env_0 = np.concatenate([before_TN, after_TN])[:, 0]
    assert np.array_equal(env_0, sample_action_stream(1, played_before + 100))


def test_random_agent_repeats_actions_for_same_seed() -> None:
    agent = make_random_agent(1)
    agent.begin(0, 4)
    first = collect_actions(agent, 1, 30)
    agent.begin(0, 4)
    assert np.array_equal(collect_actions(agent, 1, 30), first)


def test_random_agent_stream_continues_across_rng_blocks() -> None:
    """A long action stream is the concatenation of the generator's consecutive blocks."""
    num_steps = 3 * RNG_BLOCK_STEPS + 5
    generator = np.random.default_rng(3)
    expected = [generator.integers(18, size=RNG_BLOCK_STEPS) for _ in range(4)]
    actions = sample_action_stream(3, num_steps)
    assert np.array_equal(actions, np.concatenate(expected)[:num_steps])
    assert not np.array_equal(
        actions[:RNG_BLOCK_STEPS], actions[RNG_BLOCK_STEPS : 2 * RNG_BLOCK_STEPS]
    )


def test_random_agent_is_episodic() -> None:
    assert isinstance(make_random_agent(1), EpisodicAgent)


@pytest.mark.parametrize(("action_ids", "index"), [((0, 1, 3), 0), ((5, 3, 0), 2)])
def test_noop_agent_returns_noop_index_for_every_env(
    action_ids: tuple[int, ...], index: int
) -> None:
    agent = NoopAgent(Task(game="pong", action_ids=action_ids))
    for num_envs in (3, 1):
        agent.reset(num_envs)
        actions_N = agent.act(np.full((num_envs, 4, 84, 84), 255, np.uint8))
        assert actions_N.tolist() == [index] * num_envs
        assert np.issubdtype(actions_N.dtype, np.integer)
