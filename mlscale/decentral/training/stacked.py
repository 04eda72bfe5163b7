"""Simulated replicas of a built-in model, as the rows of one matrix with a single optimizer.

Shape letters: N replicas; P parameters; B batch size; K classes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap

from mlscale.core.training.graphs import GraphedStep
from mlscale.decentral.exchange.flat import ParameterLayout
from mlscale.decentral.training.grouped import GroupedModel, can_group
from mlscale.supervised.tasks.batch import Batch

if TYPE_CHECKING:
    from mlscale.decentral.training.replica import BackwardPass

    Loss = Callable[[Tensor, Tensor], Tensor]

CONVOLUTION_TYPES = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
MAX_CPU_CHUNK_PARAMETERS = 1 << 21
"""Parameters of all replicas in one vmap call, so that their gradients fit in the CPU cache."""
MAX_GPU_CHUNK_INPUTS = 1 << 22
"""Input values of the replicas that a GPU computes at once. A ResNet keeps about 600 bytes for
each. The limit does not depend on the free memory, because it affects the rounding."""


class StackedReplicas:
    """N replicas of a model in one process, all initialized with the model's weights.

    This is faster than one module per replica, but needs a float32 model without dropout that maps
    a tensor to logits, and batches of equal shape.

    On CUDA, the replicas of an image model run as one `GroupedModel`, in a CUDA graph. Elsewhere,
    dense models are vectorized with vmap, and the others run one replica at a time, because grouped
    convolutions are slower on a CPU.

    Args:
        model: Provides the forward pass. It is moved to `device`.
        num_replicas: N.
        loss: Maps outputs and targets to a scalar.
        device: The compute device.
        vmap_safe: Whether the model supports vmap.

    Attributes:
        layout: The position of each parameter tensor in a row.
        x: (N, P) parameters.
        g: (N, P) gradients.
        parameters: Views of shape (N, *shape) for the optimizer. One optimizer equals N separate
            ones only if it is elementwise, like SGD and Adam.
    """

    def __init__(
        self,
        model: nn.Module,
        num_replicas: int,
        loss: Loss,
        device: str = "cpu",
        *,
        vmap_safe: bool = False,
    ) -> None:
        self.model = model.to(device)
        self.loss = loss
        self.layout = ParameterLayout.from_model(self.model)
        self.x = self.layout.flatten(self.model).expand(num_replicas, -1).clone()
        self.g = torch.zeros_like(self.x)
        self.parameters = [view.requires_grad_() for view in self.layout.views(self.x)]
        for parameter, view in zip(self.parameters, self.layout.views(self.g), strict=True):
            parameter.grad = view
        self._buffers = {
            name: buffer.expand(num_replicas, *buffer.shape).clone()
            for name, buffer in self.model.named_buffers()
        }
        has_convolutions = any(
            isinstance(module, CONVOLUTION_TYPES) for module in self.model.modules()
        )
        self._forward_backward = (
            self._forward_backward_vmap
            if vmap_safe and not has_convolutions
            else self._forward_backward_loop
        )
        self._vmapped_grad = vmap(grad_and_value(self._compute_loss), randomness="different")
        self._is_grouped = self.x.is_cuda and can_group(self.model)
        self._grouped: GroupedGradients | None = None

    def _compute_loss(self, parameters: dict[str, Tensor], x_B: Tensor, y_B: Tensor) -> Tensor:
        loss: Tensor = self.loss(functional_call(self.model, parameters, (x_B,)), y_B)
        return loss

    def get_parameter_sets(self) -> list[tuple[nn.Module, list[Tensor]]]:
        """Return the model and the stacked parameters, which share one optimizer."""
        return [(self.model, self.parameters)]

    def forward_backward(
        self, batches: Sequence[Batch], step: int, backward: BackwardPass
    ) -> Tensor:
        """Write each replica's batch gradient to `g`, and return the losses (N,)."""
        del step, backward  # there is no dropout to seed, and no loss to weight or scale
        x_NB = torch.stack([cast("Tensor", batch.inputs) for batch in batches])
        y_NB = torch.stack([cast("Tensor", batch.targets) for batch in batches])
        if not self._is_grouped:
            return self._forward_backward(x_NB, y_NB)
        if self._grouped is None:
            self._grouped = GroupedGradients(self, x_NB, y_NB)
        return self._grouped(x_NB, y_NB)

    def _forward_backward_vmap(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        num_replicas, num_parameters = self.x.shape
        chunk_size = num_replicas
        if self.x.device.type == "cpu":
            chunk_size = max(1, MAX_CPU_CHUNK_PARAMETERS // num_parameters)
        losses = []
        for start in range(0, num_replicas, chunk_size):
            rows = slice(start, start + chunk_size)
            parameters = self.layout.named_views(self.x[rows].detach())
            gradients, chunk_losses = self._vmapped_grad(parameters, x_NB[rows], y_NB[rows])
            for name, view in self.layout.named_views(self.g[rows]).items():
                view.copy_(gradients[name])
            losses.append(chunk_losses.detach())
        return torch.cat(losses)

    def _forward_backward_loop(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        losses = []
        for replica, (x_B, y_B) in enumerate(zip(x_NB, y_NB, strict=True)):
            leaves = [view.detach().requires_grad_() for view in self.layout.views(self.x[replica])]
            state = dict(zip(self.layout.names, leaves, strict=True)) | self._get_replica_buffers(
                replica
            )
            loss = self.loss(functional_call(self.model, state, (x_B,)), y_B)
            gradients = torch.autograd.grad(loss, leaves, allow_unused=True)
            for view, gradient in zip(self.layout.views(self.g[replica]), gradients, strict=True):
                view.zero_() if gradient is None else view.copy_(gradient)
            losses.append(loss.detach())
        return torch.stack(losses)

    def find_unused_parameters(self) -> list[set[int]]:
        """Return no indices: the optimizer updates all parameters."""
        return [set()]

    def restore_views(self) -> None:
        """Do nothing, because built-in optimizers update the parameters in place."""

    def check_frozen_parameters(self) -> None:
        """Do nothing, because built-in models have no frozen parameters."""

    def get_eval_model(self, index: int) -> Callable[[Tensor], Tensor]:
        """Return the forward function of a replica."""
        state = self.layout.named_views(self.x[index].detach()) | self._get_replica_buffers(index)
        return lambda x_B: functional_call(self.model, state, (x_B,))

    def buffers(self) -> dict[str, Tensor]:
        """Return the model buffers of all replicas, each of shape (N, ...)."""
        return dict(self._buffers)

    def load_buffers(self, buffers: Mapping[str, Tensor]) -> None:
        """Restore the result of `buffers`."""
        for name, buffer in self._buffers.items():
            buffer.copy_(buffers[name])

    def _get_replica_buffers(self, replica: int) -> dict[str, Tensor]:
        return {name: buffer[replica] for name, buffer in self._buffers.items()}


class GroupedGradients:
    """Computes the gradients of stacked replicas with one replay of a CUDA graph.

    Args:
        replicas: Their gradients and buffers are updated in place.
        x_NB: (N, B, ...) the first inputs. All later ones must have this shape.
        y_NB: (N, B) the first targets.
    """

    def __init__(self, replicas: StackedReplicas, x_NB: Tensor, y_NB: Tensor) -> None:
        self._replicas = replicas
        self._model = GroupedModel(replicas.model)
        self._x_NB = torch.empty_like(x_NB)
        self._y_NB = torch.empty_like(y_NB)
        self._losses_N = replicas.x.new_zeros(len(x_NB))
        max_chunk_size = max(1, MAX_GPU_CHUNK_INPUTS // x_NB[0].numel())
        self._chunk_size = math.ceil(len(x_NB) / math.ceil(len(x_NB) / max_chunk_size))
        written = [
            *torch.split(replicas.g, self._chunk_size),
            self._losses_N,
            *replicas.buffers().values(),
        ]
        self._step = GraphedStep(
            self._compute, x_NB.device, name="backward pass of the replicas", state=lambda: written
        )

    def __call__(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        """Write each replica's batch gradient to `g`, and return the losses (N,)."""
        self._x_NB.copy_(x_NB)
        self._y_NB.copy_(y_NB)
        self._step()
        return self._losses_N.clone()  # the check of the loss reads it many steps later

    def _compute(self) -> None:
        replicas = self._replicas
        for start in range(0, len(self._x_NB), self._chunk_size):
            rows = slice(start, start + self._chunk_size)
            views = replicas.layout.named_views(replicas.x.detach()[rows])
            leaves = {
                name: view.contiguous().detach().requires_grad_() for name, view in views.items()
            }
            buffers = {name: buffer[rows] for name, buffer in replicas.buffers().items()}
            logits_NBK = self._model(leaves | buffers, self._x_NB[rows])
            losses_N = vmap(replicas.loss)(logits_NBK, self._y_NB[rows])
            gradients = torch.autograd.grad(losses_N.sum(), list(leaves.values()))
            torch.cat([gradient.flatten(1) for gradient in gradients], dim=1, out=replicas.g[rows])
            self._losses_N[rows] = losses_N.detach()
