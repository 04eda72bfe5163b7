"""A task learned in batches of changing size; its steps are counted in samples.

Every contender sees the same examples in the same order, whatever its batches.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Any

from mlscale.batching.controllers.registry import make_controller
from mlscale.batching.controllers.schedules import Doubling
from mlscale.batching.loop import Batching
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.seeding import derive_seed
from mlscale.core.tasks.base import evaluate
from mlscale.core.training.optimizers import restore, stored
from mlscale.core.training.order import Order
from mlscale.core.training.schedules import rise_and_fall

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor
    from torch.optim import Optimizer

    from mlscale.batching.config import TrainConfig
    from mlscale.batching.controllers.base import Controller
    from mlscale.core.tasks.base import Task

WORKERS = (1, 8, 64)
"""For which time is projected."""
DOUBLINGS = 3
"""Of a training, where `doubling` names no number of samples."""
BUFFER = "buffer"


class Trainer:
    """A `Trainee` whose steps are samples.

    Attributes:
        last_step: Where the schedule ends.
        until: Where no batch goes beyond.
        seconds: Spent on learning.
        rounds: Micro-batches one after another, if so many workers share each batch out.

    Args:
        config: How it learns.
        task: What it learns.
        device: Where.
        log: Takes a record of each step, with results on the test examples now and then.
        controller: In place of the one that settings name.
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
        self.last_step = last_sample(config, task)
        self.model = task.make_model(config.seed).to(device)
        self._parameters = dict(self.model.named_parameters())
        self._optimizer = make_optimizer(config, list(self._parameters.values()))
        self.batching = Batching(
            self.model,
            self._optimizer,
            controller=controller or chosen_controller(config.controller, self.last_step),
            micro_batch=config.micro_batch,
            first_batch=config.batch,
            min_batch=config.min_batch,
            max_batch=config.max_batch,
            lr_rule=config.lr_rule,
            keep_beta2=config.keep_beta2,
            max_grad_norm=config.max_grad_norm,
            measure_every=config.measure_every,
            log=self._take,
        )
        torch.manual_seed(derive_seed(config.seed, "dropout"))
        self._changes = torch.Generator().manual_seed(derive_seed(config.seed, "augment"))
        self.order = Order(len(task.train), config.seed)
        self.step, self.until = 0, self.last_step
        self.seconds = 0.0
        self.rounds = dict.fromkeys(WORKERS, 0)
        self._record: dict[str, Any] = {}

    def advance(self) -> None:
        """Learn from one batch, and look at the test examples where it is time to.

        Raises:
            WorkFailed: The loss is no finite number.
        """
        config = self._config
        began_s, before = time.perf_counter(), self.step
        left = (self.until - before) // config.micro_batch
        parts = min(self.batching.plan.parts, left)
        middle = before + parts * config.micro_batch / 2
        lr = config.lr * rise_and_fall(
            middle / self.last_step, warmup=config.warmup, fall=config.schedule
        )
        for group in self._optimizer.param_groups:
            group["lr"] = lr

        # One backward pass for each micro-batch
        self.model.train()
        losses = []
        for index in range(parts):
            if index:
                self.batching.step()
            x_B, y_B = self._task.train.take(self.order.take(self.step, config.micro_batch))
            x_B, y_B = self._task.augment(x_B, self._changes).to(self._device), y_B.to(self._device)
            loss = self._task.loss(self.model(x_B), y_B)
            loss.backward()  # type: ignore[no-untyped-call]
            losses.append(loss.detach())
            self.step += config.micro_batch
        mean_loss = float(sum(losses)) / parts
        if math.isfinite(mean_loss):  # otherwise the run fails below, without a warning
            self.batching.step()
            self.batching.finish()
        self.seconds += time.perf_counter() - began_s
        for workers in WORKERS:
            self.rounds[workers] += math.ceil(parts / workers)
        if not math.isfinite(mean_loss):
            raise WorkFailed("the loss is no finite number any more", "try a lower --lr")

        record = {**self._record, "steps": self._record["step"], "step": self.step}
        record |= {"loss": mean_loss, "lr": lr}
        del record["samples"]
        every = self.last_step / config.evaluations
        if int(self.step / every) > int(before / every) or self.step == self.last_step:
            record |= self.tested()
        self._log(record)

    def _take(self, record: dict[str, Any]) -> None:
        self._record = record

    def tested(self) -> dict[str, float]:
        """Return how the model does on the test examples."""
        import torch

        self.model.eval()
        with torch.no_grad():
            losses, accuracies = evaluate(
                self._task,
                self._task.test,
                lambda x_B: iter([self.model(x_B)]),
                device=self._device,
            )
        return {"test_loss": losses[0], "accuracy": accuracies[0]}

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return everything that going on from here needs."""
        import torch

        tensors = stored(self._parameters, self._optimizer)
        tensors |= {f"{BUFFER}/{name}": one for name, one in self.model.named_buffers()}
        tensors |= {"changes": self._changes.get_state(), "dropout": torch.get_rng_state()}
        state = {
            "step": self.step,
            "seconds": self.seconds,
            "rounds": [self.rounds[workers] for workers in WORKERS],
            "batching": self.batching.state_dict(),
        }
        return tensors, state

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        import torch

        restore(self._parameters, self._optimizer, tensors)
        for name, one in self.model.named_buffers():
            one.copy_(tensors[f"{BUFFER}/{name}"])
        self._changes.set_state(tensors["changes"])
        torch.set_rng_state(tensors["dropout"])
        self.step, self.seconds = int(state["step"]), float(state["seconds"])
        self.rounds = dict(zip(WORKERS, state["rounds"], strict=True))
        self.batching.load_state_dict(state["batching"])


def last_sample(config: TrainConfig, task: Task) -> int:
    """Return how many samples a training learns from: whole micro-batches.

    Raises:
        UserError: The task has fewer examples than a micro-batch.
    """
    if len(task.train) < config.micro_batch:
        raise UserError(
            f"{task.name} has {len(task.train)} training examples, fewer than a micro-batch of "
            f"{config.micro_batch}"
        )
    return config.epochs * len(task.train) // config.micro_batch * config.micro_batch


def chosen_controller(name: str, last_step: int) -> Controller:
    """Return the controller that settings name; `doubling` alone doubles at even distances."""
    return Doubling(last_step / (DOUBLINGS + 1)) if name == "doubling" else make_controller(name)


def make_optimizer(config: TrainConfig, parameters: list[Any]) -> Optimizer:
    """Return the optimizer that settings name."""
    from mlscale.core.training import eager

    if config.optimizer == "adamw":
        return eager.AdamW(parameters, lr=config.lr, weight_decay=config.weight_decay)
    return eager.SGD(
        parameters, lr=config.lr, momentum=config.momentum, weight_decay=config.weight_decay
    )
