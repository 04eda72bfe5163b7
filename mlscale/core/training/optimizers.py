"""Optimizer helpers: weight decay groups, and checkpointing of parameters and optimizer state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from torch import Tensor
    from torch.nn import Parameter
    from torch.optim import Optimizer

PARAMETER_KEY_PREFIX = "parameter"


def build_weight_decay_groups(
    parameters: Collection[Parameter], weight_decay: float
) -> list[dict[str, Any]]:
    """Build optimizer parameter groups that apply weight decay to matrices but not to vectors."""
    return [
        {
            "params": [param for param in parameters if param.dim() >= 2],
            "weight_decay": weight_decay,
        },
        {"params": [param for param in parameters if param.dim() < 2], "weight_decay": 0.0},
    ]


def collect_training_state(
    parameters: Mapping[str, Tensor],
    optimizer: Optimizer,
    gather: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> dict[str, Tensor]:
    """Collect parameters and their optimizer state as a flat dict of checkpoint tensors.

    Args:
        parameters: Parameters by name.
        optimizer: The optimizer of these parameters.
        gather: Gathers the full tensor from a shard, for sharded training.

    Returns:
        `parameter/NAME` for each parameter, and e.g. `exp_avg/NAME` for each optimizer state.
    """
    tensors = {}
    for name, parameter in parameters.items():
        tensors[f"{PARAMETER_KEY_PREFIX}/{name}"] = gather(parameter.detach())
        for key, value in optimizer.state[parameter].items():
            tensors[f"{key}/{name}"] = gather(value)
    return tensors


def load_training_state(
    parameters: Mapping[str, Tensor], optimizer: Optimizer, tensors: Mapping[str, Tensor]
) -> None:
    """Load parameters and optimizer state from checkpoint tensors, ignoring unrelated keys."""
    import torch

    states: dict[str, dict[str, Tensor]] = {name: {} for name in parameters}
    for full_name, tensor in tensors.items():
        key, _, name = full_name.partition("/")
        if name in states:
            states[name][key] = tensor
    with torch.no_grad():
        for name, parameter in parameters.items():
            state = states[name]
            parameter.copy_(state.pop(PARAMETER_KEY_PREFIX))
            optimizer.state[parameter] = {
                key: value.to(parameter.device) for key, value in state.items()
            }
