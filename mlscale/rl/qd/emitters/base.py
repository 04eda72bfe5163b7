"""The ask/tell interface shared by all emitters."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from torch import Generator, Tensor

    from mlscale.rl.qd.archive import Archive


class Emitter(Protocol):
    """Generator of candidate solutions, with an ask/tell interface as in pyribs."""

    def ask(self, archive: Archive, num: int, generator: Generator) -> Tensor:
        """Generate (num, D) new genomes from a non-empty archive.

        `num` may be smaller than the batch size in the last generation. All randomness must come
        from `generator`.
        """

    def tell(self, genomes_BD: Tensor, fitness_B: Tensor, previous_B: Tensor) -> None:
        """Update the emitter with the results of the genomes from the last `ask`.

        `previous_B` is the prior fitness of each genome's cell, as returned by `Archive.add`.
        """
        return

    def state_dict(self) -> dict[str, Tensor]:
        """Return the emitter's adaptive state for a checkpoint."""
        return {}

    def load_state_dict(self, tensors: dict[str, Tensor]) -> None:
        """Restore the emitter from the output of `state_dict`."""
        return
