"""Load policies saved with `torch.export.save`.

The program maps a batch of uint8 observations, with a dynamic or fixed batch size N, to (N, A)
action values or logits. Its input shape determines the observation. Loading uses pickle, so it
requires `--trust`.
"""

from __future__ import annotations

import functools
import logging
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.data.settings_files import parse_json
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.resources.library_settings import restore_after_command
from mlscale.rl.atari.agents.actions import infer_policy_actions
from mlscale.rl.atari.agents.base import Agent, Task
from mlscale.rl.atari.agents.network_agent import NetworkAgent
from mlscale.rl.atari.observations import parse_observation, resolve_observation

if TYPE_CHECKING:
    from torch import Tensor
    from torch.export import ExportedProgram


GRAPH_FILE_SUFFIXES = ("models/model.json", "serialized_exported_program.json")
SERIALIZED_UINT8 = 1  # `ScalarType.BYTE` in torch's export schema


class ExportedAgent(NetworkAgent):
    """A greedy agent that declares the observation of its exported program."""

    def __init__(
        self,
        network: Callable[[Tensor], Tensor],
        policy_ids: Sequence[int],
        task: Task,
        observation: str,
    ) -> None:
        super().__init__(network, policy_ids, task)
        self.observation = observation


def read_input_shape(path: Path) -> tuple[int, ...]:
    """Read the shape of a program's uint8 input, without the batch axis, from its JSON graph.

    This validates the observation before workers start, without importing torch or loading weights
    onto a device. It returns () for any other file or signature, which `load_exported_agent` then
    resolves or reports.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            (name,) = (name for name in archive.namelist() if name.endswith(GRAPH_FILE_SUFFIXES))
            module = parse_json(archive.read(name))["graph_module"]
        specs = module["signature"]["input_specs"]
        (argument,) = (spec["user_input"]["arg"] for spec in specs if spec.get("user_input"))
        tensor = module["graph"]["tensor_values"][argument["as_tensor"]["name"]]
        shape = tuple(int(size["as_int"]) for size in tensor["sizes"][1:])
        return shape if tensor["dtype"] == SERIALIZED_UINT8 else ()
    except Exception:  # noqa: BLE001 - a corrupt archive may raise anything
        return ()


def load_exported_agent(path: Path, task: Task, observation: str = "") -> Agent:
    """Load a `torch.export` program as a greedy agent. `observation` is `--observation`.

    Raises:
        UserError: The file is not an exported program, or has the wrong input or output signature.
    """
    import torch
    from torch.export.passes import move_to_device_pass

    from mlscale.rl.atari.agents.architectures import DynamicBatchNetwork

    logger = logging.getLogger("torch.export")
    restore_after_command("export log level", functools.partial(logger.setLevel, logger.level))
    logger.setLevel(logging.ERROR)  # hide its traceback warnings
    try:
        program = torch.export.load(path)
    except Exception as error:  # noqa: BLE001 - torch raises many kinds for a bad file
        raise UserError(
            f"{path} is not a torch.export program: {summarize_error(error)}",
            "export the policy with torch.export.save",
        ) from None
    batch_size, shape = _get_input_signature(program, path, parse_observation(observation).shape)
    spec = resolve_observation(str(path), observation, shape)
    if task.device != "cpu":  # the graph hard-codes the device it was exported on
        program = move_to_device_pass(program, torch.empty(0, device=task.device).device)
    module = program.module()
    inputs = torch.zeros((batch_size or 1, *shape), dtype=torch.uint8)
    try:
        values_NA = module(inputs.to(task.device))
    except Exception as error:  # noqa: BLE001 - a program may do anything
        raise UserError(f"the forward pass of {path} failed: {summarize_error(error)}") from None
    if not isinstance(values_NA, torch.Tensor) or values_NA.shape[:-1] != (len(inputs),):
        raise UserError(f"{path} must return one (N, actions) tensor of values or logits")
    network = module if batch_size is None else DynamicBatchNetwork(module, batch_size)
    policy_ids = infer_policy_actions(task.game, values_NA.shape[1])
    return ExportedAgent(network, policy_ids, task, str(spec))


def _get_input_signature(
    program: ExportedProgram, path: Path, requested: tuple[int, ...]
) -> tuple[int | None, tuple[int, ...]]:
    """Return a program's static batch size (None if dynamic) and the shape of one observation.

    A dynamic observation axis takes its size from `requested`, or else from the example input.
    """
    import torch

    inputs = [
        node for node in program.graph.nodes if node.name in program.graph_signature.user_inputs
    ]
    num_inputs = len(program.graph_signature.user_inputs)  # includes constant inputs
    value = inputs[0].meta["val"] if len(inputs) == num_inputs == 1 else None
    if not isinstance(value, torch.Tensor) or value.ndim < 2 or value.dtype != torch.uint8:
        raise UserError(
            f"{path} must take one batch of uint8 observations as its only input",
            "scale the input inside the model, and export it with e.g. "
            "torch.zeros((2, 4, 84, 84), dtype=torch.uint8)",
        )
    batch_size, *sizes = value.shape
    if len(requested) != len(sizes):
        requested = tuple(map(int, sizes))
    shape = tuple(
        size if isinstance(size, int) else chosen
        for size, chosen in zip(sizes, requested, strict=True)
    )
    return (batch_size if isinstance(batch_size, int) else None), shape
