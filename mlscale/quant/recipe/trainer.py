"""Train one model with AdamW on random sequences, with exactly resumable checkpoints.

Batches and dropout masks are derived from the seed and the step, so checkpoints need no RNG state.

Shape letters: B batch size; T sequence length; V vocabulary size.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.engine.jobs import Record
from mlscale.core.errors import DivergenceError
from mlscale.core.runs.checkpoints import list_checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.seeding import derive_seed
from mlscale.core.training.deferred import DeferredValues
from mlscale.core.training.optimizers import (
    build_weight_decay_groups,
    collect_training_state,
    load_training_state,
)
from mlscale.core.training.step import ManagedOptimizer, build_optimizer
from mlscale.core.training.transfers import upload
from mlscale.quant.recipe.conditions import RecipeCondition
from mlscale.quant.recipe.config import RecipeConfig
from mlscale.quant.recipe.model import (
    MasterWeights,
    compute_next_token_logits,
    get_matmul_context,
    make_model,
    set_attention_backend,
)
from mlscale.quant.recipe.plan import compute_learning_rate

if TYPE_CHECKING:
    from mlscale.quant.recipe.text import TokenizedCorpus

ADAMW_BETA1 = 0.9


@dataclass(frozen=True, slots=True)
class StepMetrics:
    """The loss and gradient norm of one optimizer step.

    Args:
        loss: Mean cross-entropy per token, in nats.
        grad_norm: Global gradient norm before clipping, or None if the gradients overflowed.
    """

    loss: float
    grad_norm: float | None


class RecipeTrainer:
    """Trains a GPT-2 model under one recipe.

    Args:
        config: Model size, learning rate schedule and optimizer options.
        condition: Weight decay, gradient clipping, dropout and dtype.
        seed: Seed for the initial weights, the batches and dropout.
        tokens: Tokenized corpus.
        vocab_size: Vocabulary size.
        device: PyTorch device string.
    """

    def __init__(
        self,
        config: RecipeConfig,
        condition: RecipeCondition,
        *,
        seed: int,
        tokens: TokenizedCorpus,
        vocab_size: int,
        device: str,
    ) -> None:
        self._config = config
        self._condition = condition
        self._seed = seed
        self._tokens = tokens
        self._vocab_size = vocab_size
        self._device = device
        self.step = 0
        model = self._build_model()
        self._master = MasterWeights(model, condition.dtype)
        self._parameters = list(self._master.parameters.values())
        optimizer = build_optimizer(
            "adamw",
            build_weight_decay_groups(self._parameters, condition.weight_decay),
            lr=config.lr,
            betas=(ADAMW_BETA1, config.beta2),
            fused=True,
        )
        self._optimizer = ManagedOptimizer(optimizer, [self._master.model.train()], condition.dtype)
        self._scaler = self._optimizer.scaler
        self._unread = DeferredValues(max_pending=None)
        self._loss_weights: list[float] = []  # of the micro-batches, which are equal in all steps

    def _build_model(self) -> nn.Module:
        with quiet_transformers():
            model = make_model(
                self._config, self._vocab_size, dropout=self._condition.dropout, seed=self._seed
            )
            set_attention_backend(model, self._device)
        return model.to(self._device)

    def train_step(self) -> None:
        """Run one optimizer step over micro-batches, without waiting for the device."""
        config = self._config
        ids = self._tokens.sample_batch(
            self.step, seed=self._seed, batch_size=config.batch_size, seq_len=config.seq_len
        )
        ids_BT = upload(torch.from_numpy(ids), self._device)
        torch.manual_seed(derive_seed(self._seed, "dropout", self.step))
        self._optimizer.train()
        micro_batches = torch.split(ids_BT, config.micro_batch_size or config.batch_size)
        self._loss_weights = [len(micro_batch_BT) / len(ids_BT) for micro_batch_BT in micro_batches]
        losses = list(map(self._backward, micro_batches, self._loss_weights))
        loss_scale = self._scaler.scale(torch.ones_like(losses[0]))
        grad_norm = self._optimizer_step()
        self._unread.append(torch.stack([loss_scale, grad_norm, *losses]))
        self.step += 1

    def pop_metrics(self, *, wait: bool) -> list[StepMetrics]:
        """Return the metrics of the steps since the last call. An accelerator needs `wait`.

        Call this with `wait` before the weights are saved or evaluated.

        Raises:
            DivergenceError: A loss was not finite, or gradients overflowed at every scale. `step`
                is then the number of steps before that one.
        """
        first_step = self.step - len(self._unread)
        metrics: list[StepMetrics] = []
        try:
            for loss_scale, grad_norm, *losses in self._unread.pop_all(wait=wait):
                loss = sum(map(operator.mul, self._loss_weights, losses))
                self._check_divergence(loss, loss_scale)
                metrics.append(StepMetrics(loss, grad_norm if math.isfinite(grad_norm) else None))
        except DivergenceError:
            self.step = first_step + len(metrics)
            raise
        return metrics

    def _backward(self, ids_BT: Tensor, loss_weight: float) -> Tensor:
        """Accumulate the weighted gradients of a micro-batch and return its mean loss."""
        with get_matmul_context(self._condition.dtype, self._device):
            logits_BTV = compute_next_token_logits(self._master.model, ids_BT[:, :-1])
        loss = F.cross_entropy(logits_BTV.float().flatten(0, 1), ids_BT[:, 1:].flatten())
        torch.autograd.backward(self._scaler.scale(loss_weight * loss))
        self._master.accumulate_gradients()
        return loss.detach()

    def _check_divergence(self, loss: float, loss_scale: float) -> None:
        if self._scaler.is_enabled():
            self._optimizer.check_loss_scale(loss_scale)
        elif not math.isfinite(loss):
            raise DivergenceError(f"the training loss is {loss}")

    def _optimizer_step(self) -> Tensor:
        """Step the optimizer unless the gradients overflowed, and return the gradient norm."""
        max_norm = self._condition.max_grad_norm or math.inf
        norm = self._optimizer.unscale_and_clip(max_norm, self._parameters)
        self._optimizer.step(compute_learning_rate(self._config, self.step))
        self._optimizer.zero_grad()
        self._master.sync_model()
        return norm

    def get_trained_model(self) -> nn.Module:
        """Return the model in its training dtype, in eval mode."""
        return self._master.model.eval()

    def build_float32_model(self) -> nn.Module:
        """Return a float32 copy of the model built from the master weights, in eval mode."""
        model = self._build_model()
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(self._master.parameters[name])
        return model.eval()

    def save(self, directory: Path, records: Sequence[Record]) -> None:
        """Save a checkpoint that includes the log records so far."""
        tensors = collect_training_state(self._master.parameters, self._optimizer.optimizer)
        state = {"scaler": self._scaler.state_dict(), "records": list(records)}
        save_checkpoint(directory, self.step, tensors, state)

    def restore(self, directory: Path) -> list[Record]:
        """Load the latest checkpoint, if any, and return the log records stored in it."""
        steps = list_checkpoint_steps(directory)
        if not steps:
            return []
        tensors, state = load_checkpoint(directory, steps[-1])
        load_training_state(self._master.parameters, self._optimizer.optimizer, tensors)
        self._scaler.load_state_dict(state["scaler"])
        self._master.sync_model()
        self.step = steps[-1]
        records: list[Record] = state["records"]
        return records
