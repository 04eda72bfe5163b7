"""The ask/tell interface shared by all emitters."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive


class Feedback(NamedTuple):
    """Results of a batch of solutions that were added to the archive.

    Attributes:
        genomes_BD: The solutions.
        fitness_B: Their fitness, or -inf if their fitness or a descriptor was not finite.
        cell_B: Their cell indices.
        previous_B: Fitness of their cells' elites before the batch, or -inf for an empty cell.
    """

    genomes_BD: Tensor
    fitness_B: Tensor
    cell_B: Tensor
    previous_B: Tensor


class Emitter(Protocol):
    """Generator of candidate solutions, with an ask/tell interface as in pyribs."""

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Generate (num, D) new genomes from a non-empty archive.

        `num` may be smaller than the batch size in the last generation. All randomness must come
        from `generator`.
        """

    def tell(self, feedback: Feedback) -> None:
        """Update the emitter with the results of the genomes from the last `ask`."""
        del feedback

    def observe(self, feedback: Feedback) -> None:
        """Process the results of solutions from another source, such as the initial population."""
        del feedback

    def state_dict(self) -> dict[str, Tensor]:
        """Return the emitter's adaptive state for a checkpoint."""
        return {}

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore the emitter from the output of `state_dict`, moved to the emitter's device."""
        del tensors
