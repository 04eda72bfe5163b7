"""Local SGD and Gossip-PGA, which periodically average the parameters of all replicas."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar

from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.exchange.mixer import GossipMixer

if TYPE_CHECKING:
    from mlscale.decentral.exchange.round_tally import RoundTally

DEFAULT_INNER_STEPS = 16


class LocalSGD(Algorithm):
    """Local SGD: trains replicas independently, with a global average every `inner_steps` steps.

    x <- mean(x - lr g) in those steps, and x <- x - lr g in the others.

    Source: Stich 2019.
    """

    summary: ClassVar[str] = (
        f"local training with a global average every {DEFAULT_INNER_STEPS} steps"
    )
    period_steps: ClassVar[int] = DEFAULT_INNER_STEPS
    requires_all_replicas: ClassVar[bool] = True
    uses_graph: ClassVar[bool] = False
    round_tally: RoundTally | None = None
    """Weights the replicas in a custom training loop."""
    on_global_average: Callable[[], None] | None = None
    """Called on all ranks in each round, to synchronize what is not a parameter."""

    def __init__(
        self, x: Tensor, mixer: GossipMixer, inner_steps: int = DEFAULT_INNER_STEPS
    ) -> None:
        super().__init__(x, mixer)
        self._inner_steps = inner_steps

    def after_step(self, lr: float) -> None:
        """Average the parameters of all replicas every `inner_steps` steps."""
        if (self.step + 1) % self._inner_steps != 0:
            return
        own, mean = (1, 1) if self.round_tally is None else self.round_tally.take_samples()
        if own == mean:
            self.x.copy_(self.mixer.mean(self.x))
        else:
            weighted = (self.x if self.x.element_size() >= 4 else self.x.float()) * (own / mean)
            self.x.copy_(self.mixer.mean(weighted, in_place=True))
        if self.on_global_average is not None:
            self.on_global_average()


class GossipPGA(LocalSGD):
    """Gossip-PGA: adapt-then-combine gossip with periodic global averaging.

    x <- mean(x - lr g) every `inner_steps` steps, and x <- W (x - lr g) in the others.

    Source: Chen et al. 2021.
    """

    summary: ClassVar[str] = f"gossip with a global average every {DEFAULT_INNER_STEPS} steps"
    period_steps: ClassVar[int] = 1
    uses_graph: ClassVar[bool] = True

    def after_step(self, lr: float) -> None:
        """Average with the neighbors, or with all replicas every `inner_steps` steps."""
        if (self.step + 1) % self._inner_steps == 0:
            super().after_step(lr)
        else:
            self.mixer.average(self.x, self.step, into=self.x)
