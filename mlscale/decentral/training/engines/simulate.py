"""`--engine simulate`: train all replicas in one process, with replica i's parameters in row i.

Shape letters: N replicas; P parameters; B batch size; C classes.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

import torch
from torch import nn
from torch.func import functional_call, grad_and_value, vmap

from mlscale.core.checkpoints import list_checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.interrupts import defer_interrupts
from mlscale.core.tasks.base import evaluate_models
from mlscale.decentral.exchange.flat import ParameterLayout
from mlscale.decentral.exchange.simulated import SimulatedMixer
from mlscale.decentral.training.observer import ReplicaEpochReport
from mlscale.decentral.training.setup import stack_replica_batches
from mlscale.decentral.training.trainer import train_epoch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor

    Loss = Callable[[Tensor, Tensor], Tensor]
    from collections.abc import Generator

    from mlscale.core.runs import Run
    from mlscale.decentral.training.observer import EpochEvaluator
    from mlscale.decentral.training.setup import TrainingSetup

CONVOLUTION_TYPES = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


def train_simulated(setup: TrainingSetup, run: Run, observer: EpochEvaluator) -> None:
    """Train all replicas in this process, resuming from the last checkpoint if there is one.

    Raises:
        DivergenceError: A loss became NaN or infinite. Earlier checkpoints are kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM. All finished epochs were saved.
    """
    for step in _train(setup, run, observer):
        epochs_done = step / setup.steps_per_epoch
        run.reporter.progress(epochs_done, setup.config.epochs, f"step {step:,}")


def _train(setup: TrainingSetup, run: Run, observer: EpochEvaluator) -> Generator[int]:
    """Train all replicas, yielding the global step count after each step."""
    config, task = setup.config, setup.task
    num_replicas = config.gpus
    stack = StackedReplicas(
        task.make_model(config.seed), num_replicas, task.loss, run.device, vmap_safe=task.vmap_safe
    )
    mixer = SimulatedMixer(setup.get_mixing, config.seed)
    trainer = setup.build_trainer(stack, mixer)
    directory = None if run.path is None else run.path / "checkpoints"
    start_epoch = max(list_checkpoint_steps(directory), default=0) if directory else 0
    if directory and start_epoch:
        trainer.load_state_dict(*load_checkpoint(directory, start_epoch))
        run.note(f"resuming from the checkpoint of epoch {start_epoch:,}")
    run.rewind(start_epoch)

    # Train each epoch, evaluate the individual replicas, then log and save.
    for epoch in range(start_epoch, config.epochs):
        batches = [setup.get_batches(rank, epoch) for rank in range(num_replicas)]
        get_batch = functools.partial(stack_replica_batches, batches)
        trained = yield from train_epoch(trainer, setup.steps_per_epoch, get_batch, setup.get_lr)
        eval_ranks = setup.get_evaluated_ranks(epoch)
        outputs = functools.partial(stack.outputs, ranks=eval_ranks)
        _, rank_accuracies = evaluate_models(task, task.test, outputs, len(eval_ranks), run.device)
        accuracies = dict(zip(eval_ranks, rank_accuracies, strict=True))
        sent_bytes, mixer.traffic.sent_bytes = mixer.traffic.sent_bytes, 0.0
        reports = [
            ReplicaEpochReport(rank, loss, accuracies.get(rank), sent_bytes, 0.0, trained.seconds)
            for rank, loss in enumerate(trained.loss.tolist())
        ]
        x_NP, norms_NK = stack.x.detach().cpu().numpy(), trained.norms.cpu().numpy()
        with defer_interrupts():  # every logged epoch must also be saved
            observer.log_epoch(epoch, reports, x_NP, norms_NK)
            if directory:
                save_checkpoint(directory, epoch + 1, *trainer.state_dict())


class StackedReplicas:
    """N replicas of a model in one process, all initialized with the model's weights.

    Dense models are vectorized with vmap. Convolutional models run one replica at a time, because
    vmap turns per-replica convolutions into grouped convolutions, which are slower.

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
        self.model, self._loss = model.to(device), loss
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

    def _compute_loss(self, parameters: dict[str, Tensor], x_B: Tensor, y_B: Tensor) -> Tensor:
        loss: Tensor = self._loss(functional_call(self.model, parameters, (x_B,)), y_B)
        return loss

    def forward_backward(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        """Write each replica's batch gradient to `g`, and return the losses (N,)."""
        self.model.train()
        return self._forward_backward(x_NB, y_NB)

    def _forward_backward_vmap(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        parameters = self.layout.named_views(self.x.detach())
        gradients, loss_N = self._vmapped_grad(parameters, x_NB, y_NB)
        for name, view in self.layout.named_views(self.g).items():
            view.copy_(gradients[name])
        losses_N: Tensor = loss_N.detach()
        return losses_N

    def _forward_backward_loop(self, x_NB: Tensor, y_NB: Tensor) -> Tensor:
        losses = []
        for replica, (x_B, y_B) in enumerate(zip(x_NB, y_NB, strict=True)):
            leaves = [view.detach().requires_grad_() for view in self.layout.views(self.x[replica])]
            state = dict(zip(self.layout.names, leaves, strict=True)) | self._get_replica_buffers(
                replica
            )
            loss = self._loss(functional_call(self.model, state, (x_B,)), y_B)
            gradients = torch.autograd.grad(loss, leaves, allow_unused=True)
            for view, gradient in zip(self.layout.views(self.g[replica]), gradients, strict=True):
                view.zero_() if gradient is None else view.copy_(gradient)
            losses.append(loss.detach())
        return torch.stack(losses)

    def outputs(self, x_B: Tensor, ranks: Sequence[int] | None = None) -> Iterator[Tensor]:
        """Yield each replica's eval-mode outputs (B, C) for the same inputs.

        Args:
            x_B: (B, ...) inputs.
            ranks: The replicas to evaluate. Default: all.
        """
        self.model.eval()
        with torch.no_grad():
            for replica in range(len(self.x)) if ranks is None else ranks:
                state = self.layout.named_views(
                    self.x[replica].detach()
                ) | self._get_replica_buffers(replica)
                yield functional_call(self.model, state, (x_B,))

    def buffers(self) -> dict[str, Tensor]:
        """Return the model buffers of all replicas, each of shape (N, ...)."""
        return dict(self._buffers)

    def _get_replica_buffers(self, replica: int) -> dict[str, Tensor]:
        return {name: buffer[replica] for name, buffer in self._buffers.items()}
