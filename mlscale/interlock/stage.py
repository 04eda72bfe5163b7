"""One stage of a pipeline: its part of the network, its head, and the gradients that it takes.

Both engines drive stages by the same calls, micro-batch by micro-batch:

    hidden = stage.forward(m, inputs)        # for the next stage
    stage.learn_head(m, targets)             # its own loss, if anyone follows it
    back = stage.back(m, loss, gradient)     # for each loss that it receives, and for its own
    stage.step()                             # once all micro-batches are through
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor
    from torch.optim import Optimizer

    from mlscale.interlock.routing import Route

    Loss = Callable[[Tensor, Tensor], Tensor]


class Stage:
    """A stage and what it remembers of the micro-batches that are under way.

    Args:
        number: From 0.
        route: What it has to do with losses.
        body: Its part of the network.
        head: From what it gives to outputs; None where it needs none. The last stage has none: its
            body ends in the network's outputs.
        loss: From outputs and targets to a mean loss.
        num_parts: M, whose mean gradient counts.
        optimizer: Of body and head.

    Attributes:
        losses: Its own loss on each micro-batch since the last step; of the last stage, the
            network's.
    """

    def __init__(
        self,
        number: int,
        route: Route,
        body: nn.Module,
        head: nn.Module | None,
        loss: Loss,
        num_parts: int,
        optimizer: Optimizer | None = None,
    ) -> None:
        self.number, self.route, self.body, self.head = number, route, body, head
        self._loss, self._num_parts, self.optimizer = loss, num_parts, optimizer
        self._inputs: dict[int, Tensor] = {}
        self._outputs: dict[int, Tensor] = {}
        self._own: dict[int, Tensor] = {}
        self.losses: list[Tensor] = []

    def forward(self, part: int, inputs: Tensor) -> Tensor:
        """Return what the next stage takes, cut off from this one's graph."""
        needs_gradient = bool(self.route.passes) and inputs.is_floating_point()
        self._inputs[part] = inputs.detach().requires_grad_(needs_gradient)
        self._outputs[part] = self.body(self._inputs[part])
        return self._outputs[part].detach()

    def learn_head(self, part: int, targets: Tensor) -> None:
        """Take the own loss of a micro-batch, and the head's gradients of it."""
        hidden = self._outputs[part].detach().requires_grad_()
        outputs = hidden if self.head is None else self.head(hidden)
        loss = self._loss(outputs, targets) / self._num_parts
        loss.backward()  # type: ignore[no-untyped-call]
        assert hidden.grad is not None  # noqa: S101 - it was asked for above
        self._own[part] = hidden.grad
        self.losses.append(loss.detach() * self._num_parts)

    def back(self, part: int, loss: int, gradient: Tensor | None = None) -> Tensor | None:
        """Take a loss's gradient through the stage.

        The loss that its weights follow comes last, and ends the micro-batch.

        Args:
            part: Of which micro-batch.
            loss: Whose gradient it is.
            gradient: With respect to the outputs; None for its own loss.

        Returns:
            With respect to the inputs, if the stage before wants it.
        """
        gradient = self._own.pop(part) if gradient is None else gradient
        inputs, outputs = self._inputs[part], self._outputs[part]
        if loss != self.route.follows:
            (found,) = torch.autograd.grad(outputs, inputs, gradient, retain_graph=True)
            return found
        del self._inputs[part], self._outputs[part]
        outputs.backward(gradient)  # type: ignore[no-untyped-call]
        return inputs.grad if loss in self.route.passes else None

    def step(self) -> float:
        """Change the weights, and return the mean of the own losses; NaN without any."""
        if self.optimizer is not None:
            self.optimizer.step()
            self.optimizer.zero_grad()
        losses, self.losses = self.losses, []
        return float(torch.stack(losses).mean()) if losses else float("nan")


def take_gradients(stages: list[Stage], parts: list[tuple[Any, Any]]) -> None:
    """Take a batch through all stages in this process: the reference for every other engine.

    Args:
        stages: Of one network, in order.
        parts: Inputs and targets of each micro-batch.
    """
    for part, (inputs, targets) in enumerate(parts):
        hidden = inputs
        for stage in stages:
            hidden = stage.forward(part, hidden)
            if stage.route.has_loss:
                stage.learn_head(part, targets)
        arriving: dict[int, Tensor] = {}
        for stage in reversed(stages):
            gradients: dict[int, Tensor | None] = dict(arriving)
            if stage.route.has_loss:
                gradients[stage.number] = None  # its own
            arriving = {}
            last = stage.route.follows
            for loss in [*(one for one in gradients if one != last), last]:
                found = stage.back(part, loss, gradients[loss])
                if found is not None:
                    arriving[loss] = found
