"""A replica that runs in its own process, with flattened parameters, and its epoch loop.

Shape letters: P parameters; K parameter tensors; B batch size; C classes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch

from mlscale.core.tasks.base import evaluate_models
from mlscale.decentral.exchange.flat import FlatModel
from mlscale.decentral.training.observer import ReplicaEpochReport
from mlscale.decentral.training.trainer import train_epoch

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from torch import Tensor, nn

    from mlscale.decentral.exchange.processes import ProcessMixer
    from mlscale.decentral.training.setup import TrainingSetup
    from mlscale.decentral.training.trainer import Trainer

    Loss = Callable[[Tensor, Tensor], Tensor]


class Replica(FlatModel):
    """A model whose parameters and gradients are views of flat tensors.

    Args:
        model: It is moved to `device`, and its parameters become views.
        loss: Maps outputs and targets to a scalar.
        device: The compute device.

    Attributes:
        g: (P,) gradients. Parameters that the loss does not use have zero gradients.
    """

    def __init__(self, model: nn.Module, loss: Loss, device: str = "cpu") -> None:
        super().__init__(model.to(device))
        self.model, self._loss = model, loss
        self.g = torch.zeros_like(self.x)
        for parameter, view in zip(self.parameters, self.layout.views(self.g), strict=True):
            parameter.grad = view

    def forward_backward(self, x_B: Tensor, y_B: Tensor) -> Tensor:
        """Write the batch gradient to `g`, and return the loss (1,)."""
        self.model.train()
        self.g.zero_()
        loss = self._loss(self.model(x_B), y_B)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach().reshape(1)

    def outputs(self, x_B: Tensor) -> Iterator[Tensor]:
        """Yield this replica's eval-mode outputs (B, C)."""
        self.model.eval()
        with torch.no_grad():
            yield self.model(x_B)

    def buffers(self) -> dict[str, Tensor]:
        """Return the model's buffers, such as batch norm statistics."""
        return dict(self.model.named_buffers())


class FinishedEpoch(NamedTuple):
    """An epoch that a replica has trained but not yet saved.

    Attributes:
        epoch: The zero-based epoch.
        report: The replica's statistics.
        norms_K: (K,) tensor norms before the last gossip round.
    """

    epoch: int
    report: ReplicaEpochReport
    norms_K: Tensor


def train_replica_epochs(
    setup: TrainingSetup,
    rank: int,
    replica: Replica,
    trainer: Trainer,
    mixer: ProcessMixer,
    start_epoch: int,
) -> Generator[int | FinishedEpoch]:
    """Train a replica's remaining epochs, yielding each step count and each `FinishedEpoch`.

    Raises:
        DivergenceError: The loss is NaN or infinite.
        MissingRankError: Another replica exited or timed out.
    """
    task = setup.task
    for epoch in range(start_epoch, setup.config.epochs):
        batches = setup.get_batches(rank, epoch)
        trained = yield from train_epoch(
            trainer, setup.steps_per_epoch, batches.get_batch, setup.get_lr
        )
        is_evaluated = rank in setup.get_evaluated_ranks(epoch)
        _, accuracies = evaluate_models(
            task, task.test, replica.outputs, int(is_evaluated), str(replica.x.device)
        )
        report = ReplicaEpochReport(
            rank,
            float(trained.loss),
            accuracies[0] if is_evaluated else None,
            mixer.traffic.sent_bytes,
            mixer.traffic.waited_s,
            trained.seconds,
        )
        mixer.traffic.sent_bytes = mixer.traffic.waited_s = 0.0
        yield FinishedEpoch(epoch, report, trained.norms)
