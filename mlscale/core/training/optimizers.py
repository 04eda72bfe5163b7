"""Optimizer helpers: weight decay groups, and checkpointing of parameters and optimizer state."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.seeding import RNG_KEY_PREFIX

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Parameter
    from torch.optim import Optimizer

PARAMETER_KEY_PREFIX = "parameter"
JSON_KEY_SUFFIX = ":json"
"""Marks an optimizer state that is not a tensor, and is stored as the bytes of its JSON text."""
GROUPS_KEY = "param_groups"
LR_RATIO_KEY = "lr_ratio"
"""The key under which a user's parameter group stores its learning rate relative to the first."""


def set_learning_rate(optimizer: Optimizer, lr: float) -> None:
    """Set the learning rate, preserving the ratios between a user's parameter groups."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get(LR_RATIO_KEY, 1.0)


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
    import torch

    tensors = {}
    for name, parameter in parameters.items():
        tensors[f"{PARAMETER_KEY_PREFIX}/{name}"] = gather(parameter.detach())
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, torch.Tensor):
                tensors[f"{key}/{name}"] = gather(value)
            else:
                tensors[f"{key}{JSON_KEY_SUFFIX}/{name}"] = _encode_json(value)
    if any(LR_RATIO_KEY in group for group in optimizer.param_groups):
        # Some optimizers, such as Prodigy, keep state in their parameter groups.
        tensors[GROUPS_KEY] = _encode_json(
            [
                {key: value for key, value in group.items() if isinstance(value, int | float)}
                for group in optimizer.param_groups
            ]
        )
    return tensors


def load_training_state(
    parameters: Mapping[str, Tensor], optimizer: Optimizer, tensors: Mapping[str, Tensor]
) -> None:
    """Load parameters and optimizer state from checkpoint tensors, ignoring unrelated keys."""
    import torch

    states: dict[str, dict[str, Tensor]] = {name: {} for name in parameters}
    for full_name, tensor in tensors.items():
        key, _, name = full_name.partition("/")
        if name in states and key != RNG_KEY_PREFIX.rstrip("/"):
            states[name][key] = tensor
    with torch.no_grad():
        for name, parameter in parameters.items():
            state = states[name]
            parameter.copy_(state.pop(PARAMETER_KEY_PREFIX))
            if state:
                optimizer.state[parameter] = _restore_state(state, parameter, optimizer)
            elif optimizer.defaults.get("fused") and optimizer.defaults.get("momentum"):
                # Fused SGD needs a buffer for all parameters or none. Zeros equal no buffer.
                optimizer.state[parameter] = {"momentum_buffer": torch.zeros_like(parameter)}
            else:
                optimizer.state.pop(parameter, None)
    if GROUPS_KEY in tensors:
        saved_groups = _decode_json(tensors[GROUPS_KEY])
        for group, saved in zip(optimizer.param_groups, saved_groups, strict=True):
            group.update(saved)


def _restore_state(
    saved: Mapping[str, Tensor], parameter: Tensor, optimizer: Optimizer
) -> dict[str, Any]:
    import torch

    # As in `Optimizer.load_state_dict`, step counts stay on the CPU unless kernels read them.
    keeps_step_on_host = not any(optimizer.defaults.get(key) for key in ("fused", "capturable"))
    state: dict[str, Any] = {}
    for key, value in saved.items():
        if key.endswith(JSON_KEY_SUFFIX):
            state[key.removesuffix(JSON_KEY_SUFFIX)] = _decode_json(value)
        elif optimizer.defaults.get("fused") and key != "step" and value.shape == parameter.shape:
            # Fused kernels need the parameter's memory format, which a checkpoint does not keep.
            state[key] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
        else:
            device = "cpu" if key == "step" and keeps_step_on_host else parameter.device
            state[key] = value.to(device, copy=True)
    return state


def _encode_json(value: Any) -> Tensor:
    import torch

    try:
        return torch.tensor(list(json.dumps(value).encode()), dtype=torch.uint8)
    except TypeError as error:
        raise UserError(
            f"cannot checkpoint the optimizer's state: {error}",
            "use an optimizer whose state consists of tensors and numbers",
        ) from None


def _decode_json(tensor: Tensor) -> Any:
    return json.loads(bytes(tensor.tolist()))
