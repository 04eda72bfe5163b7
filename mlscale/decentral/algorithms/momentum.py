"""Algorithms with a momentum of the mixed parameters: DecentLaM and QG-DSGDm."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from mlscale.decentral.algorithms.base import Algorithm

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.decentral.exchange.mixer import Mixer

BETA = 0.9
MU = 0.9


class MomentumOfMixed(Algorithm):
    """Keeps a momentum and where the step began, which the change by mixing is counted from."""

    own_momentum: ClassVar[bool] = True
    adds_up: ClassVar[bool] = True

    def __init__(self, x: Tensor, mixer: Mixer) -> None:
        super().__init__(x, mixer)
        self._momentum = x.new_zeros(x.shape)
        self._before = x.clone()

    def gradient(self, g: Tensor) -> None:
        """Keep where the step begins."""
        self._before.copy_(self.x)

    def tensors(self) -> dict[str, Tensor]:
        """Return the momentum."""
        return {"momentum": self._momentum}


class DecentLaM(MomentumOfMixed):
    """Momentum of the change that a step and mixing make together.

    m+ = beta m + (x - W (x - lr g)) / lr; x+ = x - lr m+. Stable with symmetric W only.

    Source: Yuan et al. 2021.
    """

    summary: ClassVar[str] = "momentum without its bias, for symmetric graphs (DecentLaM)"

    def after(self, lr: float) -> None:
        """Mix, take up what changed, and go along the momentum instead."""
        mixed = self.mixer.average(self.x, self.step, into=self.x)
        if lr:
            self._momentum.mul_(BETA).add_(self._before - mixed, alpha=1 / lr)
        self.x.copy_(self._before).sub_(self._momentum, alpha=lr)
        self.step += 1


class QuasiGlobalMomentum(MomentumOfMixed):
    """Adapt-then-combine with a momentum of what changed after mixing.

    x+ = W (x - lr (beta m + g)); m+ = mu m + (1 - mu) (x - x+) / lr.

    Source: Lin et al. 2021 (QG-DSGDm), with mu as in the authors' code.
    """

    summary: ClassVar[str] = "momentum of the mixed parameters (QG-DSGDm)"

    def gradient(self, g: Tensor) -> None:
        """Add the momentum."""
        super().gradient(g)
        g.add_(self._momentum, alpha=BETA)

    def after(self, lr: float) -> None:
        """Mix, and take up what changed."""
        self.mixer.average(self.x, self.step, into=self.x)
        change = self._before.sub_(self.x)
        if lr:
            self._momentum.mul_(MU).add_(change, alpha=(1 - MU) / lr)
        self.step += 1
