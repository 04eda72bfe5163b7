"""The batch size controller interface."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerInput:
    """Training state that a batch size controller receives after each optimizer step.

    Attributes:
        batch: Most recently requested batch size.
        first_batch: Initial batch size.
        samples: Number of samples processed so far.
        cosine: Cosine similarity of this step's half-batch gradients, or None if not measured.
        noise_scale: Smoothed gradient noise scale in samples. Infinite if noise dominates the
            gradient estimate, and None before the first measurement.
        lr_share: Scheduled learning rate as a fraction of its peak so far.

    Example:
        To test a controller without training:

        >>> from mlscale.batching import Controller, ControllerInput
        >>> class InverseDecay(Controller):
        ...     def next_batch(self, state):
        ...         return state.first_batch / state.lr_share
        >>> state = ControllerInput(
        ...     batch=32, first_batch=32, samples=640, cosine=None, noise_scale=None, lr_share=0.25
        ... )
        >>> InverseDecay().next_batch(state)
        128.0
    """

    batch: float
    first_batch: float
    samples: float
    cosine: float | None
    noise_scale: float | None
    lr_share: float


class Controller(ABC):
    """Chooses the next batch size.

    The attributes of a custom subclass are checkpointed, unless it defines `state_dict()` and
    `load_state_dict(state)`. Built-in controllers are stateless.

    Example:
        >>> from mlscale.batching import Batching, Controller
        >>> class Doubling(Controller):
        ...     def next_batch(self, state):
        ...         return 2 * state.batch
        >>> model = nn.Linear(4, 1)
        >>> batching = Batching(model, torch.optim.SGD(model.parameters()), controller=Doubling)
        >>> for count, inputs in enumerate(torch.randn(6, 4), start=1):
        ...     model(inputs).backward()
        ...     if batching.step():
        ...         print("optimizer step after micro-batch", count)
        optimizer step after micro-batch 2
        optimizer step after micro-batch 6
    """

    measures: bool = True
    """Whether the controller needs gradient noise measurements."""

    @abstractmethod
    def next_batch(self, state: ControllerInput) -> float:
        """Return the next batch size, before clamping and rounding to whole micro-batches."""
