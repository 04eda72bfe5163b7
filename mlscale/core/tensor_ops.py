"""Operations on lists of tensors, and version counters, with public fallbacks for private APIs."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, cast

import torch

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

GRAD_CLIP_EPS = 1e-6
"""Added to the gradient norm when clipping, as in `torch.nn.utils.clip_grad_norm_`."""


def add_tensors(totals: list[Tensor], terms: list[Tensor], *, alpha: float) -> None:
    """Add `alpha` times each term to its total in place."""
    if totals and hasattr(torch, "_foreach_add_"):
        torch._foreach_add_(totals, terms, alpha=alpha)
    else:
        for total, term in zip(totals, terms, strict=True):
            total.add_(term, alpha=alpha)


def copy_tensors(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy each source into its target."""
    if targets and hasattr(torch, "_foreach_copy_"):
        torch._foreach_copy_(targets, sources)
    else:
        for target, source in zip(targets, sources, strict=True):
            target.copy_(source)


def multiply_tensors(tensors: list[Tensor], factor: float | Tensor) -> None:
    """Multiply each tensor by a scalar in place."""
    if tensors and hasattr(torch, "_foreach_mul_"):
        torch._foreach_mul_(tensors, factor)
    else:
        for tensor in tensors:
            tensor.mul_(factor)


def divide_tensors(tensors: list[Tensor], divisor: float) -> None:
    """Divide each tensor by a scalar in place."""
    if tensors and hasattr(torch, "_foreach_div_"):
        torch._foreach_div_(tensors, divisor)
    else:
        for tensor in tensors:
            tensor.div_(divisor)


def compute_squared_grad_norm(gradients: Sequence[Tensor]) -> Tensor:
    """Return the squared L2 norm of all gradients together, in at least float32 precision."""
    if not gradients:
        return torch.zeros(())
    groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
    for grad in gradients:
        groups[grad.device, grad.dtype].append(grad.coalesce().values() if grad.is_sparse else grad)
    total = None
    for (_, dtype), group in groups.items():
        wide = torch.promote_types(dtype, torch.float32)
        if hasattr(torch, "_foreach_norm"):
            norms = list(torch._foreach_norm(group, 2, dtype=wide))
        else:
            norms = [torch.linalg.vector_norm(grad, dtype=wide) for grad in group]
        squared = torch.stack(norms).square().sum()
        total = squared if total is None else total + squared.to(total.device)
    return cast("Tensor", total)


def clip_to_norm(gradients: list[Tensor], squared_norm: Tensor, max_norm: float) -> None:
    """Clip gradients in place, given their squared global norm, without a host synchronization."""
    multiply_tensors(gradients, (max_norm / (squared_norm.sqrt() + GRAD_CLIP_EPS)).clamp(max=1))


def get_version(tensor: Tensor) -> int | None:
    """Return a tensor's count of in-place modifications, or None if torch does not expose it."""
    version: int | None = getattr(tensor, "_version", None)
    return version
