"""DiLoCo: local training whose averaged update is the pseudo-gradient of an outer optimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar

import torch
from torch import Tensor

from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.names import OPTION_DEFAULTS
from mlscale.decentral.exchange.mixer import GossipMixer

if TYPE_CHECKING:
    from mlscale.decentral.exchange.round_tally import RoundTally

DEFAULT_INNER_STEPS = 32
DEFAULT_OUTER_LR = OPTION_DEFAULTS["outer_lr"]
DEFAULT_OUTER_MOMENTUM = OPTION_DEFAULTS["outer_momentum"]


class DiLoCo(Algorithm):
    """DiLoCo: takes an outer Nesterov step every `inner_steps` steps. It uses no topology.

    The outer parameters x_old are those from which all replicas started their inner steps:

        delta = mean(x_old - x)
        m <- outer_momentum m + delta
        x_old <- x_old - outer_lr (delta + outer_momentum m)
        x <- x_old

    Source: Douillard et al. 2023.
    """

    summary: ClassVar[str] = f"an outer Nesterov step every {DEFAULT_INNER_STEPS} local steps"
    period_steps: ClassVar[int] = DEFAULT_INNER_STEPS
    requires_all_replicas: ClassVar[bool] = True
    needs_master_weights: ClassVar[bool] = True
    uses_graph: ClassVar[bool] = False
    round_tally: RoundTally | None = None
    """Weights the replicas in a custom training loop, and knows what its script has written."""
    on_global_average: Callable[[], None] | None = None
    """Called on all ranks in each round, to synchronize what is not a parameter."""

    def __init__(
        self,
        x: Tensor,
        mixer: GossipMixer,
        inner_steps: int = DEFAULT_INNER_STEPS,
        outer_lr: float = DEFAULT_OUTER_LR,
        outer_momentum: float = DEFAULT_OUTER_MOMENTUM,
    ) -> None:
        super().__init__(x, mixer)
        self._inner_steps = inner_steps
        self._lr = outer_lr
        self._beta = outer_momentum
        self._old = x.clone()
        self._momentum = x.new_zeros(x.shape)

    def after_step(self, lr: float) -> None:
        """Take the outer optimizer step every `inner_steps` steps."""
        if (self.step + 1) % self._inner_steps == 0:
            delta = self._average_updates()
            self._momentum.mul_(self._beta).add_(delta)
            nesterov_direction = delta.add_(self._momentum, alpha=self._beta)
            self._old.sub_(nesterov_direction, alpha=self._lr)
            self.x.copy_(self._old)
            if self.on_global_average is not None:
                self.on_global_average()

    def _average_updates(self) -> Tensor:
        """Return the mean update. That of a written tensor is applied here, with no outer step."""
        if self.round_tally is None:
            mean_delta: Tensor = self.mixer.mean(self._old - self.x, in_place=True)
            return mean_delta
        # One message has the update and a flag for each tensor that was written.
        flags = self.round_tally.take_writes()
        size = len(self.x)
        message = self.x.new_empty(size + len(flags))
        delta = torch.sub(self._old, self.x, out=message[:size])
        message[size:] = flags
        own, mean = self.round_tally.take_samples()
        if own != mean:
            delta.mul_(own / mean)
        self.mixer.mean(message, in_place=True)
        for start, stop in self.round_tally.list_ranges(message[size:]):
            self._old[start:stop] -= delta[start:stop]
            delta[start:stop] = self._momentum[start:stop] = 0
        return delta

    def state_dict(self) -> dict[str, Tensor]:
        """Return the outer parameters and momentum."""
        return {"old": self._old, "outer_momentum": self._momentum}
