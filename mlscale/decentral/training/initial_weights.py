"""`--continue-from`: all replicas start from the mean model of another run's last checkpoint.

Shape letters: N replicas of that run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError, safe_open

from mlscale.core.errors import UserError
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.runs.checkpoints import CHECKPOINT_TENSORS_FILE
from mlscale.decentral.training.mean_model import CheckpointStates, average_tensors, merge_buffer
from mlscale.decentral.training.trainer import Replicas
from mlscale.supervised.tasks.continuation import (
    RESTART_HINT,
    TOKEN_ROWS_NAME,
    check_weights_fit,
    read_checkpoint_state,
)

if TYPE_CHECKING:
    Shapes = dict[str, tuple[int, ...]]

ELASTIC_PARAMETERS_KEY = "shared/outer"


@torch.no_grad()
@pause_file_tracking()
def load_initial_weights(replicas: Replicas, checkpoints: Sequence[Path]) -> None:
    """Load the mean parameters and buffers of some checkpoints, if any, into new replicas.

    Raises:
        UserError: A checkpoint is unreadable, or is one of another model.
    """
    if not checkpoints:
        return
    first = checkpoints[0]
    key, shape = _find_flat_parameters(first)
    stored = CheckpointStates(checkpoints, len(checkpoints), stacked=len(shape) == 2)

    shapes = dict(zip(replicas.layout.names, replicas.layout.shapes, strict=True))
    state = read_checkpoint_state(first)
    stored_shapes = _read_layout(state) or _infer_layout(replicas, shape[-1], first)
    parts = _locate(shapes)
    stored_parts = _locate(stored_shapes)
    for name in check_weights_fit(shapes, stored_shapes, first):
        values_N = stored.read(key, stored_parts[name])
        replicas.x[..., parts[name]].copy_(average_tensors(values_N))

    model, _ = replicas.get_parameter_sets()[0]
    buffers = replicas.buffers()
    for name, buffer in buffers.items():
        if stored_buffers := stored.read_buffer(name):
            mean = merge_buffer(model, name, stored_buffers)
            is_stacked = replicas.x.ndim == 2
            buffers[name] = mean.expand(len(buffer), *mean.shape) if is_stacked else mean
    replicas.load_buffers(buffers)


def _find_flat_parameters(checkpoint: Path) -> tuple[str, tuple[int, ...]]:
    """Return the key and the shape of a checkpoint's flat parameters."""
    shapes = read_tensor_shapes(checkpoint)
    for key in (ELASTIC_PARAMETERS_KEY, "x"):
        if key in shapes:
            return key, shapes[key]
    raise UserError(f"{checkpoint} is not a readable checkpoint: it has no parameters")


def read_tensor_shapes(checkpoint: Path) -> Shapes:
    """Return the shapes of a checkpoint's tensors by key.

    Raises:
        UserError: The checkpoint is missing or corrupt.
    """
    try:
        with safe_open(checkpoint / CHECKPOINT_TENSORS_FILE, framework="pt") as file:
            keys = file.keys()
            return {key: tuple(file.get_slice(key).get_shape()) for key in keys}
    except (OSError, SafetensorError) as error:
        raise UserError(f"{checkpoint} is not a readable checkpoint: {error}") from None


def _read_layout(state: Mapping[str, Any]) -> Shapes:
    """Return the shapes of the flat parameters from the result of `describe_parameters`."""
    return {
        name: tuple(map(int, re.findall(r"\d+", description)))
        for name, description in state.get("parameters", ())
        if description != "frozen"
    }


def _infer_layout(replicas: Replicas, num_values: int, checkpoint: Path) -> Shapes:
    """Return the layout of a checkpoint without names, as releases up to 0.2.0 wrote.

    They trained no token rows, and froze no towers.
    """
    model, _ = replicas.get_parameter_sets()[0]
    trainable = zip(replicas.layout.names, replicas.layout.shapes, strict=True)
    for layout in (
        {name: shape for name, shape in trainable if TOKEN_ROWS_NAME not in name},
        {name: tuple(param.shape) for name, param in model.named_parameters()},
    ):
        if sum(map(math.prod, layout.values())) == num_values:
            return layout
    raise UserError(
        f"the {num_values:,} weights of {checkpoint} do not fit the model", RESTART_HINT
    )


def _locate(shapes: Shapes) -> dict[str, slice]:
    """Return the position of each parameter in the flat vector."""
    parts = {}
    start = 0
    for name, shape in shapes.items():
        parts[name] = slice(start, start + math.prod(shape))
        start = parts[name].stop
    return parts
