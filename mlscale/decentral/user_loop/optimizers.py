"""The optimizers of a replica, which step together, e.g. Muon for matrices and AdamW for others."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from torch.optim import Optimizer

from mlscale.core.errors import UserError
from mlscale.decentral.user_loop.hints import show_hints


def list_optimizers(given: Optimizer | Sequence[Optimizer]) -> list[Optimizer]:
    """Return the `optimizer` argument of `Gossip` as a list.

    Raises:
        UserError: The list is empty, or has an optimizer twice.
    """
    optimizers = list(given) if isinstance(given, list | tuple) else [given]
    if not optimizers or len(set(map(id, optimizers))) < len(optimizers):
        raise UserError("expected an optimizer, or a list of different optimizers")
    return optimizers  # type: ignore[return-value]


def warn_if_resumed_alone(optimizers: Sequence[Optimizer]) -> None:
    """Before the first step of DiLoCo, warn if the optimizers are not at their first step too."""
    states = (state for optimizer in optimizers for state in optimizer.state.values())
    # Some optimizers, such as Adagrad, create their state with a step count of zero.
    if any(state and state.get("step", 1) for state in states):
        warnings.warn(
            "the optimizer has a state from earlier steps, but Gossip has none, so the outer "
            "momentum of diloco starts from zero; to resume, also save gossip.state_dict(), and "
            "pass it to gossip.load_state_dict()",
            stacklevel=2,
        )


class OptimizerTurns:
    """Finds the first and the last update of a step, when a trainer steps each optimizer.

    Args:
        optimizers: The optimizers. The list may grow before the first step.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._stepped: list[Optimizer] = []

    @show_hints()
    def is_first(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer's update begins a step.

        Raises:
            UserError: It has already stepped, and another one has not.
        """
        if optimizer in self._stepped:
            raise UserError(
                f"{type(optimizer).__name__}.step() was called again before the other optimizers "
                "had stepped",
                "step all optimizers after each backward pass; for models that take turns, as in "
                "a GAN, create one Gossip for each",
            )
        return not self._stepped

    def end_turn(self, optimizer: Optimizer) -> bool:
        """Note an optimizer's update, and return whether it ends the step."""
        self._stepped.append(optimizer)
        if len(self._stepped) < len(self._optimizers):
            return False
        self._stepped = []
        return True
