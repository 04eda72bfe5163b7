"""Gradient reduction across the ranks of a `DistributedDataParallel` (DDP) model.

DDP's reducer averages ranks with equal weights, in the gradient's dtype, and only for parameters
that were trainable when the model was wrapped. It is therefore kept in `no_sync` mode, and the
accumulated gradients are summed here, once per optimizer step.
"""

from __future__ import annotations

import gc
import warnings
import weakref
from collections import defaultdict
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from torch import Tensor, nn

ALL_REDUCE_BUCKET_BYTES = 25 * 2**20
SHARDED_PARAMETER_CLASS_NAMES = ("DTensor", "FlatParameter")
SHARDED_MODULE_CLASS_NAMES = ("FullyShardedDataParallel", "FSDPModule")
DENSE_LAYOUT_CODE = 255
"""Layout code of a dense gradient. A sparse one has its `sparse_dim`, a missing one has 0."""

_NUM_USERS: weakref.WeakKeyDictionary[nn.Module, int] = weakref.WeakKeyDictionary()


def find_ddp_modules(model: nn.Module) -> list[DistributedDataParallel]:
    """Return the DDP wrappers in a model, including those inside `torch.compile`.

    Raises:
        UserError: The model is sharded, or its wrappers use different process groups.
    """
    classes = {cls for module in model.modules() for cls in type(module).__mro__}
    if any(cls.__name__ in SHARDED_MODULE_CLASS_NAMES for cls in classes) or any(
        type(param).__name__ in SHARDED_PARAMETER_CLASS_NAMES for param in model.parameters()
    ):
        raise UserError(
            "sharded parameters (FSDP, DTensor) are not supported", "use DistributedDataParallel"
        )
    if any(cls.__module__ == "torch.distributed._composable.replicate" for cls in classes):
        raise UserError("replicate() is not supported", "use DistributedDataParallel")
    wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    if len({id(ddp.process_group) for ddp in wrappers}) > 1:
        raise UserError(
            "the model has DistributedDataParallel modules in different process groups",
            "use one Batching per process group",
        )
    return wrappers


def check_no_hidden_ddp_wrapper(params: Iterable[Tensor]) -> None:
    """Reject parameters of a DDP model that was passed without its wrapper.

    A module has no reference to its wrapper, so the live objects are searched.

    Raises:
        UserError: A DDP wrapper reduces the gradients of these parameters.
    """
    if not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1:
        return
    param_set = set(params)

    def is_wrapped() -> bool:
        return any(
            DistributedDataParallel in type(obj).__mro__
            and "_modules" in vars(obj)
            and not param_set.isdisjoint(obj.parameters())
            for obj in gc.get_objects()
        )

    if is_wrapped():
        gc.collect()  # a discarded wrapper can be part of a reference cycle
        if is_wrapped():
            raise UserError(
                "the model was passed without its DistributedDataParallel wrapper",
                "pass the wrapper, not its .module",
            )


class GradientReducer:
    """Takes over gradient reduction from DDP wrappers until `release` is called.

    Args:
        wrappers: DDP modules in one process group.
        params: Trained parameters. Those outside the wrappers are broadcast from rank 0.

    Attributes:
        world_size: Number of ranks in the process group.
        wrapped_params: Parameters of the wrappers.
    """

    def __init__(
        self, wrappers: Sequence[DistributedDataParallel], params: Sequence[Tensor]
    ) -> None:
        self._wrappers: list[Any] = list(wrappers)
        self._group = wrappers[0].process_group
        self._device = next(wrappers[0].parameters()).device
        self.world_size: int = dist.get_world_size(self._group)
        self.wrapped_params: set[Tensor] = {p for ddp in wrappers for p in ddp.parameters()}
        _check_options(self._wrappers, set(params))
        for param in params:
            if param not in self.wrapped_params:
                value = param.detach().to(self._device).contiguous()
                dist.broadcast(value, dist.get_global_rank(self._group, 0), group=self._group)
                param.detach().copy_(value)
        self._verified = self.wrapped_params | set(params)
        for ddp in self._wrappers:
            _NUM_USERS[ddp] = _NUM_USERS.get(ddp, 0) + 1
            ddp.require_backward_grad_sync = ddp.require_forward_param_sync = False
            if ddp.static_graph:  # its first backward pass would all-reduce despite no_sync
                ddp._static_graph_delay_allreduce_enqueued = True

    def release(self) -> None:
        """Return gradient reduction to DDP."""
        wrappers, self._wrappers = self._wrappers, []
        for ddp in wrappers:
            _NUM_USERS[ddp] = _NUM_USERS.get(ddp, 1) - 1
            if not _NUM_USERS[ddp]:
                ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True

    def check_no_sync(self) -> None:
        """Check that DDP did not communicate in the last backward pass.

        Raises:
            UserError: The loop runs in `join()` or has enabled DDP's reducer.
        """
        for ddp in self._wrappers:
            if ddp._join_config.enable:
                raise UserError(
                    "DistributedDataParallel.join() is not supported",
                    "for uneven inputs, call batching.finish() on every rank after the loop",
                )
            if ddp.require_backward_grad_sync:
                raise UserError(
                    "require_backward_grad_sync was set on the DistributedDataParallel model",
                    "remove the assignment: Batching decides when gradients are reduced",
                )

    def sum_scalars(
        self, values: Sequence[float], params: Sequence[Tensor], shared: Mapping[str, float]
    ) -> list[float]:
        """Sum scalars across ranks, after checking that the ranks are about to take the same step.

        Args:
            values: This rank's terms.
            params: Trained parameters.
            shared: Named values that must be equal on all ranks.

        Raises:
            UserError: The ranks differ in `shared` or in their parameters.
        """
        added = [param for param in params if param not in self._verified]
        self._verified.update(added)
        shared = {
            "number of parameter tensors": len(params),
            "number of parameters": sum(param.numel() for param in params),
            "checksum of newly added parameters": sum(map(_checksum, added)),
            **shared,
        }
        row = torch.tensor([*shared.values(), *values], dtype=torch.float64, device=self._device)
        rows = [torch.empty_like(row) for _ in range(self.world_size)]
        dist.all_gather(rows, row, group=self._group)
        columns: list[list[float]] = torch.stack(rows).T.tolist()
        for name, column in zip(shared, columns, strict=False):
            for rank, value in enumerate(column):
                if value != column[0]:
                    raise UserError(
                        f"the {name} differs between ranks: {column[0]:.10g} on rank 0, "
                        f"{value:.10g} on rank {rank}",
                        "all ranks need the same parameters, settings and learning rate schedule",
                    )
        return [sum(column) for column in columns[len(shared) :]]

    def sum_gradients(self, params: Sequence[Tensor], grads: dict[Tensor, Tensor]) -> None:
        """Sum gradients across ranks in place. Gradients missing on all ranks stay missing."""
        codes = [_layout_code(grads.get(param)) for param in params]
        layouts = torch.tensor(codes, dtype=torch.int32, device=self._device)
        dist.all_reduce(layouts, dist.ReduceOp.MAX, group=self._group)
        by_dtype: dict[torch.dtype, list[Tensor]] = defaultdict(list)
        for param, layout in zip(params, layouts.tolist(), strict=True):
            if not layout:
                continue
            local = grads.get(param)
            dtype = torch.promote_types(param.dtype, torch.float32)
            dense = torch.zeros_like(param, dtype=dtype) if local is None else local.to_dense()
            if layout == DENSE_LAYOUT_CODE:
                grads[param] = dense
                by_dtype[dense.dtype].append(dense)
            else:
                grads[param] = self._sum_sparse(local, dense, layout)
        for tensors in by_dtype.values():
            bucket, num_bytes = [], 0
            for tensor in tensors:
                bucket.append(tensor)
                num_bytes += tensor.nbytes
                if num_bytes >= ALL_REDUCE_BUCKET_BYTES or tensor is tensors[-1]:
                    self._sum_bucket(bucket)
                    bucket, num_bytes = [], 0

    def _sum_bucket(self, tensors: Sequence[Tensor]) -> None:
        flat = torch.cat([tensor.flatten().to(self._device) for tensor in tensors])
        dist.all_reduce(flat, group=self._group)
        chunks = torch.split(flat, [tensor.numel() for tensor in tensors])
        for tensor, chunk in zip(tensors, chunks, strict=True):
            tensor.copy_(chunk.view(tensor.shape))

    def _sum_sparse(self, local: Tensor | None, dense: Tensor, sparse_dim: int) -> Tensor:
        """Sum a sparse gradient through dense tensors, since NCCL has no sparse all-reduce."""
        used = torch.zeros(dense.shape[:sparse_dim], device=dense.device)
        if local is not None:
            used[tuple(local.coalesce().indices())] = 1
        self._sum_bucket([dense])
        self._sum_bucket([used])
        mask = used > 0
        return torch.sparse_coo_tensor(
            mask.nonzero().T, dense[mask], dense.shape, check_invariants=False
        ).coalesce()

    def broadcast_scalar(self, value: float) -> float:
        """Broadcast a scalar from rank 0 to all ranks."""
        tensor = torch.tensor(value, dtype=torch.float64, device=self._device)
        dist.broadcast(tensor, dist.get_global_rank(self._group, 0), group=self._group)
        return float(tensor)

    def broadcast_buffers(self) -> None:
        """Broadcast rank 0's buffers, as DDP does after each synchronized backward pass."""
        for ddp in self._wrappers:
            ddp.require_forward_param_sync = True
            if ddp.will_sync_module_buffers():
                ddp._sync_buffers()
            ddp.require_forward_param_sync = False


def _check_options(wrappers: Sequence[Any], params: set[Tensor]) -> None:
    for ddp in wrappers:
        for name, param in ddp.module.named_parameters():
            if name in ddp.parameters_to_ignore and param in params and param.requires_grad:
                raise UserError(
                    f"DistributedDataParallel ignores the trained parameter {name}",
                    "rank-local parameters and delayed all-reduce are not supported",
                )
        if getattr(ddp, "_comm_hooks", None):
            warnings.warn(
                "DDP communication hooks are not called: gradients are summed uncompressed",
                stacklevel=5,
            )


def _layout_code(grad: Tensor | None) -> int:
    if grad is None:
        return 0
    return grad.sparse_dim() if grad.is_sparse else DENSE_LAYOUT_CODE


def _checksum(param: Tensor) -> int:
    """Return the sum of a tensor's bytes, which does not depend on the order of summation."""
    return int(param.detach().reshape(-1).contiguous().view(torch.uint8).sum())
