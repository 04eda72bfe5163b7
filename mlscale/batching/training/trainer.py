"""Trainer with an adaptive batch size, which measures progress in samples.

Every method sees the same examples in the same order, regardless of its batch sizes.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from mlscale.batching.controllers.registry import make_controller
from mlscale.batching.controllers.schedules import DoublingBatchSchedule
from mlscale.batching.loop import Batching
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.base import evaluate_models
from mlscale.core.training.optimizers import collect_training_state, load_training_state
from mlscale.core.training.sampler import EpochSampler
from mlscale.core.training.schedules import compute_warmup_decay_factor

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor
    from torch.optim import Optimizer

    from mlscale.batching.config import TrainConfig
    from mlscale.batching.controllers.base import Controller
    from mlscale.core.tasks.base import Task

PROJECTED_WORKER_COUNTS = (1, 8, 64)
"""Data-parallel worker counts for which training time is projected."""
DEFAULT_NUM_BATCH_DOUBLINGS = 3
"""Number of batch size doublings per run if `doubling` is given without an interval."""
BUFFER_KEY_PREFIX = "buffer"


class AdaptiveBatchTrainer:
    """Trains a task with an adaptive batch size. `step` counts samples, not optimizer steps.

    Attributes:
        last_step: Sample count at which the learning rate schedule ends.
        until: Sample count at which training stops. No batch extends past it.
        seconds: Training time so far.
        rounds: Number of sequential micro-batches per worker, for each projected worker count.

    Args:
        config: Training settings.
        task: The task to train.
        device: The device to train on.
        log: Called with each step's record, which periodically includes test metrics.
        controller: Overrides the controller named in `config`.
    """

    def __init__(
        self,
        config: TrainConfig,
        task: Task,
        device: str,
        log: Callable[[dict[str, Any]], None],
        controller: Controller | None = None,
    ) -> None:
        import torch

        self._config, self._task, self._device, self._log = config, task, device, log
        self.last_step = count_training_samples(config, task)
        self.model = task.make_model(config.seed).to(device)
        self._parameters = dict(self.model.named_parameters())
        self._optimizer = make_optimizer(config, list(self._parameters.values()))
        self.batching = Batching(
            self.model,
            self._optimizer,
            controller=controller or resolve_controller(config.controller, self.last_step),
            micro_batch=config.micro_batch,
            first_batch=config.batch,
            min_batch=config.min_batch,
            max_batch=config.max_batch,
            lr_rule=config.lr_rule,
            keep_beta2=config.keep_beta2,
            max_grad_norm=config.max_grad_norm,
            measure_every=config.measure_every,
            log=self._store_record,
        )
        torch.manual_seed(derive_seed(config.seed, "dropout"))
        self._augment_rng = torch.Generator().manual_seed(derive_seed(config.seed, "augment"))
        self.order = EpochSampler(len(task.train), config.seed)
        self.step, self.until = 0, self.last_step
        self.seconds = 0.0
        self.rounds = dict.fromkeys(PROJECTED_WORKER_COUNTS, 0)
        self._record: dict[str, Any] = {}

    def advance(self) -> None:
        """Train on one batch, and evaluate on the test set if an evaluation is due.

        Raises:
            WorkFailed: The loss is not finite.
        """
        config = self._config
        start_s, start_sample = time.perf_counter(), self.step
        remaining = (self.until - start_sample) // config.micro_batch
        num_micro_batches = min(self.batching.plan.parts, remaining)
        middle = start_sample + num_micro_batches * config.micro_batch / 2
        lr = config.lr * compute_warmup_decay_factor(
            middle / self.last_step, warmup=config.warmup, decay=config.schedule
        )
        for group in self._optimizer.param_groups:
            group["lr"] = lr

        # One backward pass for each micro-batch
        self.model.train()
        losses = []
        for index in range(num_micro_batches):
            if index:
                self.batching.step()
            x_B, y_B = self._task.train.take(self.order.take(self.step, config.micro_batch))
            x_B, y_B = (
                self._task.augment(x_B, self._augment_rng).to(self._device),
                y_B.to(self._device),
            )
            loss = self._task.loss(self.model(x_B), y_B)
            loss.backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach())
            self.step += config.micro_batch
        mean_loss = float(sum(losses)) / num_micro_batches
        if math.isfinite(mean_loss):  # otherwise the run fails below, without a warning
            self.batching.step()
            self.batching.finish()
        self.seconds += time.perf_counter() - start_s
        for workers in PROJECTED_WORKER_COUNTS:
            self.rounds[workers] += math.ceil(num_micro_batches / workers)
        if not math.isfinite(mean_loss):
            raise WorkFailed("the training loss is not finite", "try a lower --lr")

        record = {**self._record, "steps": self._record["step"], "step": self.step}
        record |= {"loss": mean_loss, "lr": lr}
        del record["samples"]
        eval_interval = self.last_step / config.evaluations
        if (
            int(self.step / eval_interval) > int(start_sample / eval_interval)
            or self.step == self.last_step
        ):
            record |= self.evaluate_test_set()
        self._log(record)

    def _store_record(self, record: dict[str, Any]) -> None:
        self._record = record

    def evaluate_test_set(self) -> dict[str, float]:
        """Evaluate the test loss and accuracy."""
        import torch

        self.model.eval()
        with torch.no_grad():
            losses, accuracies = evaluate_models(
                self._task,
                self._task.test,
                lambda x_B: iter([self.model(x_B)]),
                device=self._device,
            )
        return {"test_loss": losses[0], "accuracy": accuracies[0]}

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the tensors and the JSON state needed to resume training."""
        import torch

        tensors = collect_training_state(self._parameters, self._optimizer)
        tensors |= {
            f"{BUFFER_KEY_PREFIX}/{name}": buffer for name, buffer in self.model.named_buffers()
        }
        tensors |= {"changes": self._augment_rng.get_state(), "dropout": torch.get_rng_state()}
        state = {
            "step": self.step,
            "seconds": self.seconds,
            "rounds": [self.rounds[workers] for workers in PROJECTED_WORKER_COUNTS],
            "batching": self.batching.state_dict(),
        }
        return tensors, state

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the training state from a checkpoint."""
        import torch

        load_training_state(self._parameters, self._optimizer, tensors)
        for name, buffer in self.model.named_buffers():
            buffer.copy_(tensors[f"{BUFFER_KEY_PREFIX}/{name}"])
        self._augment_rng.set_state(tensors["changes"])
        torch.set_rng_state(tensors["dropout"])
        self.step, self.seconds = int(state["step"]), float(state["seconds"])
        self.rounds = dict(zip(PROJECTED_WORKER_COUNTS, state["rounds"], strict=True))
        self.batching.load_state_dict(state["batching"])


def count_training_samples(config: TrainConfig, task: Task) -> int:
    """Return the total number of training samples, rounded down to whole micro-batches.

    Raises:
        UserError: The task has fewer examples than a micro-batch.
    """
    if len(task.train) < config.micro_batch:
        raise UserError(
            f"{task.name} has {len(task.train)} training examples, fewer than a micro-batch of "
            f"{config.micro_batch}"
        )
    return config.epochs * len(task.train) // config.micro_batch * config.micro_batch


def resolve_controller(name: str, last_step: int) -> Controller:
    """Create the named controller. Without an interval, `doubling` spaces its doublings evenly."""
    return (
        DoublingBatchSchedule(last_step / (DEFAULT_NUM_BATCH_DOUBLINGS + 1))
        if name == "doubling"
        else make_controller(name)
    )


def make_optimizer(config: TrainConfig, parameters: list[Any]) -> Optimizer:
    """Create the SGD or AdamW optimizer that the config specifies."""
    from mlscale.core.training import eager

    if config.optimizer == "adamw":
        return eager.AdamW(parameters, lr=config.lr, weight_decay=config.weight_decay)
    return eager.SGD(
        parameters, lr=config.lr, momentum=config.momentum, weight_decay=config.weight_decay
    )
