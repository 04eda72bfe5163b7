"""One training run: steps of AdamW on masked words, and checkpoints that resume exactly.

Batches, masks and dropout follow from the seed and the step alone, so that a checkpoint holds no
generator, and processes that share a step need not exchange what they do.
"""

from __future__ import annotations

import contextlib
import math
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from mlscale.core.errors import WorkFailed
from mlscale.core.seeding import derive_seed
from mlscale.core.training import eager
from mlscale.core.training.optimizers import decay_groups, stored
from mlscale.core.training.schedules import rise_and_fall
from mlscale.pretrain.model.objective import to_inputs

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from torch import Tensor
    from transformers import PreTrainedModel

    from mlscale.pretrain.data.steps import Step, Steps
    from mlscale.pretrain.model.batches import Batch
    from mlscale.pretrain.model.objective import Objective
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.distributed import Team

FORWARD_PASSES = 3
"""Forward passes that a training step is worth: the backward pass is twice the forward one."""
MEASURED_S = 0.1
MOMENTS = ("exp_avg", "exp_avg_sq", "step")
"""Of AdamW, for each parameter."""


def learning_rate(config: RunConfig, done: float) -> float:
    """Return the learning rate: a linear rise, then a fall to a share of the largest.

    Args:
        config: Its largest value, how long it rises and how it falls.
        done: Share of the training's text that the step ends at, in (0, 1].
    """
    return config.largest_lr * rise_and_fall(
        done, warmup=config.warmup_frac, fall=config.schedule, last=config.final_lr_frac
    )


class Costs:
    """Operations of a model, those of matrix products alone.

    Args:
        model: An encoder with a head for masked words.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        encoder = _products(model.base_model)
        any_model: Any = model
        self._token = 2 * encoder
        self._asked = 2 * (_products(any_model) - encoder)
        self._pair = 4 * model.config.hidden_size * model.config.num_hidden_layers

    def of(self, batch: Batch) -> int:
        """Return the operations of a training step on a batch."""
        pairs = sum(number * length**2 for number, length in batch.groups)
        forward = len(batch.ids_P) * self._token + pairs * self._pair
        return int(FORWARD_PASSES * (forward + len(batch.asked_M) * self._asked))


def _products(module: nn.Module) -> int:
    linears = (one for one in module.modules() if isinstance(one, nn.Linear))
    return sum(one.weight.numel() for one in linears)


def measure_peak(device: str, dtype: torch.dtype) -> float:
    """Return how many operations a second plain products of large matrices reach here."""
    # An accelerator takes longer to begin a small product than to compute it.
    side, together = (1_024, 1) if device == "cpu" else (8_192, 4)
    a_SS = torch.randn(side, side, device=device, dtype=dtype)
    best, began_s = 0.0, time.perf_counter()
    while time.perf_counter() - began_s < MEASURED_S or not best:
        started_s = time.perf_counter()
        for _ in range(together):
            a_SS @ a_SS
        if device != "cpu":
            torch.accelerator.synchronize(device)
        best = max(best, 2 * together * side**3 / (time.perf_counter() - started_s))
    return best


class DivergedError(WorkFailed):
    """The weights lead to numbers that are none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Taken:
    """What a step came to; all numbers are of all processes.

    Args:
        loss_sum: Nats over the tokens to predict.
        num_right: Of them, those that the model had first.
        num_asked: How many they are.
        num_tokens: Tokens of text.
        num_chars: Characters of text.
        grad_norm: Of all gradients together, before clipping.
        lr: Learning rate.
        flops: Operations.
        wants_save: Whether a process wants a checkpoint.
        wants_stop: Whether a process is asked to stop.
    """

    loss_sum: float
    num_right: float
    num_asked: int
    num_tokens: int
    num_chars: int
    grad_norm: float
    lr: float
    flops: float
    wants_save: bool
    wants_stop: bool


class Trainer:
    """A model under training.

    Args:
        config: Optimizer and schedule.
        objective: The model, on its device.
        steps: What it is trained on.
        team: The processes that share each step.
        number_format: Of activations and products.

    Attributes:
        device: Where the model is.
        step: Steps that are done.
        objective: As given.
        team: The data-parallel processes.
    """

    def __init__(
        self,
        config: RunConfig,
        objective: Objective,
        steps: Steps,
        team: Team,
        number_format: str,
    ) -> None:
        self._config, self._steps, self.team, self.device = config, steps, team, team.device
        self.objective = objective
        self.step = 0
        self._costs = Costs(objective.model)
        self._wrapped: Any = team.wrap(objective)
        self._parameters = dict(objective.named_parameters())
        self._optimizer = eager.AdamW(
            decay_groups(self._parameters.values(), config.weight_decay),
            lr=0.0,
            betas=(config.beta1, config.beta2),
            eps=config.eps,
            fused=True,
        )
        self._in_format = number_format

    def computing(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which the model computes in its number format."""
        kind = self.device.partition(":")[0]
        return torch.autocast(kind, torch.bfloat16, enabled=self._in_format == "bfloat16")

    def advance(
        self, *, wants_save: bool = False, is_stopped: Callable[[], bool] = lambda: False
    ) -> Taken:
        """Take a step.

        Args:
            wants_save: Whether this process wants a checkpoint after it, which all hear of.
            is_stopped: Says late in the step whether this process is asked to stop after it, which
                all hear of too.

        Raises:
            DivergedError: Loss or gradients are NaN or infinite; the weights are as before the
                step.
            MissingRankError: Another process is gone or late; the same.
        """
        # Gradients of this process's part, and sums over all processes.
        team = self.team
        step = self._steps.make(self.step, rank=team.rank, world_size=team.size)
        torch.manual_seed(derive_seed(self._config.seed, "dropout", self.step, team.rank))
        self.objective.train()
        with team.watching():
            sums = self._gradients(step)
            loss_sum, num_right, flops, num_saving, num_stopped = team.all_reduce(
                [*sums, wants_save, is_stopped()]
            )
            norm = self._clipped_norm()
        # A step whose numbers are NaN or infinite changes nothing.
        for name, value in (("loss", loss_sum), ("gradient", norm)):
            if not math.isfinite(value):
                raise DivergedError(
                    f"training diverged: the {name} became {value}", "try a lower --lr"
                )
        # The update.
        lr = learning_rate(self._config, (self.step + 1) / (self._steps.total + 1))
        for group in self._optimizer.param_groups:
            group["lr"] = lr
        self._optimizer.step()
        self._optimizer.zero_grad(set_to_none=True)
        self.step += 1
        return Taken(
            loss_sum=loss_sum,
            num_right=num_right,
            num_asked=step.num_asked,
            num_tokens=step.num_tokens,
            num_chars=step.num_chars,
            grad_norm=norm,
            lr=lr,
            flops=flops,
            wants_save=num_saving > 0,
            wants_stop=num_stopped > 0,
        )

    def _clipped_norm(self) -> float:
        """Scale gradients down where they are too large; return the norm that they had."""
        parameters, most = self._parameters.values(), self._config.max_grad_norm
        return float(self.team.full_tensor(torch.nn.utils.clip_grad_norm_(parameters, most)))

    def _gradients(self, step: Step) -> list[float]:
        """Sum up gradients; return this process's sum of losses, its hits and its operations."""
        sums = torch.zeros(2, device=self.device)
        last = len(step.batches) - 1
        for number, batch in enumerate(step.batches):
            inputs = to_inputs(batch, self.device)
            with self.team.no_sync(self._wrapped) if number < last else contextlib.nullcontext():
                with self.computing():
                    loss, found = self._wrapped(inputs, step.num_asked, step.num_word_tokens)
                torch.autograd.backward(loss * self.team.size)  # gradients are averaged
            sums += found
        flops = sum(map(self._costs.of, step.batches))
        return [*sums.tolist(), flops]

    def weights(self) -> dict[str, Tensor]:
        """Return the parameters of the objective by name; all processes call it together."""
        return {name: self.team.full_tensor(one.detach()) for name, one in self._parameters.items()}

    @torch.no_grad()
    def fill(self, model: nn.Module) -> None:
        """Give a model like the one in training its weights; all processes call it together."""
        weights = self.weights()
        for name, parameter in model.named_parameters():
            parameter.copy_(weights[f"model.{name}"])

    def saved(self) -> dict[str, Tensor]:
        """Return parameters and moments for a checkpoint; all processes call it together."""
        return stored(self._parameters, self._optimizer, self.team.full_tensor)

    @torch.no_grad()
    def load(self, tensors: Mapping[str, Tensor] | None, step: int) -> None:
        """Put back what `saved` gave after a step; all processes call it together.

        Args:
            tensors: What was saved; the first process has it, and the others None.
            step: Steps that were done.
        """
        for name, parameter in self._parameters.items():
            state = {key: torch.zeros_like(parameter) for key in MOMENTS[:2]}
            state[MOMENTS[2]] = torch.zeros((), device=parameter.device)
            for key, target in {"parameter": parameter, **state}.items():
                value = torch.empty(target.shape, device=target.device)
                if tensors is not None:
                    value.copy_(tensors[f"{key}/{name}"])
                self.team.load_tensor(target, value)
            self._optimizer.state[parameter] = state
        self.step = step

    def agree(self, number: int) -> int:
        """Return the sum of what all processes say, as when only one of them has something."""
        return int(self.team.all_reduce([number])[0])
