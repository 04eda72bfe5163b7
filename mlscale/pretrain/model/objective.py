"""What is minimized: masked words, and where the boundary asks for it, where words begin.

The loss over the vocabulary never holds all logits: its gradients are made with it, a few rows at a
time, while their logits are at hand.

Shape letters: P tokens of a batch; M tokens to predict; D features; V words; R rows at a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray
    from transformers import PreTrainedModel

    from mlscale.pretrain.model.batches import Batch

MOST_LOGITS = 2**22
"""Logits at a time: 16 MiB in float32."""
LOSS_ROWS = 64
"""Rows are filled up to a multiple of this: products in bfloat16 are slow in shapes not met yet."""
ROWS = 256
"""Batches are filled up to a multiple of so many tokens: a processor that multiplies in bfloat16
prepares for every shape it has not met, which takes it longer than the product."""


class _WordLoss(torch.autograd.Function):
    """See `word_loss`."""

    @staticmethod
    def forward(
        ctx: Any, x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return losses and hits, and keep the gradients of the sum of losses."""
        num_asked = len(x_MD)
        missing = -num_asked % LOSS_ROWS
        x_MD, targets_M = F.pad(x_MD, (0, 0, 0, missing)), F.pad(targets_M, (0, missing))
        w_VD = weight_VD.to(x_MD.dtype)
        grad_x_MD = torch.empty_like(x_MD)
        grad_w_VD = torch.zeros_like(weight_VD)
        grad_b_V = torch.zeros_like(bias_V)
        nll_M, hit_M = _empty(targets_M)
        size = max(1, MOST_LOGITS // len(weight_VD) // LOSS_ROWS) * LOSS_ROWS
        for first in range(0, len(x_MD), size):
            rows = slice(first, first + size)
            x_RD, targets_R1 = x_MD[rows], targets_M[rows, None]
            p_RV = _score(x_RD, w_VD, bias_V, targets_R1, nll_M[rows], hit_M[rows])
            p_RV.scatter_add_(1, targets_R1, torch.full_like(targets_R1, -1, dtype=p_RV.dtype))
            p_RV[max(0, num_asked - first) :] = 0
            grad_b_V += p_RV.sum(0)
            p_RV = p_RV.to(x_MD.dtype)
            grad_x_MD[rows] = p_RV @ w_VD
            grad_w_VD += p_RV.T @ x_RD
        ctx.save_for_backward(grad_x_MD[:num_asked], grad_w_VD, grad_b_V)
        hit_M = hit_M[:num_asked].clone()
        ctx.mark_non_differentiable(hit_M)
        return nll_M[:num_asked].sum(), hit_M

    @staticmethod
    def backward(ctx: Any, grad: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients, scaled by that of the loss."""
        return *(kept * grad.to(kept.dtype) for kept in ctx.saved_tensors), None


def _empty(targets_M: Tensor) -> tuple[Tensor, Tensor]:
    nll_M = torch.empty(len(targets_M), device=targets_M.device)
    return nll_M, torch.empty(len(targets_M), dtype=torch.bool, device=targets_M.device)


def _score(
    x_RD: Tensor, w_VD: Tensor, bias_V: Tensor, targets_R1: Tensor, nll_R: Tensor, hit_R: Tensor
) -> Tensor:
    """Fill in losses and hits of some rows; return the probabilities (R, V) of all words."""
    logits_RV = (x_RD @ w_VD.T).float().add_(bias_V)
    most_R1 = logits_RV.amax(1, keepdim=True)
    own_R1 = logits_RV.gather(1, targets_R1)
    torch.ge(own_R1, most_R1, out=hit_R[:, None])
    p_RV = logits_RV.sub_(most_R1).exp_()
    sum_R1 = p_RV.sum(1, keepdim=True)
    torch.sub(sum_R1.log() + most_R1, own_R1, out=nll_R[:, None])
    return p_RV.div_(sum_R1)


def word_loss(
    x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the summed cross entropy of linear logits, in nats, and which targets come first.

    Args:
        x_MD: (M, D) features; products are computed in their type.
        weight_VD: (V, D) in float32.
        bias_V: (V,) in float32.
        targets_M: (M,) words.

    Returns:
        The sum, and (M,) whether the target has the largest logit.
    """
    with torch.autocast(x_MD.device.type, enabled=False):
        apply: Any = _WordLoss.apply
        total, hit_M = apply(x_MD, weight_VD, bias_V, targets_M)
    return total, hit_M


@torch.no_grad()
def word_scores(
    x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the cross entropy (M,) of every target, and whether it comes first, no gradients."""
    nll_M, hit_M = _empty(targets_M)
    w_VD = weight_VD.to(x_MD.dtype)
    size = max(1, MOST_LOGITS // len(weight_VD))
    with torch.autocast(x_MD.device.type, enabled=False):
        for first in range(0, len(x_MD), size):
            rows = slice(first, first + size)
            _score(x_MD[rows], w_VD, bias_V, targets_M[rows, None], nll_M[rows], hit_M[rows])
    return nll_M, hit_M


class Inputs(NamedTuple):
    """A batch on the model's device, with a last sequence that fills it up; see `batches.Batch`."""

    ids_P: Tensor
    places_P: Tensor
    rows_P: Tensor | None
    starts_P: Tensor
    groups: tuple[tuple[int, int], ...]
    asked_M: Tensor
    targets_M: Tensor


def to_inputs(batch: Batch, device: str) -> Inputs:
    """Return a batch on a device."""
    missing = -len(batch.ids_P) % ROWS

    def filled_up(array_P: NDArray[np.int64], value: int = 0) -> Tensor:
        return torch.from_numpy(np.pad(array_P, (0, missing), constant_values=value)).to(device)

    return Inputs(
        ids_P=filled_up(batch.ids_P),
        places_P=filled_up(batch.places_P),
        rows_P=None if batch.rows_P is None else filled_up(batch.rows_P),
        starts_P=filled_up(batch.starts_P, -1),
        groups=(*batch.groups, (1, missing)) if missing else batch.groups,
        asked_M=torch.from_numpy(batch.asked_M).to(device),
        targets_M=torch.from_numpy(batch.targets_M).to(device),
    )


class Objective(nn.Module):
    """A model and what it is trained for.

    Args:
        model: From `make_model`.
        has_head: Whether it also has to predict which tokens begin words.
        head_weight: Weight of that.
    """

    def __init__(self, model: PreTrainedModel, *, has_head: bool, head_weight: float) -> None:
        super().__init__()
        self.model = model
        self.head = nn.Linear(model.config.hidden_size, 1) if has_head else None
        self._head_weight = head_weight
        self._features: Callable[[Any, Tensor], Tensor] = _FEATURES[model.config.model_type]

    def forward(
        self, inputs: Inputs, num_asked: int, num_word_tokens: int
    ) -> tuple[Tensor, Tensor]:
        """Return this batch's part of a step's loss, and its sum of losses and its hits.

        Args:
            inputs: The batch.
            num_asked: Tokens to predict in the whole step.
            num_word_tokens: Tokens of words in the whole step.
        """
        hidden_PD = self._hidden(inputs)
        x_MD = self._asked(hidden_PD, inputs)
        output = self._output()
        total, hit_M = word_loss(x_MD, output.weight, output.bias, inputs.targets_M)
        loss = total / max(1, num_asked)
        if self.head is not None:
            head_loss = self._boundary_loss(self.head, hidden_PD, inputs)
            loss = loss + self._head_weight * head_loss / num_word_tokens
        return loss, torch.stack([total.detach(), hit_M.sum()])

    def _asked(self, hidden_PD: Tensor, inputs: Inputs) -> Tensor:
        """Return the features (M, D) of tokens to predict, in the type of products."""
        x_MD = self._features(self.model, hidden_PD[inputs.asked_M])
        kind = x_MD.device.type
        if torch.is_autocast_enabled(kind):  # GPUs end a norm in float32, CPUs do not
            x_MD = x_MD.to(torch.get_autocast_dtype(kind))
        return x_MD

    def _output(self) -> Any:
        """Return the layer that multiplies by the vocabulary."""
        model: Any = self.model
        return model.get_output_embeddings()

    def _hidden(self, inputs: Inputs) -> Tensor:
        """Return the last hidden state (P, D)."""
        model: Any = self.model
        x_1PD = model.get_input_embeddings()(inputs.ids_P[None])
        if inputs.rows_P is not None:
            x_1PD = x_1PD + model.boundary_embeddings(inputs.rows_P[None])
        places_1P = inputs.places_P[None]
        if model.config.model_type == "roberta":
            places_1P = places_1P + model.config.pad_token_id + 1
        output = model.base_model(inputs_embeds=x_1PD, position_ids=places_1P, groups=inputs.groups)
        hidden_PD: Tensor = output.last_hidden_state[0]
        return hidden_PD

    @staticmethod
    def _boundary_loss(head: nn.Module, hidden_PD: Tensor, inputs: Inputs) -> Tensor:
        """Return the summed binary cross entropy over tokens of words."""
        logits_P = head(hidden_PD)[:, 0].float()
        is_word_P = inputs.starts_P >= 0
        return F.binary_cross_entropy_with_logits(
            logits_P[is_word_P], inputs.starts_P[is_word_P].float(), reduction="sum"
        )

    @torch.no_grad()
    def scores(self, inputs: Inputs) -> tuple[Tensor, Tensor]:
        """Return the loss (M,) of each token to predict, in nats, and whether it comes first."""
        x_MD = self._asked(self._hidden(inputs), inputs)
        output = self._output()
        return word_scores(x_MD, output.weight, output.bias, inputs.targets_M)


def _roberta_features(model: Any, hidden_MD: Tensor) -> Tensor:
    head = model.lm_head
    features_MD: Tensor = head.layer_norm(F.gelu(head.dense(hidden_MD)))
    return features_MD


def _modernbert_features(model: Any, hidden_MD: Tensor) -> Tensor:
    features_MD: Tensor = model.head(hidden_MD)
    return features_MD


_FEATURES = {"roberta": _roberta_features, "modernbert": _modernbert_features}
"""What each kind of model makes of hidden states before it multiplies by the vocabulary."""
