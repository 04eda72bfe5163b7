"""The pretraining loss: masked language modeling, with an optional word-boundary head.

The cross-entropy never materializes all logits. It processes a chunk of rows at a time and computes
the chunk's gradients during the forward pass.

Shape letters: P tokens in a micro-batch; M tokens to predict; D hidden size; V vocabulary size; R
rows in a chunk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.core.training.transfers import upload

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from mlscale.pretrain.model.batches import PackedBatch

MAX_LOGITS_PER_CHUNK = 2**22
"""Maximum number of logits per chunk: 16 MiB in float32."""
MAX_CUDA_LOGITS_PER_CHUNK = 2**26
"""A GPU would finish a smaller chunk before Python has launched the next one."""
LOSS_ROW_MULTIPLE = 64
"""Loss rows are padded to a multiple of this, because bfloat16 matmuls are slow on new shapes."""
PACKED_TOKEN_MULTIPLE = 256
"""Micro-batches are padded to a multiple of this many tokens.

This limits the number of distinct shapes. On CPUs, oneDNN's setup for each new bfloat16 shape costs
more than a small matmul.
"""


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Fused linear layer and cross-entropy; see `chunked_cross_entropy`."""

    @staticmethod
    def forward(
        ctx: Any, x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the summed loss and per-target correctness, and save the loss's gradients."""
        num_targets = len(x_MD)
        num_padding = -num_targets % LOSS_ROW_MULTIPLE
        x_MD = F.pad(x_MD, (0, 0, 0, num_padding))
        targets_M = F.pad(targets_M, (0, num_padding))
        w_VD = weight_VD.to(x_MD.dtype)
        grad_x_MD = torch.empty_like(x_MD)
        grad_w_VD = torch.zeros_like(weight_VD)
        grad_b_V = torch.zeros_like(bias_V)
        nll_M, correct_M = _allocate_outputs(targets_M)
        chunk_rows = max(1, _count_chunk_rows(weight_VD) // LOSS_ROW_MULTIPLE) * LOSS_ROW_MULTIPLE
        for first in range(0, len(x_MD), chunk_rows):
            rows = slice(first, first + chunk_rows)
            x_RD = x_MD[rows]
            targets_R1 = targets_M[rows, None]
            p_RV = _score_chunk(x_RD, w_VD, bias_V, targets_R1, nll_M[rows], correct_M[rows])
            p_RV.scatter_add_(1, targets_R1, torch.full_like(targets_R1, -1, dtype=p_RV.dtype))
            p_RV[max(0, num_targets - first) :].zero_()
            grad_b_V += p_RV.sum(0)
            p_RV = p_RV.to(x_MD.dtype)
            grad_x_MD[rows] = p_RV @ w_VD
            if x_RD.dtype == grad_w_VD.dtype:  # avoids a (V, D) temporary
                grad_w_VD.addmm_(p_RV.T, x_RD)
            else:
                grad_w_VD += p_RV.T @ x_RD
        ctx.save_for_backward(grad_x_MD[:num_targets], grad_w_VD, grad_b_V)
        correct_M = correct_M[:num_targets].clone()
        ctx.mark_non_differentiable(correct_M)
        return nll_M[:num_targets].sum(), correct_M

    @staticmethod
    def backward(ctx: Any, grad: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:
        """Return the saved gradients, scaled by the upstream gradient."""
        return *(saved * grad.to(saved.dtype) for saved in ctx.saved_tensors), None


def _count_chunk_rows(weight_VD: Tensor) -> int:
    num_logits = MAX_CUDA_LOGITS_PER_CHUNK if weight_VD.is_cuda else MAX_LOGITS_PER_CHUNK
    return max(1, num_logits // len(weight_VD))


def _allocate_outputs(targets_M: Tensor) -> tuple[Tensor, Tensor]:
    nll_M = torch.empty(len(targets_M), device=targets_M.device)
    return nll_M, torch.empty(len(targets_M), dtype=torch.bool, device=targets_M.device)


def _score_chunk(
    x_RD: Tensor, w_VD: Tensor, bias_V: Tensor, targets_R1: Tensor, nll_R: Tensor, correct_R: Tensor
) -> Tensor:
    """Write a chunk's losses and correctness in place, and return its (R, V) probabilities."""
    logits_RV = (x_RD @ w_VD.T).float().add_(bias_V)
    max_logit_R1 = logits_RV.amax(1, keepdim=True)
    target_logit_R1 = logits_RV.gather(1, targets_R1)
    torch.ge(target_logit_R1, max_logit_R1, out=correct_R[:, None])
    p_RV = logits_RV.sub_(max_logit_R1).exp_()
    sum_R1 = p_RV.sum(1, keepdim=True)
    torch.sub(sum_R1.log() + max_logit_R1, target_logit_R1, out=nll_R[:, None])
    return p_RV.div_(sum_R1)


def chunked_cross_entropy(
    x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
) -> tuple[Tensor, Tensor]:
    """Compute the summed cross-entropy of a linear layer's logits, in nats, chunk by chunk.

    Args:
        x_MD: (M, D) features. Matmuls use their dtype.
        weight_VD: (V, D) output weights in float32.
        bias_V: (V,) output bias in float32.
        targets_M: (M,) target token IDs.

    Returns:
        The summed loss, and (M,) whether each target has the largest logit.
    """
    with torch.autocast(x_MD.device.type, enabled=False):
        apply: Any = _ChunkedCrossEntropy.apply
        total, correct_M = apply(x_MD, weight_VD, bias_V, targets_M)
    return total, correct_M


@torch.no_grad()
def compute_token_losses(
    x_MD: Tensor, weight_VD: Tensor, bias_V: Tensor, targets_M: Tensor
) -> tuple[Tensor, Tensor]:
    """Return each target's (M,) cross-entropy and top-1 correctness, without gradients."""
    nll_M, correct_M = _allocate_outputs(targets_M)
    w_VD = weight_VD.to(x_MD.dtype)
    chunk_rows = _count_chunk_rows(weight_VD)
    with torch.autocast(x_MD.device.type, enabled=False):
        for first in range(0, len(x_MD), chunk_rows):
            rows = slice(first, first + chunk_rows)
            _score_chunk(
                x_MD[rows], w_VD, bias_V, targets_M[rows, None], nll_M[rows], correct_M[rows]
            )
    return nll_M, correct_M


class PackedTensors(NamedTuple):
    """A `PackedBatch` as tensors on the model's device, with a final padding sequence."""

    ids_P: Tensor
    positions_P: Tensor
    boundary_ids_P: Tensor | None
    starts_P: Tensor
    groups: tuple[tuple[int, int], ...]
    masked_M: Tensor
    targets_M: Tensor


def move_batch_to_device(
    batch: PackedBatch, device: str, multiple: int = PACKED_TOKEN_MULTIPLE
) -> PackedTensors:
    """Pad a packed micro-batch to a multiple of `multiple` tokens and move it to a device."""
    num_padding = -len(batch.ids_P) % multiple

    def pad(array_P: NDArray[np.int64], value: int = 0) -> Tensor:
        return upload(
            torch.from_numpy(np.pad(array_P, (0, num_padding), constant_values=value)), device
        )

    return PackedTensors(
        ids_P=pad(batch.ids_P),
        positions_P=pad(batch.positions_P),
        boundary_ids_P=None if batch.boundary_ids_P is None else pad(batch.boundary_ids_P),
        starts_P=pad(batch.starts_P, -1),
        groups=(*batch.groups, (1, num_padding)) if num_padding else batch.groups,
        masked_M=upload(torch.from_numpy(batch.masked_M), device),
        targets_M=upload(torch.from_numpy(batch.targets_M), device),
    )


class MaskedLMObjective(nn.Module):
    """The interface of a masked language model with its loss.

    Attributes:
        model: The Transformers model.
        token_multiple: Micro-batches are padded to a multiple of this many tokens.
        has_unused_parameters: Whether the loss is independent of some trainable parameters.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        super().__init__()
        self.model = model
        self.token_multiple = PACKED_TOKEN_MULTIPLE
        self.has_unused_parameters = False

    def forward(
        self, inputs: PackedTensors, num_masked: int, num_word_tokens: int
    ) -> tuple[Tensor, Tensor]:
        """Return the micro-batch's contribution to the step loss, and [loss sum, number correct].

        Args:
            inputs: The micro-batch.
            num_masked: Number of tokens to predict in the whole step.
            num_word_tokens: Number of non-space tokens in the whole step.
        """
        raise NotImplementedError

    def score_tokens(self, inputs: PackedTensors) -> tuple[Tensor, Tensor]:
        """Return each masked token's (M,) loss in nats and top-1 correctness."""
        raise NotImplementedError


class PretrainingObjective(MaskedLMObjective):
    """Wraps an mlscale encoder and computes its pretraining loss.

    Args:
        model: A model from `make_masked_lm`.
        has_head: Whether to add an auxiliary head that predicts word starts.
        head_weight: Weight of the auxiliary loss.
    """

    def __init__(self, model: PreTrainedModel, *, has_head: bool, head_weight: float) -> None:
        super().__init__(model)
        self.head = nn.Linear(model.config.hidden_size, 1) if has_head else None
        self._head_weight = head_weight
        self._features: Callable[[Any, Tensor], Tensor] = _LM_HEAD_TRANSFORMS[
            model.config.model_type
        ]

    def forward(
        self, inputs: PackedTensors, num_masked: int, num_word_tokens: int
    ) -> tuple[Tensor, Tensor]:
        """See `MaskedLMObjective.forward`."""
        hidden_PD = self._encode(inputs)
        x_MD = self._masked_features(hidden_PD, inputs)
        output = self._output_layer()
        total, correct_M = chunked_cross_entropy(x_MD, output.weight, output.bias, inputs.targets_M)
        loss = total / max(1, num_masked)
        if self.head is not None:
            head_loss = self._boundary_loss(self.head, hidden_PD, inputs)
            loss = loss + self._head_weight * head_loss / num_word_tokens
        return loss, torch.stack([total.detach(), correct_M.sum()])

    def _masked_features(self, hidden_PD: Tensor, inputs: PackedTensors) -> Tensor:
        """Return the (M, D) LM head features of the tokens to predict, in the matmul dtype."""
        x_MD = self._features(self.model, hidden_PD[inputs.masked_M])
        device_type = x_MD.device.type
        if torch.is_autocast_enabled(device_type):  # LayerNorm returns float32 on GPUs
            x_MD = x_MD.to(torch.get_autocast_dtype(device_type))
        return x_MD

    def _output_layer(self) -> Any:
        """Return the linear layer that produces the vocabulary logits."""
        model: Any = self.model
        return model.get_output_embeddings()

    def _encode(self, inputs: PackedTensors) -> Tensor:
        """Run the encoder and return its (P, D) last hidden state."""
        model: Any = self.model
        x_1PD = model.get_input_embeddings()(inputs.ids_P[None])
        if inputs.boundary_ids_P is not None:
            x_1PD = x_1PD + model.boundary_embeddings(inputs.boundary_ids_P[None])
        positions_1P = inputs.positions_P[None]
        if model.config.model_type == "roberta":
            positions_1P = positions_1P + model.config.pad_token_id + 1
        output = model.base_model(
            inputs_embeds=x_1PD, position_ids=positions_1P, groups=inputs.groups
        )
        hidden_PD: Tensor = output.last_hidden_state[0]
        return hidden_PD

    @staticmethod
    def _boundary_loss(head: nn.Module, hidden_PD: Tensor, inputs: PackedTensors) -> Tensor:
        """Return the word-start head's binary cross-entropy, summed over non-space tokens."""
        logits_P = head(hidden_PD)[:, 0].float()
        losses_P = F.binary_cross_entropy_with_logits(
            logits_P, inputs.starts_P.clamp_min(0).float(), reduction="none"
        )
        # Indexing with the mask would wait for the device.
        return torch.where(inputs.starts_P >= 0, losses_P, 0).sum()

    @torch.no_grad()
    def score_tokens(self, inputs: PackedTensors) -> tuple[Tensor, Tensor]:
        """Return each masked token's (M,) loss in nats and top-1 correctness."""
        x_MD = self._masked_features(self._encode(inputs), inputs)
        output = self._output_layer()
        return compute_token_losses(x_MD, output.weight, output.bias, inputs.targets_M)


def _roberta_features(model: Any, hidden_MD: Tensor) -> Tensor:
    head = model.lm_head
    features_MD: Tensor = head.layer_norm(F.gelu(head.dense(hidden_MD)))
    return features_MD


def _modernbert_features(model: Any, hidden_MD: Tensor) -> Tensor:
    features_MD: Tensor = model.head(hidden_MD)
    return features_MD


_LM_HEAD_TRANSFORMS = {"roberta": _roberta_features, "modernbert": _modernbert_features}
"""Each architecture's LM head transform, which precedes the vocabulary projection."""
