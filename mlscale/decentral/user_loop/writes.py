"""Weights that the script writes between two steps, e.g. to return to an earlier checkpoint.

Some algorithms keep earlier weights, and would undo or extrapolate such a write:

- Push-sum and D2 get the exact change, and move their state along with it.
- DiLoCo's outer parameters are shared, but each rank's write may differ. In the round of a write,
  that tensor is therefore averaged without the outer step.

A write through `.data` reaches no hook or version counter. Comparing all values in every step
would take another copy of the model, so DiLoCo compares a sample of each tensor. It treats a write
that misses the sample as progress of the round.

Shape letters: P parameters; K parameter tensors; S sampled values of a tensor.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.d2 import D2
from mlscale.decentral.algorithms.push_sum import PushSum
from mlscale.decentral.exchange.flat import FlatModel

SAMPLE_SIZE = 256


class WriteTracker:
    """Compares the parameters with those at the end of the last step.

    Args:
        flat: The model's parameters.
        algorithm: The algorithm, whose parameters must be up to date.
    """

    def __init__(self, flat: FlatModel, algorithm: Algorithm) -> None:
        self._flat = flat
        self._algorithm = algorithm
        sizes_K = torch.tensor([math.prod(shape) for shape in flat.layout.shapes], device="cpu")
        self._shape = len(sizes_K), min(SAMPLE_SIZE, int(sizes_K.max()))
        positions_S = torch.arange(self._shape[1], device="cpu")
        self._offsets_KS = positions_S * sizes_K[:, None] // max(1, len(positions_S))
        indices_KS = (sizes_K.cumsum(0) - sizes_K)[:, None] + self._offsets_KS
        # A rank's shard of the last tensor can be empty.
        indices = indices_KS.clamp_max(len(flat.x) - 1).flatten()
        self._indices = indices.to(flat.x.device, non_blocking=True)
        self._previous_P = algorithm.x.clone() if isinstance(algorithm, PushSum | D2) else None
        self._sample_KS = self._take_sample(flat.x)

    def _take_sample(self, x_P: Tensor) -> Tensor:
        return x_P.index_select(0, self._indices).view(self._shape)

    def end_step(self) -> None:
        """Note the parameters that a step has left."""
        self._sample_KS = self._take_sample(self._flat.x)
        if self._previous_P is not None:
            self._previous_P.copy_(self._algorithm.x)

    def find_written(self, x_P: Tensor) -> Tensor:
        """Return whether each tensor (K,) of some parameters differs from the last step's."""
        return (self._take_sample(x_P) != self._sample_KS).any(dim=1)

    def has_values_of_last_step(self, index: int, param: Tensor) -> bool:
        """Return whether one parameter has the values that the last step has left."""
        sample_S = param.detach().flatten()[self._offsets_KS[index]]
        return torch.equal(sample_S.to(self._sample_KS), self._sample_KS[index])

    def shift_state(self) -> None:
        """Before a step, move the earlier weights of push-sum and D2 along with a write."""
        if self._previous_P is not None and isinstance(self._algorithm, PushSum | D2):
            self._algorithm.shift(self._previous_P.neg_().add_(self._algorithm.x))

    def state_dict(self, x_P: Tensor) -> dict[str, Tensor]:
        """Return the last step's values if the saved parameters contain a later write."""
        if not self.find_written(x_P).any():
            return {}
        previous = {} if self._previous_P is None else {"previous": self._previous_P}
        return {"sample": self._sample_KS, **previous}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore the result of `state_dict`, after the parameters were loaded."""
        self.end_step()
        if "sample" in state:
            self._sample_KS.copy_(state["sample"])
        if self._previous_P is not None and "previous" in state:
            self._previous_P.copy_(state["previous"])
