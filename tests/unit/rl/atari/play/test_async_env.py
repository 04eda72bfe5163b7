"""Splitting episodes into chunks that share an emulator seed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.rl.atari.play.async_env import EpisodeSeeds, split_into_chunks


def make_seeds(numbers) -> list[EpisodeSeeds]:
    return [EpisodeSeeds(episode=n, emulator_seed=n, agent_seed=n) for n in numbers]


def get_chunk_indices(numbers, num_episodes: int) -> list[list[int]]:
    return [
        [s.episode for s in part] for part in split_into_chunks(make_seeds(numbers), num_episodes)
    ]


@pytest.mark.parametrize(
    ("num_episodes", "lengths"),
    [
        (1, [1]),
        (5, [1] * 5),
        (31, [1] * 31),
        (32, [2] * 16),
        (100, [6] * 16 + [4]),
        (1_000, [8] * 125),
    ],
)
def test_split_into_chunks_gives_expected_chunk_lengths(num_episodes, lengths):
    assert [len(part) for part in get_chunk_indices(range(num_episodes), num_episodes)] == lengths


@given(st.integers(1, 400), st.sets(st.integers(0, 399)))
def test_split_into_chunks_keeps_boundaries_for_remaining_episodes(num_episodes, left):
    numbers = sorted(number for number in left if number < num_episodes)
    chunks = get_chunk_indices(numbers, num_episodes)
    assert [number for part in chunks for number in part] == numbers
    chunk_start = {
        n: part[0] for part in get_chunk_indices(range(num_episodes), num_episodes) for n in part
    }
    assert all(len({chunk_start[n] for n in part}) == 1 for part in chunks)
    assert len(chunks) == len({chunk_start[n] for n in numbers})
