"""The replicas in a Lightning checkpoint.

Its `state_dict` is the mean model, and its other entries are those of rank 0. `REPLICAS_KEY` has
one entry per rank: the replica, the random state, and that rank's values of the entries that can
differ between ranks. On resuming, these values replace those of rank 0.
"""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from mlscale.core.seeding import get_rng_states, set_rng_states
from mlscale.core.trees import map_tensors
from mlscale.decentral.integrations.replica import Replica

REPLICAS_KEY = "gossip_replicas"


def capture_rank_state(replica: Replica) -> dict[str, Any]:
    """Return a copy of this rank's replica and random state on the CPU."""
    state = map_tensors(lambda tensor: tensor.to("cpu", copy=True), replica.state.state_dict())
    name, keys, *rest = np.random.get_state()  # noqa: NPY002
    rng = {
        "torch": get_rng_states(str(replica.join_device)),
        "python": random.getstate(),
        "numpy": (name, np.asarray(keys).tolist(), *rest),  # weights_only cannot load an array
    }
    return {"replica": state, "rng": rng}


def restore_rng(state: dict[str, Any], device: torch.device) -> None:
    """Restore the random state in the result of `capture_rank_state`."""
    set_rng_states(state["rng"]["torch"], str(device))
    random.setstate(state["rng"]["python"])
    np.random.set_state(state["rng"]["numpy"])  # noqa: NPY002


def add_replicas(checkpoint: dict[str, Any], rank_state: dict[str, Any], trainer: Any) -> None:
    """Add the states of all ranks to the checkpoint of rank 0. All ranks must call this."""
    if dist.get_rank() > 0:
        names = ["optimizer_states", "lr_schedulers", "loops"]  # "loops" has stateful loaders
        names += [type(obj).__qualname__ for obj in (trainer.precision_plugin, trainer.datamodule)]
        entries = {name: checkpoint[name] for name in names if name in checkpoint}
        entries = map_tensors(torch.Tensor.cpu, entries)
        dist.send_object_list([rank_state | {"entries": entries}], dst=0)
        return
    checkpoint[REPLICAS_KEY] = [rank_state | {"entries": {}}]
    for rank in range(1, dist.get_world_size()):  # in turn, because NCCL buffers them on the GPU
        received: list[Any] = [None]
        dist.recv_object_list(received, src=rank)
        checkpoint[REPLICAS_KEY] += received
