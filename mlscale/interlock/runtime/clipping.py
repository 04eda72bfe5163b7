"""Gradient clipping within a pipeline stage, or over all stages if they are synchronized."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.interlock.runtime.transport import Transport
    from mlscale.interlock.stage import PipelineStage


def clip_gradients(
    stage: PipelineStage, max_norm: float, transport: Transport | None = None
) -> Tensor:
    """Clip a stage's gradients, and return their L2 norm before clipping.

    With a transport, the norm is that of all stages, in which each tied weight counts once.
    """
    copies = {tie.parameter for tie in stage.ties if tie.stages[0] != stage.number}
    gradients = {param: param.grad for param in stage.parameters() if param.grad is not None}
    norms = [
        torch.linalg.vector_norm(gradient.to_dense()).float()
        for param, gradient in gradients.items()
        if param not in copies
    ]
    norm = _combine_norms([torch.zeros((), device=stage.device), *norms])
    if transport is not None:
        norm = transport.reduce(norm, range(transport.world_size), _combine_norms)
    factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)  # as in torch.nn.utils.clip_grad_norm_
    for gradient in gradients.values():
        gradient.mul_(factor)
    return norm


def _combine_norms(norms: list[Tensor]) -> Tensor:
    total: Tensor = torch.linalg.vector_norm(torch.stack(norms))
    return total
