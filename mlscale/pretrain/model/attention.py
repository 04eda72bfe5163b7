"""Attention inside documents that stand side by side, without padding and without a mask.

Documents of one length lie next to one another, so their tokens are a block (n, l) that needs no
copying. Registered with transformers, it serves every model that looks attention up by name. GPUs
that have a kernel for it take documents of all lengths at once.

On a CPU it is computed in float32 whatever the model's format: with a new shape for nearly every
group, bfloat16 spends most of its time on preparing kernels.

Shape letters: P tokens of all documents; H heads; D features of a head; S documents; n documents of
l tokens.
"""

from __future__ import annotations

import inspect
from functools import lru_cache
from itertools import accumulate, chain, repeat
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional as F
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor

Groups = tuple[tuple[int, int], ...]
ALIGNED = 8
"""The kernel takes heads of a multiple of so many features."""
FORMATS = (torch.bfloat16, torch.float16)
OLDEST = (8, 0)
"""Compute capability of the first devices that have it, Ampere's."""
NAME = "mlscale_documents"


def _find_kernel() -> Callable[..., Any] | None:
    try:
        from torch.nn.attention.varlen import varlen_attn
    except ImportError:  # before torch 2.10
        return None
    return varlen_attn if "window_size" in inspect.signature(varlen_attn).parameters else None


KERNEL = _find_kernel()


def has_kernel(q_PHD: Tensor, dropout: float) -> bool:
    """Return whether the kernel takes such queries; it drops no attention weights."""
    fits = q_PHD.dtype in FORMATS and q_PHD.shape[-1] % ALIGNED == 0
    if KERNEL is None or not q_PHD.is_cuda or not fits or dropout:
        return False
    return torch.cuda.get_device_capability(q_PHD.device) >= OLDEST


def varlen_attention(
    q_PHD: Tensor,
    k_PHD: Tensor,
    v_PHD: Tensor,
    *,
    groups: Groups,
    scaling: float | None,
    sliding_window: int | None,
) -> Tensor:
    """Return what each token takes from its own document, (P, H, D).

    Args:
        q_PHD: Queries.
        k_PHD: Keys.
        v_PHD: Values.
        groups: Numbers of documents and their length, in the order they stand in.
        scaling: Of products of queries and keys.
        sliding_window: One more than how far a token sees, or None.
    """
    ends_S1 = _ends(groups, q_PHD.device)
    longest = max(length for _, length in groups)
    reach = -1 if sliding_window is None else sliding_window - 1
    if KERNEL is None:
        raise RuntimeError("this torch has no such kernel: ask has_kernel first")
    taken_PHD: Tensor = KERNEL(
        q_PHD,
        k_PHD,
        v_PHD,
        ends_S1,
        ends_S1,
        longest,
        longest,
        scale=scaling,
        window_size=(reach, reach),
    )
    return taken_PHD


@lru_cache(maxsize=8)  # of a batch, for its layers
def _ends(groups: Groups, device: torch.device) -> Tensor:
    """Return 0 and where each document ends, (S + 1,)."""
    lengths = chain.from_iterable(repeat(length, number) for number, length in groups)
    return torch.tensor([0, *accumulate(lengths)], dtype=torch.int32, device=device)


def documents_attention(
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
    **_: Any,
) -> tuple[Tensor, None]:
    """Return what each token takes from its own document, (1, P, H, D).

    Args:
        module: The attention layer; not used.
        q_1HPD: (1, H, P, D) queries.
        k_1HPD: (1, H, P, D) keys.
        v_1HPD: (1, H, P, D) values.
        attention_mask: None.
        groups: Numbers of documents and their length, in the order they stand in.
        dropout: Share of attention weights that are dropped.
        scaling: Of products of queries and keys.
        sliding_window: One more than how far a token sees, or None.
    """
    # All documents at once, where there is a kernel for it.
    if has_kernel(q_1HPD, dropout):
        qkv_PHD = (x_1HPD[0].transpose(0, 1) for x_1HPD in (q_1HPD, k_1HPD, v_1HPD))
        taken_PHD = varlen_attention(
            *qkv_PHD, groups=tuple(groups), scaling=scaling, sliding_window=sliding_window
        )
        return taken_PHD[None], None
    # Else those of one length together.
    sizes = [number * length for number, length in groups]
    given = q_1HPD.dtype
    dtype = torch.float32 if q_1HPD.device.type == "cpu" else given
    split = [torch.split(x[0].transpose(0, 1).to(dtype), sizes) for x in (q_1HPD, k_1HPD, v_1HPD)]
    taken = []
    for group, *rows in zip(groups, *split, strict=True):
        q_nHlD, k_nHlD, v_nHlD = (x_RHD.unflatten(0, group).transpose(1, 2) for x_RHD in rows)
        with torch.autocast(q_nHlD.device.type, enabled=False):
            own_nHlD = F.scaled_dot_product_attention(
                q_nHlD,
                k_nHlD,
                v_nHlD,
                attn_mask=_band(group[1], sliding_window, q_nHlD.device),
                dropout_p=dropout,
                scale=scaling,
            )
        taken.append(own_nHlD.transpose(1, 2).flatten(0, 1))
    return torch.cat(taken)[None].to(given), None


def _band(length: int, window: int | None, device: torch.device) -> Tensor | None:
    """Return which tokens (l, l) see which; None where all see all."""
    if window is None or length <= window:
        return None
    place = torch.arange(length, device=device)
    return (place[:, None] - place[None, :]).abs() < window


ALL_ATTENTION_FUNCTIONS.register(NAME, documents_attention)
