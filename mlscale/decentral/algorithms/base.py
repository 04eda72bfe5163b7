"""The base class of decentralized algorithms: training step hooks and checkpoint state.

In each step, the trainer calls `before_forward`, computes gradients, calls `transform_gradient` and
`before_step`, steps the optimizer, and calls `after_step`. All hooks operate in place on flat
parameters (..., P): one replica's in a worker process, or all replicas' in a simulation.

Shape letters: P parameters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.decentral.exchange.mixer import GossipMixer
    from mlscale.decentral.graphs.mixing import MixingMatrix


class Algorithm:
    """A decentralized optimization algorithm, defined by hooks around the optimizer step.

    Args:
        x: (..., P) flat parameters, which the optimizer and the algorithm update in place.
        mixer: Exchanges tensors between replicas.

    Attributes:
        step: The zero-based training step, which selects the next mixing matrix.
    """

    summary: ClassVar[str]
    """One-line description for listings."""
    requires_all_replicas: ClassVar[bool] = False
    """Whether losing a replica is fatal, because of global averages or state that sums over all."""
    has_builtin_momentum: ClassVar[bool] = False
    """Whether the algorithm has built-in momentum, which requires plain SGD as the optimizer."""
    averages_gradients: ClassVar[bool] = False
    """Whether the optimizer receives the all-reduced gradient, which keeps replicas identical."""
    needs_master_weights: ClassVar[bool] = False
    """Whether state accumulates over many steps, which needs more than half precision."""
    period_steps: ClassVar[int] = 1
    """Default number of steps between communications."""
    uses_global_average: ClassVar[bool] = False
    """Whether the algorithm takes a global average every `inner_steps` steps."""

    def __init__(self, x: Tensor, mixer: GossipMixer) -> None:
        self.x, self.mixer = x, mixer
        self.step = 0

    @classmethod
    def prepare_mixing(cls, mixing: MixingMatrix) -> MixingMatrix:
        """Return the mixing matrix that this algorithm uses in place of the topology's."""
        return mixing

    def before_forward(self) -> None:
        """Run before the forward pass."""

    def transform_gradient(self, g: Tensor) -> None:
        """Transform the gradient (..., P) in place before the optimizer uses it."""

    def before_step(self) -> None:
        """Run after the backward pass, immediately before the optimizer step."""

    def after_step(self, lr: float) -> None:
        """Mix the parameters after an optimizer step with learning rate `lr`."""
        raise NotImplementedError

    def wait(self) -> None:
        """Wait for any exchange that continues between steps. This does not change the result."""

    def state_dict(self) -> dict[str, Tensor]:
        """Return the algorithm's state tensors, (..., P) or (..., 1), excluding the parameters."""
        return {}

    def load_state_dict(self, tensors: dict[str, Tensor], step: int) -> None:
        """Restore the result of `state_dict`, which was saved at the given step."""
        self.step = step
        for name, tensor in self.state_dict().items():
            tensor.copy_(tensors[name])
