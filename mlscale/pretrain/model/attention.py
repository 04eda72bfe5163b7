"""Attention over packed sequences.

Sequences of equal length are contiguous, so each such group is an (n, l) view that needs no copy.
The function is registered with Transformers, so any model that looks up attention by name can use
it. On a GPU, one call handles all sequences: the variable-length kernel if it applies, and
otherwise SDPA with a block-diagonal mask.

On CPUs, attention runs in float32 regardless of the model's dtype: nearly every group has a new
shape, and oneDNN's setup for each new bfloat16 shape costs more than a small matmul.

Shape letters: P packed tokens; H heads; D head dimension; S sequences; n sequences of l tokens;
B rows of T slots, which are N slots in all.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import accumulate, chain, repeat
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention.varlen import varlen_attn
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from mlscale.core.training.transfers import upload

SequenceLengthGroups = tuple[tuple[int, int], ...]
HEAD_DIM_MULTIPLE = 8
"""The variable-length kernel requires a head dimension that is a multiple of this."""
VARLEN_KERNEL_DTYPES = (torch.bfloat16, torch.float16)
MIN_COMPUTE_CAPABILITY = (8, 0)
"""Minimum CUDA compute capability of the variable-length kernel (Ampere)."""
ROW_LENGTH_MULTIPLE = 16
"""Aligns the rows of a mask, which SDPA would otherwise pad in every layer."""
PACKED_ATTENTION_NAME = "mlscale_documents"
DROPOUT_LEVELS = 2**16
"""`attention_with_dropout` rounds its probability to a multiple of the inverse of this."""
VARLEN_KERNEL: Callable[..., Any] | None = (
    varlen_attn if "window_size" in inspect.signature(varlen_attn).parameters else None
)
"""The variable-length kernel, if this PyTorch version supports its sliding windows."""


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
    return upload(torch.tensor([0, *accumulate(lengths)], dtype=torch.int32), device)


def block_diagonal_attention(
    q_PHD: Tensor,
    k_PHD: Tensor,
    v_PHD: Tensor,
    *,
    groups: SequenceLengthGroups,
    dropout: float,
    scaling: float | None,
    sliding_window: int | None,
) -> Tensor:
    """Compute the result of `varlen_attention`, with dropout, in one call of SDPA.

    Short sequences share a row, so a single long one does not multiply the padding.
    """
    tokens_N, slots_P, mask_B1TT = _arrange_rows(groups, sliding_window, q_PHD.dtype, q_PHD.device)
    q_BHTD, k_BHTD, v_BHTD = (
        x_PHD.to(q_PHD.dtype)  # type: ignore[no-untyped-call]
        .index_select(0, tokens_N)
        .unflatten(0, (len(mask_B1TT), -1))
        .transpose(1, 2)
        for x_PHD in (q_PHD, k_PHD, v_PHD)
    )
    with torch.autocast(q_PHD.device.type, enabled=False):
        output_BHTD = F.scaled_dot_product_attention(
            q_BHTD, k_BHTD, v_BHTD, attn_mask=mask_B1TT, dropout_p=dropout, scale=scaling
        )
    return output_BHTD.transpose(1, 2).flatten(0, 1).index_select(0, slots_P)


@lru_cache(maxsize=2)  # reused by the global and the sliding-window layers for a batch
@torch.inference_mode(False)
def _arrange_rows(
    groups: SequenceLengthGroups, window: int | None, dtype: torch.dtype, device: torch.device
) -> tuple[Tensor, Tensor, Tensor]:
    """Return each slot's token (N,), each token's slot (P,) and the additive mask (B, 1, T, T)."""
    lengths = [length for count, length in groups for _ in range(count)]
    width = max(lengths) + -max(lengths) % ROW_LENGTH_MULTIPLE
    ranges = []
    end = 0
    for length in lengths:
        start = end if end % width + length <= width else end + -end % width
        end = start + length
        ranges.append(np.arange(start, end))
    slots = np.concatenate(ranges)
    num_slots = end + -end % width
    # Unused slots form one more sequence, so that no row of the mask is empty.
    tokens = np.zeros(num_slots, np.int64)
    sequences = np.full(num_slots, -1)
    tokens[slots] = np.arange(len(slots))
    sequences[slots] = np.repeat(range(len(lengths)), lengths)
    indices = upload(torch.from_numpy(np.concatenate([tokens, sequences, slots])), device)
    tokens_N, sequences_N, slots_P = indices.tensor_split([num_slots, 2 * num_slots])
    is_visible_B1TT = sequences_N.view(-1, 1, width, 1) == sequences_N.view(-1, 1, 1, width)
    if (window_TT := _sliding_window_mask(width, window, device)) is not None:
        is_visible_B1TT &= window_TT
    mask_B1TT = torch.full_like(is_visible_B1TT, -torch.inf, dtype=dtype)
    return tokens_N, slots_P, mask_B1TT.masked_fill_(is_visible_B1TT, 0)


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
    qkv_PHD = (x_1HPD[0].transpose(0, 1) for x_1HPD in (q_1HPD, k_1HPD, v_1HPD))
    options: dict[str, Any] = {
        "groups": tuple(groups),
        "scaling": scaling,
        "sliding_window": sliding_window,
    }
    if can_use_varlen_kernel(q_1HPD, dropout):
        return varlen_attention(*qkv_PHD, **options)[None], None
    if q_1HPD.device.type != "cpu" and len(groups) > 1:
        return block_diagonal_attention(*qkv_PHD, dropout=dropout, **options)[None], None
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
    size = scores_nHll.numel()
    threshold = min(round(dropout_p * DROPOUT_LEVELS), DROPOUT_LEVELS - 1)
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
