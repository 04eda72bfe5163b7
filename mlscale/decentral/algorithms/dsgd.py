"""Decentralized SGD in both orders of stepping and averaging, and all-reduce, the baseline."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from mlscale.decentral.algorithms.base import Algorithm

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.decentral.exchange.mixer import Wait


class AdaptThenCombine(Algorithm):
    """Steps, then averages with the neighbors.

    Source: Cattivelli and Sayed 2010, the ATC form of diffusion; x <- W (x - lr g).
    """

    summary: ClassVar[str] = "step, then average with the neighbours"

    def after(self, lr: float) -> None:
        """Take the neighbors' average."""
        self.mixer.average(self.x, self.step, into=self.x)
        self.step += 1


class CombineWhileAdapt(Algorithm):
    """Averages the parameters while the gradient is computed at them.

    The optimizer steps from the average, with the gradient of before it. Weight decay, where the
    optimizer has it, is therefore that of the average.

    Source: Lian et al. 2017; x <- W x - lr g(x).
    """

    summary: ClassVar[str] = "average while the gradient is computed, then step (D-PSGD)"

    def before(self) -> None:
        """Begin the exchange, which the gradient hides."""
        self._wait: Wait = self.mixer.start(self.x, self.step)

    def settle(self) -> None:
        """Take the neighbors' average."""
        self._wait(into=self.x)

    def after(self, lr: float) -> None:
        """Count the step."""
        self.step += 1


class AllReduce(Algorithm):
    """Large-batch SGD; no graph is used."""

    summary: ClassVar[str] = "centralised: the mean gradient of all (baseline)"
    needs_all: ClassVar[bool] = True
    averages_gradients: ClassVar[bool] = True
    vectors_per_step: ClassVar[float] = 0.0

    def gradient(self, g: Tensor) -> None:
        """Give the optimizer the mean gradient."""
        g.copy_(self.mixer.mean(g))

    def after(self, lr: float) -> None:
        """Do nothing: all have taken the same step."""
        self.step += 1
