"""`nn.MultiheadAttention` as separate matmuls, so that each can be intercepted.

Shape letters: N queries; S keys; B batch; E embedding size; H heads; D head size.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

AttentionOutput = tuple["Tensor", "Tensor | None"]


def unfused_multi_head_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    embed_dim_to_check: int,
    num_heads: int,
    in_proj_weight: Tensor | None,
    in_proj_bias: Tensor | None,
    bias_k: Tensor | None,
    bias_v: Tensor | None,
    add_zero_attn: bool,
    dropout_p: float,
    out_proj_weight: Tensor,
    out_proj_bias: Tensor | None,
    **options: Any,
) -> AttentionOutput | None:
    """Compute `F.multi_head_attention_forward` with a separate matmul for each projection.

    Returns:
        The output (N, B, E) and the attention weights, or None for unsupported options: extra
        key/value biases, zero attention, static keys or values, and dropout.
    """
    has_dropout = options.get("training", True) and dropout_p > 0
    extra_tensors = (bias_k, bias_v, options.get("static_k"), options.get("static_v"))
    if has_dropout or add_zero_attn or any(tensor is not None for tensor in extra_tensors):
        return None
    is_batched = query.dim() == 3
    if not is_batched:
        query, key, value = (tensor.unsqueeze(1) for tensor in (query, key, value))
    q_BHND, k_BHSD, v_BHSD = (
        _split_heads(F.linear(x, weight, bias), num_heads)
        for x, weight, bias in zip(
            (query, key, value),
            *_split_qkv_projections(in_proj_weight, in_proj_bias, options),
            strict=True,
        )
    )
    need_weights = options.get("need_weights", True)
    mask = _build_attention_mask(q_BHND, options.get("attn_mask"), options.get("key_padding_mask"))
    mixed_BHND, weights_BHNS = _compute_attention(
        q_BHND, k_BHSD, v_BHSD, mask, need_weights=need_weights
    )
    num_queries, batch = query.shape[:2]
    mixed_NBE = mixed_BHND.permute(2, 0, 1, 3).reshape(num_queries, batch, -1)
    y_NBE = F.linear(mixed_NBE, out_proj_weight, out_proj_bias)
    if weights_BHNS is not None and options.get("average_attn_weights", True):
        weights_BHNS = weights_BHNS.mean(dim=1)
    if not is_batched:
        y_NBE = y_NBE.squeeze(1)
        weights_BHNS = None if weights_BHNS is None else weights_BHNS.squeeze(0)
    return y_NBE, weights_BHNS


def _split_qkv_projections(
    weight: Tensor | None, bias: Tensor | None, options: dict[str, Any]
) -> tuple[list[Tensor], list[Tensor | None]]:
    """Return the weights and biases of the query, key and value projections."""
    if weight is None or options.get("use_separate_proj_weight", False):
        weights = [options[f"{letter}_proj_weight"] for letter in "qkv"]
    else:
        weights = list(weight.chunk(3))
    return weights, [None] * 3 if bias is None else list(bias.chunk(3))


def _split_heads(x_NBE: Tensor, num_heads: int) -> Tensor:
    """Reshape (N, B, E) to (B, H, N, D)."""
    return x_NBE.view(*x_NBE.shape[:2], num_heads, -1).permute(1, 2, 0, 3)


def _build_attention_mask(
    q_BHND: Tensor, attn_mask: Tensor | None, padding_BS: Tensor | None
) -> Tensor | None:
    """Merge the masks into an additive (B or 1, H or 1, N or 1, S) mask, or return None."""
    batch, num_heads = q_BHND.shape[:2]
    parts = []
    if attn_mask is not None:
        split = (batch, num_heads) if attn_mask.dim() == 3 else (1, 1)
        parts.append(_to_additive_mask(attn_mask, q_BHND).view(*split, *attn_mask.shape[-2:]))
    if padding_BS is not None:
        parts.append(_to_additive_mask(padding_BS, q_BHND).reshape(-1, 1, 1, padding_BS.shape[-1]))
    return sum(parts[1:], parts[0]) if parts else None


def _to_additive_mask(mask: Tensor, like: Tensor) -> Tensor:
    """Convert a mask to additive form. True in a Boolean mask blocks attention."""
    if mask.dtype != torch.bool:
        return mask.to(like.dtype)
    return torch.zeros_like(mask, dtype=like.dtype).masked_fill_(mask, float("-inf"))


def _compute_attention(
    q_BHND: Tensor, k_BHSD: Tensor, v_BHSD: Tensor, mask: Tensor | None, *, need_weights: bool
) -> AttentionOutput:
    """Compute the attention output (B, H, N, D) and, if requested, its weights (B, H, N, S)."""
    if not need_weights:
        return F.scaled_dot_product_attention(q_BHND, k_BHSD, v_BHSD, mask), None
    scores_BHNS = q_BHND @ k_BHSD.transpose(2, 3) / q_BHND.shape[3] ** 0.5
    weights_BHNS = (scores_BHNS if mask is None else scores_BHNS + mask).softmax(dim=3)
    return weights_BHNS @ v_BHSD, weights_BHNS
