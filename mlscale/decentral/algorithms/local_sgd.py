"""Local SGD and Gossip-PGA, which take the mean of all replicas in every so many steps."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from mlscale.decentral.algorithms.base import Algorithm

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.decentral.exchange.mixer import Mixer

PERIOD_STEPS = 16


class LocalSGD(Algorithm):
    """Trains each replica on its own between the means; no graph is used.

    Args:
        x: (..., P) the parameters.
        mixer: Carries values between replicas.
        inner_steps: Steps from one mean to the next.

    Source: Stich 2019.
    """

    summary: ClassVar[str] = f"each on its own, the mean of all every {PERIOD_STEPS} steps"
    period_steps: ClassVar[int] = PERIOD_STEPS
    needs_all: ClassVar[bool] = True
    takes_means: ClassVar[bool] = True
    vectors_per_step: ClassVar[float] = 0.0

    def __init__(self, x: Tensor, mixer: Mixer, inner_steps: int = PERIOD_STEPS) -> None:
        super().__init__(x, mixer)
        self._inner_steps = inner_steps

    def after(self, lr: float) -> None:
        """Take everybody's average when it is due."""
        self.step += 1
        if self.step % self._inner_steps == 0:
            self.x.copy_(self.mixer.mean(self.x))


class GossipPGA(LocalSGD):
    """Adapt-then-combine between the means.

    Source: Chen et al. 2021.
    """

    summary: ClassVar[str] = f"gossip, and the mean of all every {PERIOD_STEPS} steps"
    period_steps: ClassVar[int] = 1
    vectors_per_step: ClassVar[float] = 1.0

    def after(self, lr: float) -> None:
        """Take the neighbors' average, or everybody's."""
        if (self.step + 1) % self._inner_steps:
            self.mixer.average(self.x, self.step, into=self.x)
        super().after(lr)
