"""One training run: steps of AdamW on random sequences, and checkpoints to resume from exactly.

Batches and dropout follow from seed and step alone, so a checkpoint holds no generator.

Shape letters: B sequences; T tokens; V words.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch.nn import functional as F

from mlscale.core.checkpoints import checkpoint_steps, load_checkpoint, save_checkpoint
from mlscale.core.seeding import derive_seed
from mlscale.core.training import eager
from mlscale.core.training.optimizers import decay_groups, restore, stored
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.recipe.model import Master, logits_of, make_model, products, set_attention
from mlscale.quant.recipe.plan import learning_rate

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from torch import Tensor, nn

    from mlscale.core.engine.jobs import Record
    from mlscale.quant.recipe.conditions import Condition
    from mlscale.quant.recipe.config import RecipeConfig
    from mlscale.quant.recipe.text import Tokens

SMALLEST_SCALE = 2.0**-10
"""Of losses in float16: where gradients overflow even so, they are not finite at all."""
BETA1 = 0.9


class Diverged(Exception):
    """A training run whose numbers are no longer finite."""


@dataclass(frozen=True, slots=True)
class Step:
    """What a step came to.

    Args:
        loss: Mean over tokens, in nats.
        grad_norm: Of all gradients together, before clipping; None where they overflowed.
    """

    loss: float
    grad_norm: float | None


class Trainer:
    """A model under training.

    Args:
        config: Sizes, schedule and optimizer.
        condition: The recipe.
        seed: Of first weights, batches and dropout.
        tokens: The text.
        num_words: V.
        device: As torch names it.
    """

    def __init__(
        self,
        config: RecipeConfig,
        condition: Condition,
        *,
        seed: int,
        tokens: Tokens,
        num_words: int,
        device: str,
    ) -> None:
        self._config, self._condition, self._seed = config, condition, seed
        self._tokens, self._num_words, self._device = tokens, num_words, device
        self.step = 0
        model = self._new_model()
        self._master = Master(model, condition.number_format)
        self._parameters = list(self._master.parameters.values())
        self._optimizer = eager.AdamW(
            decay_groups(self._parameters, condition.weight_decay),
            lr=config.lr,
            betas=(BETA1, config.beta2),
            fused=True,
        )
        kind = device.partition(":")[0]
        self._scaler = torch.amp.GradScaler(kind, enabled=condition.number_format == "float16")

    def _new_model(self) -> nn.Module:
        with quiet_transformers():
            model = make_model(
                self._config, self._num_words, dropout=self._condition.dropout, seed=self._seed
            )
            set_attention(model, self._device)
        return model.to(self._device)

    def advance(self) -> Step:
        """Take a step.

        Raises:
            Diverged: The loss is not finite, or gradients overflow whatever the loss is scaled by.
        """
        config = self._config
        ids = self._tokens.batch(
            self.step, seed=self._seed, batch=config.batch, length=config.length
        )
        ids_BT = torch.from_numpy(ids).to(self._device)
        torch.manual_seed(derive_seed(self._seed, "dropout", self.step))
        self._master.model.train()
        loss = 0.0
        for part_BT in torch.split(ids_BT, config.micro_batch or config.batch):
            share = len(part_BT) / len(ids_BT)
            loss += share * self._backward(part_BT, share)
        self._check(loss)
        grad_norm = self._update()
        self.step += 1
        return Step(loss, grad_norm)

    def _backward(self, ids_BT: Tensor, share: float) -> float:
        """Return the mean loss of some sequences, whose gradients are added with a weight."""
        with products(self._condition.number_format, self._device):
            logits_BTV = logits_of(self._master.model, ids_BT[:, :-1])
        loss = F.cross_entropy(logits_BTV.float().flatten(0, 1), ids_BT[:, 1:].flatten())
        torch.autograd.backward(self._scaler.scale(share * loss))
        self._master.take_gradients()
        return float(loss.detach())

    def _check(self, loss: float) -> None:
        if self._scaler.is_enabled():
            if self._scaler.get_scale() < SMALLEST_SCALE:
                raise Diverged("gradients overflow whatever the loss is scaled by")
        elif not math.isfinite(loss):
            raise Diverged(f"the loss is {loss}")

    def _update(self) -> float | None:
        """Step the optimizer, unless gradients overflowed; return their norm."""
        for group in self._optimizer.param_groups:
            group["lr"] = learning_rate(self._config, self.step)
        self._scaler.unscale_(self._optimizer)
        norm = float(
            torch.nn.utils.clip_grad_norm_(self._parameters, self._condition.clip or math.inf)
        )
        self._scaler.step(self._optimizer)
        self._scaler.update()
        self._optimizer.zero_grad(set_to_none=True)
        self._master.refresh()
        return norm if math.isfinite(norm) else None

    def trained_model(self) -> nn.Module:
        """Return the model in the number format it was trained in, without dropout."""
        return self._master.model.eval()

    def exact_model(self) -> nn.Module:
        """Return a model of the parameters in float32, without dropout."""
        model = self._new_model()
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(self._master.parameters[name])
        return model.eval()

    def save(self, folder: Path, records: Sequence[Record]) -> None:
        """Write a checkpoint, with what was recorded so far."""
        tensors = stored(self._master.parameters, self._optimizer)
        state = {"scaler": self._scaler.state_dict(), "records": list(records)}
        save_checkpoint(folder, self.step, tensors, state)

    def restore(self, folder: Path) -> list[Record]:
        """Resume from the last checkpoint, if there is one; return what was recorded before it."""
        steps = checkpoint_steps(folder)
        if not steps:
            return []
        tensors, state = load_checkpoint(folder, steps[-1])
        restore(self._master.parameters, self._optimizer, tensors)
        self._scaler.load_state_dict(state["scaler"])
        self._master.refresh()
        self.step = steps[-1]
        records: list[Record] = state["records"]
        return records
