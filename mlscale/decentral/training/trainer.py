"""Steps and epochs of one replica, or of all replicas of a simulation: the same code.

Shape letters: N replicas; P parameters; K parameter tensors; B examples of a batch; C classes.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

from mlscale.core.errors import WorkFailed
from mlscale.decentral.exchange.flat import limit_norm

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from torch import Tensor

    from mlscale.decentral.algorithms.base import Algorithm
    from mlscale.decentral.exchange.flat import Layout


class Replicas(Protocol):
    """One replica, or all of them.

    Attributes:
        layout: Where each parameter lies.
        x: (P,) or (N, P) parameters.
        g: (P,) or (N, P) gradients.
        parameters: What an optimizer is given.
    """

    layout: Layout
    x: Tensor
    g: Tensor
    parameters: list[Tensor]

    def compute(self, x_B: Tensor, y_B: Tensor) -> Tensor:
        """Fill `g` with the gradients of a batch's loss and return the losses, (1,) or (N,)."""

    def outputs(self, x_B: Tensor) -> Iterator[Tensor]:
        """Yield each replica's outputs (B, C) for the same examples, as in evaluation."""

    def buffers(self) -> dict[str, Tensor]:
        """Return what the models keep besides parameters."""


class Diverged(WorkFailed):
    """A loss is NaN or infinite."""


class Trainer:
    """Takes steps.

    Args:
        replicas: The parameters, changed in place.
        algorithm: Mixes them.
        optimizer: Changes `replicas.parameters`; its learning rate is set before every step.
        max_grad_norm: Norm that gradients are scaled down to, each replica's own or, where the
            optimizer is given the mean of all, that; None to leave them.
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
        """Steps taken so far."""
        return self.algorithm.step

    def step(self, x_B: Tensor, y_B: Tensor, lr: float, *, measure: bool = False) -> Measured:
        """Take one step.

        Args:
            x_B: (B, ...) inputs; (N, B, ...) for a simulation.
            y_B: (B, ...) targets; (N, B, ...) for a simulation.
            lr: The learning rate.
            measure: Whether the norms before mixing are measured.

        Raises:
            Diverged: A loss is NaN or infinite; the parameters are as before the step.
        """
        replicas, algorithm = self.replicas, self.algorithm
        algorithm.before()
        device = replicas.x.device
        loss = replicas.compute(x_B.to(device), y_B.to(device))
        if not torch.isfinite(loss).all():
            raise Diverged(
                f"training diverged: the loss became {float(loss.max())} in step "
                f"{algorithm.step:,}",
                "try a lower --lr",
            )
        largest, of_mean = self._max_grad_norm, algorithm.averages_gradients
        with torch.no_grad():
            if largest is not None and not of_mean:
                limit_norm(replicas.g, largest)
            algorithm.gradient(replicas.g)
            if largest is not None and of_mean:
                limit_norm(replicas.g, largest)
            algorithm.settle()
            for group in self._optimizer.param_groups:
                group["lr"] = lr
            self._optimizer.step()
            norms = replicas.layout.norms(replicas.x.detach()) if measure else None
            algorithm.after(lr)
        return Measured(loss, norms)

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and plain values that `load` needs, for a checkpoint."""
        tensors = {"x": self.replicas.x.detach()}
        tensors |= {f"algorithm/{name}": one for name, one in self.algorithm.tensors().items()}
        tensors |= {f"buffers/{name}": one for name, one in self.replicas.buffers().items()}
        scalars: dict[str, Any] = {}
        for index, state in self._optimizer.state_dict()["state"].items():
            for name, value in state.items():
                if isinstance(value, torch.Tensor):
                    tensors[f"optimizer/{index}/{name}"] = value
                else:
                    scalars[f"{index}/{name}"] = value
        return tensors, {"step": self.step_number, "optimizer": scalars}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        with torch.no_grad():
            self.replicas.x.copy_(tensors["x"])
            for name, one in self.replicas.buffers().items():
                one.copy_(tensors[f"buffers/{name}"])
            own = _below("algorithm/", tensors)
            self.algorithm.load(own, int(state["step"]))
        document = self._optimizer.state_dict()
        document["state"] = {}
        for key, value in {**_below("optimizer/", tensors), **state["optimizer"]}.items():
            index, name = key.split("/", 1)
            document["state"].setdefault(int(index), {})[name] = value
        self._optimizer.load_state_dict(document)


class Measured(NamedTuple):
    """What came of one step.

    Attributes:
        loss: (1,) or (N,) of the batch, before the step.
        norms: (..., K) norms of each tensor between the optimizer's step and mixing, if measured.
    """

    loss: Tensor
    norms: Tensor | None


def _below(prefix: str, tensors: dict[str, Tensor]) -> dict[str, Any]:
    return {
        name.removeprefix(prefix): one for name, one in tensors.items() if name.startswith(prefix)
    }


class Epoch(NamedTuple):
    """What came of an epoch.

    Attributes:
        loss: (1,) or (N,) mean losses of the batches.
        norms: (K,) or (N, K) norms of each tensor before the last mixing.
        seconds: How long it took, evaluation apart.
    """

    loss: Tensor
    norms: Tensor
    seconds: float


def train_epoch(
    trainer: Trainer,
    steps: int,
    take: Callable[[int], tuple[Tensor, Tensor]],
    lr: Callable[[int], float],
) -> Generator[int, None, Epoch]:
    """Take the steps of an epoch, and yield after each how many there were in the training.

    Args:
        trainer: Takes them.
        steps: How many.
        take: The inputs and targets of a step of the epoch.
        lr: The learning rate of a step of the training.

    Returns:
        What came of it.

    Raises:
        Diverged: A loss is NaN or infinite.
    """
    import torch

    began_s = time.monotonic()
    losses: list[Tensor] = []
    for step in range(steps):
        x_B, y_B = take(step)
        measured = trainer.step(x_B, y_B, lr(trainer.step_number), measure=step == steps - 1)
        losses.append(measured.loss)
        yield trainer.step_number
    norms = measured.norms
    assert norms is not None  # noqa: S101 - the last step measures
    return Epoch(torch.stack(losses).mean(dim=0), norms, time.monotonic() - began_s)
