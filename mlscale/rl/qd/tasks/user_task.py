"""Base class of tasks that run third-party code, and control of its randomness and threads."""

from __future__ import annotations

import contextlib
import random
import sys
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from threadpoolctl import threadpool_limits

from mlscale.core.engine.work import get_thread_env_vars
from mlscale.core.errors import MlscaleError, UserError, summarize_error
from mlscale.core.resources.out_of_memory import translate_out_of_memory
from mlscale.core.seeding import derive_seed
from mlscale.core.system.environment import override_environment
from mlscale.core.user_code.loading import locate_user_error
from mlscale.rl.qd.dtypes import move_to_device
from mlscale.rl.qd.tasks.base import QdTask, TaskEvaluation
from mlscale.rl.qd.tasks.outputs import FloatArray

if TYPE_CHECKING:
    from torch import Tensor


IMPORT_SEED = 0
"""Seed of the global generators while a task is loaded, so that data that it generates randomly is
the same in every worker and for every `--seed`."""


class UserTask(QdTask):
    """Task whose results may depend on random generators, threads and the size of the batch.

    Attributes:
        uses_tensors: Whether the code needs tensors on the search's device. If not, it can be
            evaluated with `evaluate_array`, without importing torch.
        generators: The code's own random generators, which are seeded like the global ones.
        notes: Limitations to report to the user.
        loaded_bytes: Memory that loading the task took.
        loads_with_torch_rng: Whether loading the task used torch's global generator.
    """

    uses_tensors: bool = False
    generators: Sequence[Any] = ()
    notes: Sequence[str] = ()
    loaded_bytes: int = 0
    loads_with_torch_rng: bool = False

    @abstractmethod
    def evaluate_array(self, genomes_BD: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Compute fitness (B,) and descriptors (B, K) as new NumPy arrays."""

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Evaluate the genomes on the CPU, and return the results on their device."""
        outputs = self.evaluate_array(genomes_BD.cpu().numpy())
        return TaskEvaluation(*(move_to_device(values, genomes_BD.device) for values in outputs))

    def select_episodes(self, seed: int | None) -> None:
        """Evaluate on new episodes that follow from a seed, or with None, on the search's."""
        del seed

    def close(self) -> None:
        """Release the task's resources. Evaluating it again reacquires them."""

    def translate_error(self, error: BaseException) -> MlscaleError:
        """Convert an exception of the task's code to an error that names its location."""
        return translate_out_of_memory(error) or UserError(
            f"{self.name} raised {summarize_error(error)}",
            locate_user_error(error) or "add --debug to see the traceback",
        )


def find_generators(values: Iterable[object]) -> list[Any]:
    """Return the distinct random generators of Python, NumPy and torch among some values."""
    types: tuple[type, ...] = (random.Random, np.random.Generator, np.random.RandomState)
    if torch := sys.modules.get("torch"):
        types += (torch.Generator,)
    # `isinstance` would make a lazy proxy load its target.
    return list({id(value): value for value in values if issubclass(type(value), types)}.values())


def seed_generators(seed: int, generators: Sequence[Any] = (), device: str = "cpu") -> None:
    """Seed the global generators of Python, NumPy and, if it is imported, torch.

    Args:
        seed: A seed of up to 63 bits.
        generators: Further generators to seed, from `find_generators`.
        device: A device whose torch generator is seeded too.
    """
    random.seed(seed)
    # NumPy and torch would produce the same stream from the same 32 bits.
    np.random.seed(seed % 2**32)  # noqa: NPY002
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed >> 31)
        if device != "cpu":
            torch.manual_seed(seed >> 31)  # also seeds the accelerators, but is much slower
    for index, generator in enumerate(generators):
        own_seed = derive_seed(seed, index, bits=32)
        if isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(own_seed).state
        elif isinstance(generator, random.Random | np.random.RandomState):
            generator.seed(own_seed)
        else:
            generator.manual_seed(own_seed)


@contextlib.contextmanager
def seed_global_generators(seed: int) -> Iterator[None]:
    """Seed and then restore the global generators, as `seed_global_rngs` does, but torch-free."""
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        if torch := sys.modules.get("torch"):
            stack.callback(torch.set_rng_state, torch.get_rng_state())
        seed_generators(seed)
        yield


@contextlib.contextmanager
def isolate_user_code(num_threads: int) -> Iterator[None]:
    """Limit the threads of numerical libraries, and seed the global generators with a constant."""
    with contextlib.ExitStack() as stack:
        if torch := sys.modules.get("torch"):
            stack.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(num_threads)
        stack.enter_context(override_environment(get_thread_env_vars(num_threads)))
        stack.enter_context(threadpool_limits(num_threads))
        stack.enter_context(seed_global_generators(IMPORT_SEED))
        yield


def has_sampled_with_torch() -> bool:
    """Return whether torch is imported and its global generator has been used since seeding."""
    torch = sys.modules.get("torch")
    if torch is None:
        return False
    unused = torch.Generator().manual_seed(torch.initial_seed())
    return not torch.equal(torch.get_rng_state(), unused.get_state())
