"""One pipeline stage: its slice of the network, its auxiliary head and its backward passes.

All engines drive a stage with the same calls for each micro-batch m:

    hidden = stage.forward(m, inputs)           # activations for the next stage
    stage.compute_loss(m, targets)              # if any stage is trained on this stage's loss
    grad = stage.backward(m, loss, gradient)    # for each received loss, and for its own
    stage.step()                                # after all micro-batches
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor
    from torch.optim import Optimizer

    from mlscale.interlock.routing import GradientRoute

    Loss = Callable[[Tensor, Tensor], Tensor]


class PipelineStage:
    """A pipeline stage, with the saved activations of its in-flight micro-batches.

    Args:
        number: The zero-based stage index.
        route: The stage's gradient route.
        body: The stage's slice of the network.
        head: The auxiliary head, or None. The last stage has none, since its body produces the
            network's outputs.
        loss: Maps outputs and targets to a mean loss.
        num_micro_batches: The number of micro-batches M, over which gradients are averaged.
        optimizer: The optimizer of the body and the head.

    Attributes:
        losses: This stage's auxiliary or final loss on each micro-batch since the last step.
    """

    def __init__(
        self,
        number: int,
        route: GradientRoute,
        body: nn.Module,
        head: nn.Module | None,
        loss: Loss,
        num_micro_batches: int,
        optimizer: Optimizer | None = None,
    ) -> None:
        self.number, self.route, self.body, self.head = number, route, body, head
        self._loss, self._num_micro_batches, self.optimizer = loss, num_micro_batches, optimizer
        self._inputs: dict[int, Tensor] = {}
        self._outputs: dict[int, Tensor] = {}
        self._local_grads: dict[int, Tensor] = {}
        self.losses: list[Tensor] = []

    def forward(self, micro_batch: int, inputs: Tensor) -> Tensor:
        """Run the forward pass, and return the detached activations for the next stage."""
        needs_gradient = bool(self.route.relayed_losses) and inputs.is_floating_point()
        self._inputs[micro_batch] = inputs.detach().requires_grad_(needs_gradient)
        self._outputs[micro_batch] = self.body(self._inputs[micro_batch])
        return self._outputs[micro_batch].detach()

    def compute_loss(self, micro_batch: int, targets: Tensor) -> None:
        """Compute this stage's loss on a micro-batch, and backpropagate it through the head."""
        hidden = self._outputs[micro_batch].detach().requires_grad_()
        outputs = hidden if self.head is None else self.head(hidden)
        loss = self._loss(outputs, targets) / self._num_micro_batches
        loss.backward()  # type: ignore[no-untyped-call]
        assert hidden.grad is not None  # noqa: S101 - requires_grad_() was set above
        self._local_grads[micro_batch] = hidden.grad
        self.losses.append(loss.detach() * self._num_micro_batches)

    def backward(
        self, micro_batch: int, loss: int, gradient: Tensor | None = None
    ) -> Tensor | None:
        """Backpropagate one loss's gradient through the stage.

        The loss that trains this stage's weights must come last, because it frees the micro-batch.

        Args:
            micro_batch: The micro-batch index.
            loss: The loss that the gradient belongs to.
            gradient: The gradient of the stage's outputs, or None for this stage's own loss.

        Returns:
            The gradient of the stage's inputs if the previous stage needs it, otherwise None.
        """
        gradient = self._local_grads.pop(micro_batch) if gradient is None else gradient
        inputs, outputs = self._inputs[micro_batch], self._outputs[micro_batch]
        if loss != self.route.training_loss:
            (input_grad,) = torch.autograd.grad(outputs, inputs, gradient, retain_graph=True)
            return input_grad
        del self._inputs[micro_batch], self._outputs[micro_batch]
        outputs.backward(gradient)  # type: ignore[no-untyped-call]
        return inputs.grad if loss in self.route.relayed_losses else None

    def step(self) -> float:
        """Step the optimizer, and return this stage's mean loss, or NaN if it computes none."""
        if self.optimizer is not None:
            self.optimizer.step()
            self.optimizer.zero_grad()
        losses, self.losses = self.losses, []
        return float(torch.stack(losses).mean()) if losses else float("nan")


def accumulate_pipeline_gradients(
    stages: list[PipelineStage], micro_batches: list[tuple[Any, Any]]
) -> None:
    """Accumulate a batch's gradients through all stages in one process (reference implementation).

    Args:
        stages: The stages of one network, in order.
        micro_batches: The inputs and targets of each micro-batch.
    """
    for micro_batch, (inputs, targets) in enumerate(micro_batches):
        hidden = inputs
        for stage in stages:
            hidden = stage.forward(micro_batch, hidden)
            if stage.route.has_loss:
                stage.compute_loss(micro_batch, targets)
        incoming: dict[int, Tensor] = {}
        for stage in reversed(stages):
            gradients: dict[int, Tensor | None] = dict(incoming)
            if stage.route.has_loss:
                gradients[stage.number] = None  # this stage's own loss
            incoming = {}
            training_loss = stage.route.training_loss
            for loss in [*(other for other in gradients if other != training_loss), training_loss]:
                input_grad = stage.backward(micro_batch, loss, gradients[loss])
                if input_grad is not None:
                    incoming[loss] = input_grad
