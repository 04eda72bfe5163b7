"""Independent named random streams derived from a single seed."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import numpy as np
    import torch


def derive_seed(seed: int, *names: str | int, bits: int = 31) -> int:
    """Derive the seed of the random stream identified by `names` from the run's seed.

    The result is the same on every machine and Python version. Different names give unrelated
    seeds, so an episode's seed does not depend on which episodes ran before it.

    Args:
        seed: The run's seed.
        names: Components of the stream's name, e.g. ("pong", 3).
        bits: Bit width of the result. The default fits in a C int.
    """
    text = "\x1f".join([str(seed), *(str(name) for name in names)])
    digest = hashlib.sha256(text.encode()).digest()
    return int.from_bytes(digest[:8], "big") >> (64 - bits)


def make_rng(seed: int, *names: str | int) -> np.random.Generator:
    """Create a NumPy random generator for the stream identified by `names`."""
    import numpy as np

    return np.random.default_rng(derive_seed(seed, *names, bits=63))


def restore_rng_state(rng: torch.Generator, state: torch.Tensor) -> None:
    """Restore a torch generator from a state returned by `get_state`.

    A state saved on a different device type is incompatible. In that case, the generator is
    reseeded deterministically from its initial seed and the saved state.
    """
    if len(state) == len(rng.get_state()):
        rng.set_state(state)
    else:
        rng.manual_seed(derive_seed(rng.initial_seed(), state.numpy().tobytes().hex()))
