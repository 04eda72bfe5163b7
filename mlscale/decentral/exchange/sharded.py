"""The flat parameters of a model that FSDP2 (`fully_shard`) has sharded.

FSDP owns the memory of the shards, so the flat tensor is a copy of this rank's shards, which is
synchronized around the optimizer step. Every algorithm is elementwise and runs on it unchanged.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import Sharding, get_local, is_dtensor, make_like
from mlscale.decentral.exchange.flat import FlatModel, get_trainable_parameters
from mlscale.decentral.exchange.replicas import MESH_HINT
from mlscale.supervised.training.tensor_ops import clip_to_norm, compute_squared_grad_norm


def check_sharding_supported(model: nn.Module, sharding: Sharding) -> None:
    """Check that the shard groups of a model are independent replicas.

    Raises:
        UserError: The model uses HSDP or CPU offloading, or is only partly sharded.
    """
    if sharding.mesh.ndim > 1:
        raise UserError(
            "the model is sharded over a 2-D mesh (HSDP), which already all-reduces gradients "
            "between replicas",
            MESH_HINT,
        )
    for name, param in get_trainable_parameters(model):
        if not is_dtensor(param):
            raise UserError(
                f"FSDP does not shard the trainable parameter {name}, so it would differ between "
                "the ranks of a replica",
                "apply fully_shard to the root module too, without ignored_params",
            )
        if (device := get_local(param).device).type != sharding.device.type:
            raise UserError(
                f"parameter {name} is on {device}, but its device mesh is {sharding.device.type}",
                "materialize the model with to_empty() first, and do not use CPUOffloadPolicy",
            )


class ShardedFlatModel(FlatModel):
    """A flat copy of this rank's shards of the trainable parameters.

    Args:
        model: A model whose trainable parameters are all sharded.
        sharding: Its FSDP modules and 1-D device mesh.
    """

    def __init__(self, model: nn.Module, sharding: Sharding) -> None:
        self._sharding = sharding
        super().__init__(model)

    def read_parameters(self) -> None:
        """Copy the shards to `x`."""
        torch._foreach_copy_(self._views, [get_local(param) for param in self.parameters])

    def restore_views(self) -> None:
        """Do nothing, since the shards are not views."""

    def write_parameters(self) -> None:
        """Copy `x` to the shards."""
        self._sharding.reshard()
        torch._foreach_copy_([get_local(param) for param in self.parameters], self._views)

    def get_current_parameters(self) -> Tensor:
        """Return a new flat copy of the shards, since `x` may be outdated or being sent."""
        self._sharding.reshard()
        return torch.cat([get_local(param).detach().flatten() for param in self.parameters])

    def sum_over_shards(self, values: Tensor) -> Tensor:
        """Sum a tensor over the ranks of this replica, in place."""
        dist.all_reduce(values, group=self._sharding.shard_group)
        return values

    def clip_gradients(self, max_norm: float) -> None:
        """Clip the norm of the replica's whole gradient."""
        grads = [get_local(param.grad) for param in self.parameters if param.grad is not None]
        if grads:  # FSDP gives the same parameters a gradient on all ranks of a replica
            clip_to_norm(grads, self.sum_over_shards(compute_squared_grad_norm(grads)), max_norm)

    def check_complete(self) -> None:
        """Raise `UserError` if the model has a trainable parameter outside the flat tensor."""
        self._sharding.reshard()
        super().check_complete()

    def _bind_parameters(self) -> None:
        self._views = self.layout.views(self.x)

    def _is_moved(self) -> bool:
        self._sharding.reshard()
        current = set(self._model.parameters())
        return any(
            param not in current or (param.dtype, param.device) != (self.x.dtype, self.x.device)
            for param in self.parameters
        )

    def _set_gradient(self, parameter: Tensor, view: Tensor) -> None:
        if parameter.grad is None:
            parameter.grad = make_like(parameter, view)
        else:
            get_local(parameter.grad).copy_(view)
