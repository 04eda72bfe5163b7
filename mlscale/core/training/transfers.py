"""Copies to a device that do not wait for the work that is queued on it."""

from __future__ import annotations

import torch
from torch import Tensor


def upload(tensor: Tensor, device: str | torch.device) -> Tensor:
    """Return a tensor on a device. The caller may overwrite an unpinned `tensor` at once.

    A CUDA device reads a pinned copy, whose memory torch reuses only after the transfer.
    """
    if torch.device(device).type == "cuda" and tensor.is_cpu:
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)
