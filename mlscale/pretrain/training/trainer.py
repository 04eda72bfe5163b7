"""Masked language model training steps with AdamW, and checkpoints that resume exactly.

Batches, masks and dropout depend only on the seed and the step, so checkpoints hold no RNG state
and ranks need not exchange their data.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from mlscale.core.errors import DivergenceError
from mlscale.core.seeding import derive_seed
from mlscale.core.training.deferred import DeferredValues
from mlscale.core.training.optimizers import build_weight_decay_groups, collect_training_state
from mlscale.core.training.schedules import compute_warmup_decay_factor
from mlscale.core.training.step import ManagedOptimizer, build_optimizer
from mlscale.pretrain.model.batches import PackedBatch
from mlscale.pretrain.model.objective import MaskedLMObjective, move_batch_to_device
from mlscale.pretrain.training.config import RunConfig
from mlscale.pretrain.training.distributed import TrainingGroup

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from mlscale.pretrain.data.steps import StepBatches, StepLoader

FORWARD_PASSES_PER_STEP = 3
"""Cost of a training step in forward passes: the backward pass costs twice the forward pass."""
PEAK_BENCHMARK_DURATION_S = 0.1
ADAMW_STATE_KEYS = ("exp_avg", "exp_avg_sq", "step")
"""Keys of AdamW's per-parameter state."""


def compute_learning_rate(config: RunConfig, progress: float) -> float:
    """Return the learning rate at `progress` in (0, 1]: linear warmup, then decay."""
    return config.largest_lr * compute_warmup_decay_factor(
        progress,
        warmup=config.warmup_frac,
        decay=config.schedule,
        final_factor=config.final_lr_frac,
    )


class FlopCounter:
    """Counts the matmul FLOPs of a masked language model's training step."""

    def __init__(self, model: PreTrainedModel) -> None:
        encoder = _count_linear_weights(model.base_model)
        any_model: Any = model
        config = model.config.get_text_config()
        num_layers = getattr(config, "num_hidden_layers", 0)
        num_uses = num_layers // config.num_hidden_groups if config.model_type == "albert" else 1
        self._flops_per_token = 2 * encoder * num_uses
        self._flops_per_masked_token = 2 * (_count_linear_weights(any_model) - encoder)
        self._flops_per_token_pair = 4 * getattr(config, "hidden_size", 0) * num_layers

    def count_flops(self, batch: PackedBatch) -> int:
        """Return the FLOPs of a forward and backward pass on a micro-batch."""
        pairs = sum(count * length**2 for count, length in batch.groups)
        forward = len(batch.ids_P) * self._flops_per_token + pairs * self._flops_per_token_pair
        return int(
            FORWARD_PASSES_PER_STEP * (forward + len(batch.masked_M) * self._flops_per_masked_token)
        )


def _count_linear_weights(module: nn.Module) -> int:
    linears = (layer for layer in module.modules() if isinstance(layer, nn.Linear))
    return sum(layer.weight.numel() for layer in linears)


def measure_peak_flops(device: str, dtype: torch.dtype) -> float:
    """Measure the device's peak FLOP/s with large matrix multiplications."""
    # On accelerators, launch overhead dominates small matmuls.
    side, repeats = (1_024, 1) if device == "cpu" else (8_192, 4)
    a_SS = torch.randn(side, side, device=device, dtype=dtype)
    best = 0.0
    start_s = time.perf_counter()
    while time.perf_counter() - start_s < PEAK_BENCHMARK_DURATION_S or not best:
        trial_start_s = time.perf_counter()
        for _ in range(repeats):
            a_SS @ a_SS
        if device != "cpu":
            torch.accelerator.synchronize(device)
        best = max(best, 2 * repeats * side**3 / (time.perf_counter() - trial_start_s))
    return best


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStats:
    """Statistics of one optimizer step across all ranks, as far as the host knows them at once.

    Attributes:
        num_masked: Number of masked tokens.
        num_tokens: Number of tokens, excluding special tokens.
        num_chars: Number of characters.
        lr: Learning rate.
        flops: Matmul FLOPs.
        wants_save: Whether any rank requested a checkpoint.
        wants_stop: Whether any rank was interrupted.
    """

    num_masked: int
    num_tokens: int
    num_chars: int
    lr: float
    flops: float
    wants_save: bool
    wants_stop: bool


class StepLoss(NamedTuple):
    """Statistics of one optimizer step across all ranks, which the device computes.

    Attributes:
        loss_sum: Summed loss of the masked tokens, in nats.
        num_correct: Number of masked tokens predicted correctly.
        grad_norm: Global gradient norm before clipping.
    """

    loss_sum: float
    num_correct: float
    grad_norm: float


class MaskedLMTrainer:
    """Trains a masked language model, one optimizer step at a time.

    Args:
        config: Optimizer and schedule settings.
        objective: The model and its loss, already on the device.
        steps: The training data.
        group: The data-parallel process group.
        dtype: The dtype of activations and matmuls.

    Attributes:
        device: The model's device.
        step: Number of completed steps.
        objective: The model and its loss.
        group: The data-parallel process group.
    """

    def __init__(
        self,
        config: RunConfig,
        objective: MaskedLMObjective,
        steps: StepLoader,
        group: TrainingGroup,
        dtype: str,
    ) -> None:
        self._config = config
        self._steps = steps
        self.group = group
        self.device = group.device
        self.objective = objective
        self.step = 0
        self._flop_counter = FlopCounter(objective.model)
        self._wrapped: Any = group.wrap(objective)
        self._parameters = dict(objective.named_parameters())
        optimizer = build_optimizer(
            "adamw",
            build_weight_decay_groups(self._parameters.values(), config.weight_decay),
            lr=0.0,
            betas=(config.beta1, config.beta2),
            eps=config.eps,
            fused=True,
        )
        self._optimizer = ManagedOptimizer(optimizer, [objective.train()])
        self._dtype = dtype
        self._losses = DeferredValues(max_pending=None)

    def autocast(self) -> contextlib.AbstractContextManager[Any]:
        """Return the autocast context for the training dtype."""
        device_type = self.device.partition(":")[0]
        return torch.autocast(device_type, torch.bfloat16, enabled=self._dtype == "bfloat16")

    def advance(
        self, *, wants_save: bool = False, is_stopped: Callable[[], bool] = lambda: False
    ) -> StepStats:
        """Take one optimizer step, without waiting for the device. See also `pop_losses`.

        Args:
            wants_save: Whether this rank requests a checkpoint after the step. Shared with all
                ranks.
            is_stopped: Polled after the backward pass for whether this rank was interrupted. Shared
                with all ranks.

        Raises:
            MissingRankError: Another rank has exited or timed out. The weights are unchanged.
        """
        # Compute this rank's gradients and reduce the statistics.
        step = self._steps.load_step(self.step, rank=self.group.rank, world_size=self.group.size)
        torch.manual_seed(derive_seed(self._config.seed, "dropout", self.step, self.group.rank))
        self._optimizer.train()
        with self.group.translate_comm_errors():
            sums_2 = self.group.all_reduce_on_device(self._accumulate_gradients(step))
            own_flops = sum(map(self._flop_counter.count_flops, step.batches))
            flops, num_saving, num_stopped = self.group.all_reduce(
                [own_flops, wants_save, is_stopped()]
            )
            norm = self._clip_gradients()
        self._losses.append(torch.cat([sums_2, norm.to(sums_2.device)[None]]))
        lr = compute_learning_rate(self._config, (self.step + 1) / (self._steps.total + 1))
        self._optimizer.step(lr)
        self._optimizer.zero_grad()
        self.step += 1
        return StepStats(
            num_masked=step.num_masked,
            num_tokens=step.num_tokens,
            num_chars=step.num_chars,
            lr=lr,
            flops=flops,
            wants_save=num_saving > 0,
            wants_stop=num_stopped > 0,
        )

    def pop_losses(self, *, wait: bool) -> list[StepLoss]:
        """Return the losses of the steps since the last call. An accelerator needs `wait`.

        Call this with `wait` before the weights are saved or evaluated.

        Raises:
            DivergenceError: A loss or a gradient was not finite, so the weights are useless. `step`
                is then the number of steps before that one.
        """
        first_step = self.step - len(self._losses)
        losses = [StepLoss(*row) for row in self._losses.pop_all(wait=wait)]
        for step, loss in enumerate(losses, start=first_step):
            for name, value in (("loss", loss.loss_sum), ("gradient", loss.grad_norm)):
                if not math.isfinite(value):
                    self.step = step
                    raise DivergenceError(
                        f"training diverged: the {name} became {value}", "try a lower --lr"
                    )
        return losses

    def _clip_gradients(self) -> Tensor:
        """Clip the gradients and return their global norm before clipping."""
        parameters = self._parameters.values()
        max_norm = self._config.max_grad_norm
        return self.group.full_tensor(self._optimizer.unscale_and_clip(max_norm, parameters))

    def _accumulate_gradients(self, step: StepBatches) -> Tensor:
        """Accumulate gradients and return this rank's loss sum and correct count."""
        sums = torch.zeros(2, device=self.device)
        last = len(step.batches) - 1
        for index, batch in enumerate(step.batches):
            inputs = move_batch_to_device(batch, self.device, self.objective.token_multiple)
            with self.group.no_sync(self._wrapped) if index < last else contextlib.nullcontext():
                with self.autocast():
                    loss, batch_sums = self._wrapped(inputs, step.num_masked, step.num_word_tokens)
                torch.autograd.backward(loss * self.group.size)  # gradients are averaged
            sums += batch_sums
        return sums

    def gather_weights(self) -> dict[str, Tensor]:
        """Gather the objective's full parameters by name. All ranks must call this together."""
        return {
            name: self.group.full_tensor(param.detach()) for name, param in self._parameters.items()
        }

    @torch.no_grad()
    def copy_weights_to(self, model: nn.Module) -> None:
        """Copy the trained weights into an unwrapped model. All ranks must call this together."""
        weights = self.gather_weights()
        for name, parameter in model.named_parameters():
            parameter.copy_(weights[f"model.{name}"])

    def state_dict(self) -> dict[str, Tensor]:
        """Return the parameters and the optimizer state. All ranks must call this together."""
        return collect_training_state(
            self._parameters, self._optimizer.optimizer, self.group.full_tensor
        )

    @torch.no_grad()
    def load_state_dict(self, tensors: Mapping[str, Tensor] | None, step: int) -> None:
        """Restore the parameters and the optimizer state. All ranks must call this together.

        Args:
            tensors: The checkpoint's tensors on rank 0, and None on the other ranks.
            step: Number of steps completed at the checkpoint.
        """
        for name, parameter in self._parameters.items():
            state = {key: torch.zeros_like(parameter) for key in ADAMW_STATE_KEYS[:2]}
            state[ADAMW_STATE_KEYS[2]] = torch.zeros((), device=parameter.device)
            for key, target in {"parameter": parameter, **state}.items():
                value = torch.empty(target.shape, device=target.device)
                if tensors is not None:  # an unused parameter has no optimizer state
                    is_unused = key != "parameter" and f"step/{name}" not in tensors
                    value = value.zero_() if is_unused else value.copy_(tensors[f"{key}/{name}"])
                self.group.load_tensor(target, value)
            self._optimizer.optimizer.state[parameter] = state
        self.step = step

    def sum_across_ranks(self, number: int) -> int:
        """Sum an integer across ranks, e.g. to share a value that is nonzero only on rank 0."""
        return int(self.group.all_reduce([number])[0])
