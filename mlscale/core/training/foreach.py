"""Operations on lists of tensors, as one private `torch._foreach_*` call or else as a loop."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch import Tensor


def foreach_copy_(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy each source tensor into its target."""
    if targets and hasattr(torch, "_foreach_copy_"):
        torch._foreach_copy_(targets, sources)
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def foreach_mul_(tensors: list[Tensor], factor: float | Tensor) -> None:
    """Multiply each tensor by a scalar, in place."""
    if tensors and hasattr(torch, "_foreach_mul_"):
        torch._foreach_mul_(tensors, factor)
        return
    for tensor in tensors:
        tensor.mul_(factor)


def foreach_add_(totals: list[Tensor], terms: list[Tensor], *, alpha: float) -> None:
    """Add `alpha` times each term to its total, in place."""
    if totals and hasattr(torch, "_foreach_add_"):
        torch._foreach_add_(totals, terms, alpha=alpha)
        return
    for total, term in zip(totals, terms, strict=True):
        total.add_(term, alpha=alpha)


def foreach_div_(tensors: list[Tensor], divisor: float) -> None:
    """Divide each tensor by a scalar, in place."""
    if tensors and hasattr(torch, "_foreach_div_"):
        torch._foreach_div_(tensors, divisor)
        return
    for tensor in tensors:
        tensor.div_(divisor)


def foreach_norm(tensors: list[Tensor], dtype: torch.dtype | None = None) -> list[Tensor]:
    """Return the L2 norm of each tensor, computed in `dtype` if it is given."""
    if hasattr(torch, "_foreach_norm"):
        return list(torch._foreach_norm(tensors, 2, dtype=dtype))
    return [torch.linalg.vector_norm(tensor, dtype=dtype) for tensor in tensors]
