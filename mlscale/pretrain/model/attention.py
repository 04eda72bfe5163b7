"""Attention over packed sequences, without padding or a document mask.

Sequences of equal length are contiguous, so each such group is an (n, l) view that needs no copy.
The function is registered with Transformers, so any model that looks up attention by name can use
it. On supported GPUs, one variable-length kernel handles all sequences.

On CPUs, attention runs in float32 regardless of the model's dtype: nearly every group has a new
shape, and oneDNN's setup for each new bfloat16 shape costs more than a small matmul.

Shape letters: P packed tokens; H heads; D head dimension; S sequences; n sequences of l tokens.
"""

from __future__ import annotations

import inspect
from functools import lru_cache
from itertools import accumulate, chain, repeat
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn import functional as F
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor

SequenceLengthGroups = tuple[tuple[int, int], ...]
HEAD_DIM_MULTIPLE = 8
"""The variable-length kernel requires a head dimension that is a multiple of this."""
VARLEN_KERNEL_DTYPES = (torch.bfloat16, torch.float16)
MIN_COMPUTE_CAPABILITY = (8, 0)
"""Minimum CUDA compute capability of the variable-length kernel (Ampere)."""
PACKED_ATTENTION_NAME = "mlscale_documents"
DROPOUT_LEVELS = 2**16
"""`attention_with_dropout` rounds its probability to a multiple of the inverse of this."""


def _find_varlen_kernel() -> Callable[..., Any] | None:
    try:
        from torch.nn.attention.varlen import varlen_attn
    except ImportError:  # before torch 2.10
        return None
    return varlen_attn if "window_size" in inspect.signature(varlen_attn).parameters else None


VARLEN_KERNEL = _find_varlen_kernel()


def can_use_varlen_kernel(q_PHD: Tensor, dropout: float) -> bool:
    """Return whether the variable-length kernel supports these queries. It has no dropout."""
    fits = q_PHD.dtype in VARLEN_KERNEL_DTYPES and q_PHD.shape[-1] % HEAD_DIM_MULTIPLE == 0
    if VARLEN_KERNEL is None or not q_PHD.is_cuda or not fits or dropout:
        return False
    return torch.cuda.get_device_capability(q_PHD.device) >= MIN_COMPUTE_CAPABILITY


def varlen_attention(
    q_PHD: Tensor,
    k_PHD: Tensor,
    v_PHD: Tensor,
    *,
    groups: SequenceLengthGroups,
    scaling: float | None,
    sliding_window: int | None,
) -> Tensor:
    """Compute attention within each packed sequence with the variable-length kernel.

    Args:
        q_PHD: Queries.
        k_PHD: Keys.
        v_PHD: Values.
        groups: (count, length) of each group of equal-length sequences, in order.
        scaling: Scale of the attention logits.
        sliding_window: A token attends to positions less than this distance away, or to all if
            None.

    Returns:
        The (P, H, D) attention output.
    """
    offsets_S1 = _cumulative_lengths(groups, q_PHD.device)
    longest = max(length for _, length in groups)
    max_distance = -1 if sliding_window is None else sliding_window - 1
    if VARLEN_KERNEL is None:
        raise RuntimeError(
            "this PyTorch version has no varlen_attn; check can_use_varlen_kernel() first"
        )
    output_PHD: Tensor = VARLEN_KERNEL(
        q_PHD,
        k_PHD,
        v_PHD,
        offsets_S1,
        offsets_S1,
        longest,
        longest,
        scale=scaling,
        window_size=(max_distance, max_distance),
    )
    return output_PHD


@lru_cache(maxsize=8)  # reused by all layers for a batch
def _cumulative_lengths(groups: SequenceLengthGroups, device: torch.device) -> Tensor:
    """Return the (S + 1,) cumulative sequence lengths, starting at 0."""
    lengths = chain.from_iterable(repeat(length, count) for count, length in groups)
    return torch.tensor([0, *accumulate(lengths)], dtype=torch.int32, device=device)


def packed_attention(
    module: Any,
    q_1HPD: Tensor,
    k_1HPD: Tensor,
    v_1HPD: Tensor,
    attention_mask: Tensor | None,
    *,
    groups: Sequence[tuple[int, int]],
    dropout: float = 0.0,
    scaling: float | None = None,
    sliding_window: int | None = None,
    fast_dropout: bool = False,
    **_: Any,
) -> tuple[Tensor, None]:
    """Compute attention within each packed sequence and return the (1, P, H, D) output.

    Args:
        module: The attention layer. Unused.
        q_1HPD: (1, H, P, D) queries.
        k_1HPD: (1, H, P, D) keys.
        v_1HPD: (1, H, P, D) values.
        attention_mask: Unused; `groups` defines the sequence boundaries.
        groups: (count, length) of each group of equal-length sequences, in order.
        dropout: Attention dropout probability.
        scaling: Scale of the attention logits.
        sliding_window: A token attends to positions less than this distance away, or to all if
            None.
        fast_dropout: Whether to use `attention_with_dropout` on CPUs. It samples other masks than
            SDPA, so runs that started with SDPA must not.
    """
    # Use one kernel call for all sequences if possible.
    if can_use_varlen_kernel(q_1HPD, dropout):
        qkv_PHD = (x_1HPD[0].transpose(0, 1) for x_1HPD in (q_1HPD, k_1HPD, v_1HPD))
        output_PHD = varlen_attention(
            *qkv_PHD, groups=tuple(groups), scaling=scaling, sliding_window=sliding_window
        )
        return output_PHD[None], None
    # Otherwise, call SDPA once per group of equal-length sequences.
    sizes = [count * length for count, length in groups]
    input_dtype = q_1HPD.dtype
    dtype = torch.float32 if q_1HPD.device.type == "cpu" else input_dtype
    split = [torch.split(x[0].transpose(0, 1).to(dtype), sizes) for x in (q_1HPD, k_1HPD, v_1HPD)]
    attend: Callable[..., Tensor] = F.scaled_dot_product_attention
    if fast_dropout and dropout and q_1HPD.device.type == "cpu":
        attend = attention_with_dropout
    outputs = []
    for group, *rows in zip(groups, *split, strict=True):
        q_nHlD, k_nHlD, v_nHlD = (x_RHD.unflatten(0, group).transpose(1, 2) for x_RHD in rows)
        with torch.autocast(q_nHlD.device.type, enabled=False):
            output_nHlD = attend(
                q_nHlD,
                k_nHlD,
                v_nHlD,
                attn_mask=_sliding_window_mask(group[1], sliding_window, q_nHlD.device),
                dropout_p=dropout,
                scale=scaling,
            )
        outputs.append(output_nHlD.transpose(1, 2).flatten(0, 1))
    return torch.cat(outputs)[None].to(input_dtype), None


def attention_with_dropout(
    q_nHlD: Tensor,
    k_nHlD: Tensor,
    v_nHlD: Tensor,
    *,
    attn_mask: Tensor | None,
    dropout_p: float,
    scale: float | None,
) -> Tensor:
    """Compute SDPA with dropout on a CPU, where sampling PyTorch's mask costs as much as a matmul.

    The mask takes 16 bits per element from a NumPy generator that PyTorch's generator seeds.
    """
    scores_nHll = (q_nHlD * (scale or q_nHlD.shape[-1] ** -0.5)) @ k_nHlD.mT
    if attn_mask is not None:
        scores_nHll = scores_nHll.masked_fill(~attn_mask, -torch.inf)
    size, threshold = (
        scores_nHll.numel(),
        min(round(dropout_p * DROPOUT_LEVELS), DROPOUT_LEVELS - 1),
    )
    generator = np.random.SFC64(int(torch.randint(2**62, ())))
    levels = generator.random_raw(-(-size // 4)).view(np.uint16)[:size]
    keep_nHll = torch.from_numpy((levels >= threshold).view(np.uint8)).view(scores_nHll.shape)
    return (scores_nHll.softmax(-1) * keep_nHll) @ v_nHlD / (1 - threshold / DROPOUT_LEVELS)


def _sliding_window_mask(length: int, window: int | None, device: torch.device) -> Tensor | None:
    """Return the (l, l) sliding-window attention mask, or None if the window covers everything."""
    if window is None or length <= window:
        return None
    position = torch.arange(length, device=device)
    return (position[:, None] - position[None, :]).abs() < window


ALL_ATTENTION_FUNCTIONS.register(PACKED_ATTENTION_NAME, packed_attention)
