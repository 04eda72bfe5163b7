"""Derived seeds are stable across versions, independent by name and independent of order."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from mlscale.core.seeding import derive_seed, make_rng, restore_rng_state


@pytest.mark.parametrize(
    ("arguments", "bits", "seed"),
    [
        ((0,), 31, 804681139),
        ((0, "pong", 3), 31, 915704270),
        ((0, "pong", 3), 63, 3932919892555630170),
        ((1, "pong", 3), 31, 1906746271),
        ((2**70, "agent", "Ms. Pac-Man é"), 31, 950346489),
    ],
)
def test_derive_seed_matches_pinned_values(
    arguments: tuple[int, ...], bits: int, seed: int
) -> None:
    assert derive_seed(*arguments, bits=bits) == seed


def test_make_rng_matches_pinned_values() -> None:
    assert make_rng(0, "bootstrap").integers(0, 1000, size=4).tolist() == [304, 455, 164, 386]


@given(st.integers(min_value=0), st.lists(st.text() | st.integers()), st.integers(1, 64))
def test_derive_seed_fits_requested_bit_width(seed: int, names: list[str | int], bits: int) -> None:
    assert 0 <= derive_seed(seed, *names, bits=bits) < 2**bits
    widest = derive_seed(seed, *names, bits=64)
    assert derive_seed(seed, *names, bits=bits) == widest >> (64 - bits)


def test_derive_seed_differs_by_seed_name_and_name_order() -> None:
    streams = [
        (0,),
        (1,),
        (0, "a"),
        (0, "b"),
        (0, "a", "b"),
        (0, "b", "a"),
        (0, "ab"),
        (0, 1),
        (0, 1, 1),
    ]
    assert len({derive_seed(*stream) for stream in streams}) == len(streams)


def test_named_rng_streams_are_independent_of_sampling_order() -> None:
    def sample(order: list[str]) -> dict[str, list[float]]:
        return {name: make_rng(7, name).random(5).tolist() for name in order}

    forward, backward = sample(["a", "b", "c"]), sample(["c", "b", "a"])
    assert forward == backward
    assert forward["a"] != forward["b"]


def test_episode_seeds_do_not_collide_for_57_games() -> None:
    seeds = [derive_seed(0, "emulator", game, n) for game in range(57) for n in range(100)]
    assert len(set(seeds)) == len(seeds)


def test_derived_seeds_are_uniformly_distributed() -> None:
    values = np.array([derive_seed(0, n) for n in range(4096)]) / 2**31
    counts = np.histogram(values, bins=16, range=(0, 1))[0]
    assert ((counts - 256) ** 2 / 256).sum() < 37.7  # chi-squared, 15 degrees, p = 0.001


def test_restore_rng_state_continues_stream_or_reseeds_for_other_device() -> None:
    stored, restored, reseeded = (torch.Generator().manual_seed(seed) for seed in (0, 1, 1))
    torch.rand(5, generator=stored)
    restore_rng_state(restored, stored.get_state())
    assert torch.equal(torch.rand(5, generator=restored), torch.rand(5, generator=stored))

    gpu_state = torch.arange(16, dtype=torch.uint8)
    first = torch.rand(5, generator=reseeded)
    restore_rng_state(reseeded, gpu_state)
    fresh = torch.Generator().manual_seed(1)
    restore_rng_state(fresh, gpu_state)
    after_reseed = torch.rand(5, generator=reseeded)
    assert torch.equal(after_reseed, torch.rand(5, generator=fresh))
    assert not torch.equal(after_reseed, first)
