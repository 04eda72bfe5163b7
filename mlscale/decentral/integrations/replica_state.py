"""A replica's part of a framework's checkpoint, which otherwise has only the mean model."""

from __future__ import annotations

import secrets
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.integrations.negotiation import MeanNegotiator
from mlscale.decentral.user_loop.hints import show_hints
from mlscale.decentral.user_loop.model_tensors import get_persistent_buffers
from mlscale.decentral.user_loop.parts import ReplicaParts
from mlscale.decentral.user_loop.state import check_can_load, check_one_checkpoint
from mlscale.supervised.distributed.tensor_specs import strip_wrapper_names

NO_REPLICAS_WARNING = (
    "the checkpoint has no replicas, so all ranks continue from its one model, and the state of "
    "the gossip algorithm starts from scratch"
)


class ReplicaState:
    """Saves and loads one rank's weights, buffers and algorithm."""

    def __init__(self, parts: ReplicaParts, negotiator: MeanNegotiator) -> None:
        self._parts = parts
        self._negotiator = negotiator

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's replica and algorithm, never the mean. All ranks must call this."""
        save_id = self._parts.calls.meet("the saving of a checkpoint", secrets.randbits(62))[0]
        replica = self._parts.mean.get_replica()
        params = [replica.get(param, param.data) for param in self._parts.flat.parameters]
        x_P = self._parts.flat.x
        views = self._parts.flat.layout.views(x_P)
        if [param.data_ptr() for param in params] != [view.data_ptr() for view in views]:
            x_P = torch.cat([param.flatten() for param in params])
        buffers = get_persistent_buffers(self._parts.model)
        frozen = {name: param for name, param in self._list_other_parameters() if param in replica}
        return {
            "parameters": x_P,
            "buffers": {name: replica.get(item, item.data) for name, item in buffers.items()},
            "frozen": {name: replica[param] for name, param in frozen.items()},
            "mean_digests": self.describe_model(),
            "gossip": self._parts.checkpointer.build_state(x_P, save_id),
            "sent_bytes": float(self._parts.mixer.traffic.sent_bytes),
            "num_replicas": dist.get_world_size(),
        }

    def _list_other_parameters(self) -> list[tuple[str, Tensor]]:
        trained = set(self._parts.flat.parameters)
        return [item for item in self._parts.model.named_parameters() if item[1] not in trained]

    def describe_model(self) -> dict[str, int]:
        """Return the digests of the model's present tensors, by name."""
        tensors = self._parts.mean.list_tensors()
        names = map(strip_wrapper_names, tensors)
        return dict(zip(names, compute_digests(tensors.values()), strict=True))

    @show_hints()
    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any], *, may_be_edited: bool) -> None:
        """Restore the result of `state_dict` on all ranks, after the framework has loaded the mean.

        Args:
            state: This rank's state.
            may_be_edited: Whether the script may have changed the saved model. A changed tensor
                then replaces the replica's. Otherwise the model may be incomplete, as an adapter
                is, but must not be another one.

        Raises:
            UserError: The state belongs to another algorithm, model, save or number of replicas.
        """
        check_num_replicas(state["num_replicas"])
        self._parts.stepper.is_in_step = False
        check_can_load(self._parts.stepper, state["gossip"])
        check_one_checkpoint(
            self._parts.stepper, self._parts.calls, state["gossip"], has_weights=True
        )
        digests = self.describe_model()
        changed = {
            name
            for name, digest in state.get("mean_digests", {}).items()
            if digests.get(name) != digest
        }
        trainable_names = map(strip_wrapper_names, self._parts.flat.layout.names)
        is_other_model = not may_be_edited and changed.issuperset(trainable_names)
        if any(self._parts.calls.meet("the loading of a checkpoint", int(is_other_model))):
            raise UserError(
                "cannot load replicas from different saves: they were not saved with this "
                "checkpoint's model",
                "to continue from that model alone, delete the files gossip_replica_*.pt",
            )
        saved = self._parts.flat.layout.named_views(state["parameters"])
        saved |= state["buffers"] | state.get("frozen", {})
        tensors = dict(self._parts.model.named_parameters()) | get_persistent_buffers(
            self._parts.model
        )
        saved = {strip_wrapper_names(name): values for name, values in saved.items()}
        tensors = {strip_wrapper_names(name): tensor for name, tensor in tensors.items()}
        self._parts.mean.keep()
        self._parts.flat.restore_views()
        is_complete = may_be_edited or changed.isdisjoint(saved)
        replaceable = set(self._parts.mean.list_tensors().values())
        means = {
            name: tensors[name].data.clone()
            for name in saved
            if is_complete and tensors[name] in replaceable
        }
        for name, values in saved.items():
            tensors[name].data.copy_(values)
        self._parts.checkpointer.restore_state(state["gossip"])
        self._parts.mean.statistics.latest = state.get(
            "mean_statistics", self._parts.mean.statistics.latest
        )
        for name in changed & means.keys():
            tensors[name].data.copy_(means[name])
        if is_complete:
            self._parts.mean.swap_in_saved({tensors[name]: mean for name, mean in means.items()})
        self._parts.mixer.traffic.sent_bytes = state["sent_bytes"]
        self._negotiator.set_diverged(True, was_loaded=True)

    def restart(self) -> None:
        """Start the algorithm again from the model's current weights, which all ranks have."""
        self._parts.mean.keep()
        self._parts.stepper.algorithm = self._parts.stepper.writes = None
        self._parts.stepper.is_in_step = False
        self._parts.calls.leave_step()
        self._negotiator.set_diverged(False)

    def prepare_for_loading(self) -> None:
        """Give each parameter its own storage: safetensors cannot load tied weights into views."""
        self.restart()
        for param in self._parts.flat.parameters:
            param.data = param.data.clone()


def check_num_replicas(num_saved: int) -> None:
    """Raise `UserError` unless a checkpoint has one replica for each rank."""
    if num_saved != dist.get_world_size():
        raise UserError(
            f"the checkpoint has {num_saved} replicas, but this run has {dist.get_world_size()}",
            f"resume with {num_saved} processes, or load only its weights and start a new run",
        )
