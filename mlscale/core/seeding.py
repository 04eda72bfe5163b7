"""Independent named random streams derived from a single seed."""

from __future__ import annotations

import contextlib
import hashlib
import random
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import numpy as np
    import torch

RNG_KEY_PREFIX = "rng/"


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


@contextlib.contextmanager
def seed_torch_rngs(seed: int, *devices: str | torch.device) -> Iterator[None]:
    """Seed torch's global generators of the CPU and of some devices, and restore them afterward.

    `torch.manual_seed` would also seed every other GPU, which `fork_rng` does not restore.
    """
    import torch

    with contextlib.ExitStack() as stack:
        stack.callback(torch.set_rng_state, torch.get_rng_state())
        torch.default_generator.manual_seed(seed)
        for device in map(torch.device, devices):
            if device.type not in ("cpu", "meta"):
                backend = getattr(torch, device.type)
                stack.callback(backend.set_rng_state, backend.get_rng_state(device), device)
                backend.set_rng_state(torch.Generator(device).manual_seed(seed).get_state(), device)
        yield


def list_accelerators() -> list[torch.device]:
    """List the visible GPUs, for seeding a user's code that may sample on any of them."""
    import torch

    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return []
    indices = range(torch.accelerator.device_count())
    return [torch.device(accelerator.type, index) for index in indices]


@contextlib.contextmanager
def seed_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global CPU generators of Python, NumPy and torch, and restore them afterward."""
    import numpy as np

    states = random.getstate(), np.random.get_state()  # noqa: NPY002
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002
    try:
        with seed_torch_rngs(seed):
            yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])  # noqa: NPY002


def get_rng_states(device: str = "cpu") -> dict[str, torch.Tensor]:
    """Return the states of torch's global CPU and device generators as checkpoint tensors."""
    import torch

    states = {f"{RNG_KEY_PREFIX}cpu": torch.get_rng_state()}
    kind = torch.device(device).type
    if kind != "cpu":
        states[f"{RNG_KEY_PREFIX}{kind}"] = getattr(torch, kind).get_rng_state(device)
    return states


def set_rng_states(tensors: Mapping[str, torch.Tensor], device: str = "cpu") -> None:
    """Restore the generators from `get_rng_states`, skipping those that were not saved."""
    import torch

    if (cpu_state := tensors.get(f"{RNG_KEY_PREFIX}cpu")) is not None:
        torch.set_rng_state(cpu_state)
    kind = torch.device(device).type
    if kind != "cpu" and (device_state := tensors.get(f"{RNG_KEY_PREFIX}{kind}")) is not None:
        getattr(torch, kind).set_rng_state(device_state, device)
