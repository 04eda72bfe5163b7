"""Stochastic gradient push (SGP): push-sum weights remove the bias of directed graphs."""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.exchange.mixer import GossipMixer
from mlscale.decentral.graphs.mixing import MixingMatrix


class PushSum(Algorithm):
    """Stochastic gradient push: each replica splits a value and a weight among its out-neighbors.

    The model's parameters are z, the ratio of the value x and the weight w, which starts at 1:

        x <- P (x - lr g(z))
        w <- P w
        z = x / w

    Only the columns of the mixing matrix P sum to 1, so some replicas receive more than others. The
    weights get the same bias as the values, and the division cancels it.

    Source: Assran et al. 2019 (SGP).
    """

    summary: ClassVar[str] = "stochastic gradient push, for directed graphs (SGP)"
    needs_master_weights: ClassVar[bool] = True

    def __init__(self, x: Tensor, mixer: GossipMixer) -> None:
        super().__init__(x, mixer)
        self._pushed = x.clone()
        self._weight = x.new_ones((*x.shape[:-1], 1))
        self._x_before = x.clone()

    @classmethod
    def prepare_mixing(cls, mixing: MixingMatrix) -> MixingMatrix:
        """Return a column-stochastic matrix with the same edges and uniform weights per sender."""
        counts = _count_column_entries(mixing)
        return MixingMatrix(mixing.starts, mixing.sources_E, 1.0 / counts[mixing.sources_E])

    def shift(self, change: Tensor) -> None:
        """Follow a change (..., P) that was made to the parameters between two steps."""
        self._pushed.addcmul_(change, self._weight)

    def before_forward(self) -> None:
        """Save the parameters, to compute the optimizer's update later."""
        self._x_before.copy_(self.x)

    def after_step(self, lr: float) -> None:
        """Add the update to the push-sum value, mix the value and weight, and de-bias."""
        import torch

        z = self.x
        update = z.sub_(self._x_before)  # -lr g(z), in place because z is recomputed below
        self._pushed.add_(update)
        value_and_weight = torch.cat((self._pushed, self._weight), dim=-1)  # one message for both
        mixed = self.mixer.average(value_and_weight, self.step, into=value_and_weight)
        self._pushed.copy_(mixed[..., :-1])
        self._weight.copy_(mixed[..., -1:])
        torch.div(self._pushed, self._weight, out=z)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the push-sum value and weight."""
        return {"pushed": self._pushed, "weight": self._weight}


def _count_column_entries(mixing: MixingMatrix) -> np.ndarray:
    return np.bincount(mixing.sources_E, minlength=mixing.num_ranks).astype(np.float64)
