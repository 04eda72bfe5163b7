"""D2: decentralized training that corrects for heterogeneous data using the previous step."""

from __future__ import annotations

from typing import ClassVar

from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.exchange.mixer import GossipMixer


class D2(Algorithm):
    """D2: corrects each update with the previous iterate and gradient before mixing.

        x_{t+1} = W (2 x_t - x_{t-1} - lr (g_t - g_{t-1}))

    With the optimizer's result h_t = x_t - lr g_t, this is W (x_t - h_{t-1} + h_t). That form is
    computed, because it works with any optimizer. The first step is adapt-then-combine. W must be
    symmetric, with no eigenvalue below -1/3.

    Source: Tang et al. 2018.
    """

    summary: ClassVar[str] = "corrects for non-IID data; needs a symmetric topology (D2)"
    requires_all_replicas: ClassVar[bool] = True
    needs_master_weights: ClassVar[bool] = True

    def __init__(self, x: Tensor, mixer: GossipMixer) -> None:
        super().__init__(x, mixer)
        self._x_before = x.clone()
        self._stepped = x.clone()  # so that the first step is adapt-then-combine

    def shift(self, change: Tensor) -> None:
        """Follow a change (..., P) that was made to the parameters between two steps."""
        self._stepped.add_(change)

    def before_forward(self) -> None:
        """Save the parameters at the start of the step."""
        self._x_before.copy_(self.x)

    def after_step(self, lr: float) -> None:
        """Apply the D2 correction from the previous step, and mix."""
        h = self.x
        previous_h = self._stepped
        corrected = self._x_before.sub_(previous_h).add_(h)  # in place, to save a model copy
        previous_h.copy_(h)
        self.mixer.average(corrected, self.step, into=self.x)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the previous step's parameters before mixing."""
        return {"stepped": self._stepped}
