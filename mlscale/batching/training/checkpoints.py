"""Reading the checkpoints of `mlscale batch train`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.batching.training.buffers import load_buffers
from mlscale.core.runs.checkpoints import load_checkpoint
from mlscale.core.tasks.continuation import copy_weights, list_checkpoints, track_checkpoints
from mlscale.core.training.optimizers import PARAMETER_KEY_PREFIX

if TYPE_CHECKING:
    from pathlib import Path

    from torch import nn


def load_initial_weights(model: nn.Module, directory: Path, device: str) -> None:
    """Load the trainable parameters and the buffers from the last checkpoint of another run.

    Raises:
        UserError: The run has no readable checkpoint, or one of another model.
    """
    checkpoint = max(list_checkpoints(directory), key=lambda path: int(path.name))
    track_checkpoints([checkpoint])
    tensors, _ = load_checkpoint(checkpoint.parent, int(checkpoint.name))
    parameters = {
        f"{PARAMETER_KEY_PREFIX}/{name}": param
        for name, param in model.named_parameters()
        if param.requires_grad
    }
    copy_weights(parameters, tensors, checkpoint)
    load_buffers(model, tensors, device)
