"""One replica in a process of its own: parameters in a flat tensor, and its epochs.

Shape letters: P parameters; K parameter tensors; B examples of a batch; C classes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch

from mlscale.core.tasks.base import evaluate
from mlscale.decentral.exchange.flat import FlatModel
from mlscale.decentral.training.observer import RankReport
from mlscale.decentral.training.trainer import train_epoch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import Tensor, nn

    Loss = Callable[[Tensor, Tensor], Tensor]
    from collections.abc import Generator

    from torch import Tensor

    from mlscale.decentral.exchange.processes import ProcessMixer
    from mlscale.decentral.training.setup import Setup
    from mlscale.decentral.training.trainer import Trainer


class Replica(FlatModel):
    """A model whose parameters and gradients are views of flat tensors.

    Args:
        model: Moved to the device; its parameters are made views.
        loss: From outputs and targets to a scalar.
        device: Where it computes.

    Attributes:
        model: As given.
        g: (P,) gradients; a parameter that the loss does not use has zeros.
    """

    def __init__(self, model: nn.Module, loss: Loss, device: str = "cpu") -> None:
        super().__init__(model.to(device))
        self.model, self._loss = model, loss
        self.g = torch.zeros_like(self.x)
        for parameter, view in zip(self.parameters, self.layout.views(self.g), strict=True):
            parameter.grad = view

    def compute(self, x_B: Tensor, y_B: Tensor) -> Tensor:
        """Fill `g` with the gradient of a batch's loss, and return the loss (1,)."""
        self.model.train()
        self.g.zero_()
        loss = self._loss(self.model(x_B), y_B)
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach().reshape(1)

    def outputs(self, x_B: Tensor) -> Iterator[Tensor]:
        """Yield the outputs (B, C) of the one replica, as in evaluation."""
        self.model.eval()
        with torch.no_grad():
            yield self.model(x_B)

    def buffers(self) -> dict[str, Tensor]:
        """Return what the model keeps besides parameters, such as running statistics."""
        return dict(self.model.named_buffers())


class FinishedEpoch(NamedTuple):
    """An epoch that a replica has trained and not yet saved.

    Attributes:
        epoch: From 0.
        report: What the replica says.
        norms_K: (K,) norms of its tensors before the last mixing.
    """

    epoch: int
    report: RankReport
    norms_K: Tensor


def replica_epochs(
    setup: Setup, rank: int, replica: Replica, trainer: Trainer, mixer: ProcessMixer, first: int
) -> Generator[int | FinishedEpoch]:
    """Train the epochs that are left; yield after each step its number, and every epoch.

    Args:
        setup: Of the training.
        rank: The replica's.
        replica: What is trained.
        trainer: Takes its steps.
        mixer: Counts what it sends.
        first: Epochs done.

    Raises:
        Diverged: A loss is NaN or infinite.
        MissingRankError: Another replica is gone or late.
    """
    task = setup.task
    for epoch in range(first, setup.config.epochs):
        batches = setup.batches(rank, epoch)
        trained = yield from train_epoch(trainer, setup.steps_per_epoch, batches.take, setup.lr)
        is_judged = rank in setup.judged(epoch)
        _, accuracies = evaluate(
            task, task.test, replica.outputs, int(is_judged), str(replica.x.device)
        )
        report = RankReport(
            rank,
            float(trained.loss),
            accuracies[0] if is_judged else None,
            mixer.traffic.sent_bytes,
            mixer.traffic.waited_s,
            trained.seconds,
        )
        mixer.traffic.sent_bytes = mixer.traffic.waited_s = 0.0
        yield FinishedEpoch(epoch, report, trained.norms)
