"""Load policies saved with `torch.export.save`.

The program maps (N, 4, 84, 84) uint8 frames, with N dynamic or fixed, to (N, A) action values or
logits. Loading uses pickle, so it requires `--trust`.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError, summarize_error
from mlscale.rl.atari.agents.actions import infer_policy_actions
from mlscale.rl.atari.agents.network_agent import NetworkAgent

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from torch import Tensor
    from torch.export import ExportedProgram

    from mlscale.rl.atari.agents.base import Agent, Task

STACKED_FRAMES_SHAPE = (4, 84, 84)


def load_exported_agent(path: Path, task: Task) -> Agent:
    """Load a `torch.export` program as a greedy agent.

    Raises:
        UserError: The file is not an exported program, or has the wrong input or output signature.
    """
    import torch
    from torch.export.passes import move_to_device_pass

    logging.getLogger("torch.export").setLevel(logging.ERROR)  # hide its traceback warnings
    try:
        program = torch.export.load(path)
    except Exception as error:  # noqa: BLE001 - torch raises many kinds for a bad file
        raise UserError(
            f"{path} is not a torch.export program: {summarize_error(error)}",
            "export the policy with torch.export.save",
        ) from None
    batch_size = _get_static_batch_size(program, path)
    if task.device != "cpu":  # the graph hard-codes the device it was exported on
        program = move_to_device_pass(program, torch.empty(0, device=task.device).device)
    module = program.module()
    frames_NFHW = torch.zeros((batch_size or 1, *STACKED_FRAMES_SHAPE), dtype=torch.uint8)
    try:
        values_NA = module(frames_NFHW.to(task.device))
    except Exception as error:  # noqa: BLE001 - a program may do anything
        raise UserError(f"the forward pass of {path} failed: {summarize_error(error)}") from None
    if not isinstance(values_NA, torch.Tensor) or values_NA.ndim != 2:
        raise UserError(f"{path} must return one (N, actions) tensor of values or logits")
    network = module if batch_size is None else _with_dynamic_batch(module, batch_size)
    return NetworkAgent(network, infer_policy_actions(task.game, values_NA.shape[1]), task)


def _get_static_batch_size(program: ExportedProgram, path: Path) -> int | None:
    """Return the exported program's static batch size, or None if it is dynamic."""
    import torch

    inputs = [
        node for node in program.graph.nodes if node.name in program.graph_signature.user_inputs
    ]
    num_inputs = len(program.graph_signature.user_inputs)  # includes constant inputs
    value = inputs[0].meta["val"] if len(inputs) == num_inputs == 1 else None
    if (
        not isinstance(value, torch.Tensor)
        or tuple(value.shape[1:]) != STACKED_FRAMES_SHAPE
        or value.dtype != torch.uint8
    ):
        raise UserError(
            f"{path} must take one input of (N, 4, 84, 84) uint8 frames",
            "export it with torch.zeros((2, 4, 84, 84), dtype=torch.uint8)",
        )
    return value.shape[0] if isinstance(value.shape[0], int) else None


def _with_dynamic_batch(
    module: Callable[[Tensor], Tensor], size: int
) -> Callable[[Tensor], Tensor]:
    """Wrap a module with a fixed batch size so that it accepts any batch size."""
    import torch

    def network(frames_NFHW: Tensor) -> Tensor:
        num_frames = len(frames_NFHW)
        padded = torch.nn.functional.pad(frames_NFHW, (0, 0, 0, 0, 0, 0, 0, -num_frames % size))
        return torch.cat([module(chunk) for chunk in torch.split(padded, size)])[:num_frames]

    return network
