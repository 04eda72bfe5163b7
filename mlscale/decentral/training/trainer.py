"""The training step and epoch loop, shared by per-process replicas and the simulation.

Shape letters: N replicas; P parameters; K parameter tensors; B batch size; C classes.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

from mlscale.core.errors import DivergenceError
from mlscale.decentral.exchange.flat import clip_flat_grad_norm

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from torch import Tensor

    from mlscale.decentral.algorithms.base import Algorithm
    from mlscale.decentral.exchange.flat import ParameterLayout


class Replicas(Protocol):
    """A single replica, or all replicas of a simulation.

    Attributes:
        layout: The position of each parameter tensor in the flat vector.
        x: (P,) or (N, P) parameters.
        g: (P,) or (N, P) gradients.
        parameters: The tensors to pass to the optimizer.
    """

    layout: ParameterLayout
    x: Tensor
    g: Tensor
    parameters: list[Tensor]

    def forward_backward(self, x_B: Tensor, y_B: Tensor) -> Tensor:
        """Write the batch gradients to `g`, and return the losses, (1,) or (N,)."""

    def outputs(self, x_B: Tensor) -> Iterator[Tensor]:
        """Yield each replica's eval-mode outputs (B, C) for the same inputs."""

    def buffers(self) -> dict[str, Tensor]:
        """Return the model buffers, such as batch norm statistics."""


class Trainer:
    """Runs training steps: forward and backward pass, optimizer step and gossip.

    Args:
        replicas: Their parameters are updated in place.
        algorithm: The decentralized algorithm that mixes the parameters.
        optimizer: Updates `replicas.parameters`. Its learning rate is set before each step.
        max_grad_norm: Clipping threshold for each replica's gradient, or for the averaged gradient
            with all-reduce. None disables clipping.
    """

    def __init__(
        self,
        replicas: Replicas,
        algorithm: Algorithm,
        optimizer: torch.optim.Optimizer,
        max_grad_norm: float | None = None,
    ) -> None:
        self.replicas, self.algorithm = replicas, algorithm
        self._optimizer, self._max_grad_norm = optimizer, max_grad_norm

    @property
    def step_number(self) -> int:
        """The number of training steps taken so far."""
        return self.algorithm.step

    def step(
        self, x_B: Tensor, y_B: Tensor, lr: float, *, compute_norms: bool = False
    ) -> StepOutput:
        """Run one training step.

        Args:
            x_B: (B, ...) inputs, or (N, B, ...) in a simulation.
            y_B: (B, ...) targets, or (N, B, ...) in a simulation.
            lr: The learning rate.
            compute_norms: Whether to compute the tensor norms before gossip.

        Raises:
            DivergenceError: A loss is NaN or infinite. The parameters are unchanged.
        """
        replicas, algorithm = self.replicas, self.algorithm
        algorithm.before_forward()
        device = replicas.x.device
        loss = replicas.forward_backward(x_B.to(device), y_B.to(device))
        if not torch.isfinite(loss).all():
            raise DivergenceError(
                f"training diverged: the loss became {float(loss.max())} in step "
                f"{algorithm.step:,}",
                "try a lower --lr",
            )
        max_norm, clips_average = self._max_grad_norm, algorithm.averages_gradients
        with torch.no_grad():
            if max_norm is not None and not clips_average:
                clip_flat_grad_norm(replicas.g, max_norm)
            algorithm.transform_gradient(replicas.g)
            if max_norm is not None and clips_average:
                clip_flat_grad_norm(replicas.g, max_norm)
            algorithm.before_step()
            for group in self._optimizer.param_groups:
                group["lr"] = lr
            self._optimizer.step()
            norms = replicas.layout.compute_norms(replicas.x.detach()) if compute_norms else None
            algorithm.after_step(lr)
        return StepOutput(loss, norms)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and JSON state of a checkpoint, for `load_state_dict`."""
        tensors = {"x": self.replicas.x.detach()}
        tensors |= {
            f"algorithm/{name}": tensor for name, tensor in self.algorithm.state_dict().items()
        }
        tensors |= {f"buffers/{name}": tensor for name, tensor in self.replicas.buffers().items()}
        scalars: dict[str, Any] = {}
        for index, state in self._optimizer.state_dict()["state"].items():
            for name, value in state.items():
                if isinstance(value, torch.Tensor):
                    tensors[f"optimizer/{index}/{name}"] = value
                else:
                    scalars[f"{index}/{name}"] = value
        return tensors, {"step": self.step_number, "optimizer": scalars}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the replicas, algorithm and optimizer from the result of `state_dict`."""
        with torch.no_grad():
            self.replicas.x.copy_(tensors["x"])
            for name, buffer in self.replicas.buffers().items():
                buffer.copy_(tensors[f"buffers/{name}"])
            algorithm_state = _select_by_prefix("algorithm/", tensors)
            self.algorithm.load_state_dict(algorithm_state, int(state["step"]))
        optimizer_state = self._optimizer.state_dict()
        optimizer_state["state"] = {}
        for key, value in {
            **_select_by_prefix("optimizer/", tensors),
            **state["optimizer"],
        }.items():
            index, name = key.split("/", 1)
            optimizer_state["state"].setdefault(int(index), {})[name] = value
        self._optimizer.load_state_dict(optimizer_state)


class StepOutput(NamedTuple):
    """The output of one training step.

    Attributes:
        loss: (1,) or (N,) batch loss before the update.
        norms: (..., K) tensor norms between the optimizer step and gossip, if requested.
    """

    loss: Tensor
    norms: Tensor | None


def _select_by_prefix(prefix: str, tensors: dict[str, Tensor]) -> dict[str, Any]:
    return {
        name.removeprefix(prefix): tensor
        for name, tensor in tensors.items()
        if name.startswith(prefix)
    }


class EpochOutput(NamedTuple):
    """The output of one training epoch.

    Attributes:
        loss: (1,) or (N,) mean batch loss.
        norms: (K,) or (N, K) tensor norms before the last gossip round.
        seconds: Duration, excluding evaluation.
    """

    loss: Tensor
    norms: Tensor
    seconds: float


def train_epoch(
    trainer: Trainer,
    steps: int,
    get_batch: Callable[[int], tuple[Tensor, Tensor]],
    lr: Callable[[int], float],
) -> Generator[int, None, EpochOutput]:
    """Train one epoch, yielding the global step count after each step.

    Args:
        trainer: Runs the steps.
        steps: The number of steps.
        get_batch: Returns the inputs and targets for a step within the epoch.
        lr: Returns the learning rate for a global step.

    Raises:
        DivergenceError: A loss is NaN or infinite.
    """
    start_s = time.monotonic()
    losses: list[Tensor] = []
    for step in range(steps):
        x_B, y_B = get_batch(step)
        output = trainer.step(x_B, y_B, lr(trainer.step_number), compute_norms=step == steps - 1)
        losses.append(output.loss)
        yield trainer.step_number
    norms = output.norms
    assert norms is not None  # noqa: S101 - the last step computes them
    return EpochOutput(torch.stack(losses).mean(dim=0), norms, time.monotonic() - start_s)
