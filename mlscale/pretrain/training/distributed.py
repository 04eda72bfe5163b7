"""Data-parallel process groups for pretraining: a single process, DDP or FSDP2 under torchrun.

Each rank processes its part of the same global batch, and DistributedDataParallel averages the
gradients, so results do not depend on the world size except for rounding. FSDP2 handles models that
are too large for one device: each rank stores a shard of the parameters, gradients and optimizer
state, and gathers a layer only while computing with it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from mlscale.core.distributed import MissingRankError
from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.distributed.launch import explain_missing_rank, join_world
from mlscale.core.distributed.monitor import RankMonitor, is_transport_error
from mlscale.core.distributed.session import RankSession
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.resources.devices import DeviceSupport, activate_rank_device, choose_device
from mlscale.core.system.torchrun import torchrun_world
from mlscale.pretrain.training.config import RunConfig

if TYPE_CHECKING:
    from mlscale.pretrain.model.objective import MaskedLMObjective


class TrainingGroup:
    """The interface of a training process group, implemented here for a single process.

    Attributes:
        device: The device that this process trains on.
        rank: Global rank.
        local_rank: Rank on this machine.
        size: World size.
        is_sharded: Whether each rank holds only a shard of the model.
    """

    rank = 0
    local_rank = 0
    size = 1
    is_sharded = False

    def __init__(self, device: str = "cpu") -> None:
        self.device = device

    def wrap(self, objective: MaskedLMObjective) -> Any:
        """Wrap the objective for data-parallel training. A single process needs no wrapper."""
        return objective

    def no_sync(self, wrapped: Any) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which backward passes do not synchronize gradients."""
        return contextlib.nullcontext()

    def all_reduce(self, values: Sequence[float]) -> list[float]:
        """Sum values across all ranks, on the host."""
        return list(values)

    def all_reduce_on_device(self, values: Tensor) -> Tensor:
        """Sum a tensor across all ranks, without waiting for the device."""
        return values

    def find_minimum(self, number: int) -> int:
        """Return the smallest number of any rank, during the setup."""
        return number

    def broadcast(self, text: str) -> str:
        """Broadcast a string from rank 0 to all ranks."""
        return text

    def heartbeat(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context that sends heartbeats, so that other ranks wait without timing out."""
        return contextlib.nullcontext()

    def share_directory(self, directory: Path) -> tuple[Path | None, list[int]]:
        """Return rank 0's directory and the ranks that cannot access it."""
        return directory, []

    def check_inputs(self, digests: Iterable[tuple[str, str]]) -> None:
        """Raise `UserError` unless all ranks have the same digests, given as (name, digest)."""

    def find_root_cause(self, error: WorkFailed) -> WorkFailed:
        """Replace an error with its root cause, if another rank has reported one."""
        return error

    def full_tensor(self, tensor: Tensor) -> Tensor:
        """Gather a possibly sharded model tensor. All ranks must call this together."""
        return tensor

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Copy rank 0's `value` into the model tensor `target` on all ranks."""
        target.copy_(value)

    def translate_comm_errors(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context that reports a communication failure as a missing rank."""
        return contextlib.nullcontext()


class DdpGroup(TrainingGroup):
    """A torchrun process group that trains with DistributedDataParallel."""

    def __init__(self, session: RankSession) -> None:
        super().__init__(session.device)
        world = session.world
        self._session = session
        self.rank = world.rank
        self.local_rank = world.local_rank
        self.size = world.size
        self._monitor = RankMonitor(world.rank, world.size)

    def wrap(self, objective: MaskedLMObjective) -> Any:
        """Wrap the objective in DistributedDataParallel."""
        return DistributedDataParallel(
            objective, find_unused_parameters=objective.has_unused_parameters
        )

    def no_sync(self, wrapped: Any) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which backward passes do not synchronize gradients."""
        context: contextlib.AbstractContextManager[Any] = wrapped.no_sync()
        return context

    def all_reduce(self, values: Sequence[float]) -> list[float]:
        """Sum values across all ranks, on the host."""
        sums = torch.tensor(values, dtype=torch.float64)
        dist.all_reduce(sums)
        summed: list[float] = sums.tolist()
        return summed

    def all_reduce_on_device(self, values: Tensor) -> Tensor:
        """Sum a tensor across all ranks, without waiting for the device."""
        sums = values.double() if values.is_cuda else values.cpu().double()
        dist.all_reduce(sums)
        return sums

    def find_minimum(self, number: int) -> int:
        """Return the smallest number of any rank, during the setup."""
        return int(min(self._session.all_gather(number)))

    def broadcast(self, text: str) -> str:
        """Broadcast a string from rank 0 to all ranks."""
        return str(self._session.broadcast(text))

    def heartbeat(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context that sends heartbeats, so that other ranks wait without timing out."""
        return self._session.heartbeat()

    def share_directory(self, directory: Path) -> tuple[Path | None, list[int]]:
        """Return rank 0's directory and the ranks that cannot access it."""
        return self._session.share_directory(directory)

    def check_inputs(self, digests: Iterable[tuple[str, str]]) -> None:
        """Raise `UserError` unless all ranks have the same digests, given as (name, digest)."""
        self._session.check_inputs(digests)

    def find_root_cause(self, error: WorkFailed) -> WorkFailed:
        """Replace an error with its root cause, if another rank has reported one."""
        if not isinstance(error, MissingRankError):
            return error
        cause = explain_missing_rank(self._session, error)
        return WorkFailed(cause.message, cause.hint)

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Broadcast rank 0's `value` into the model tensor `target` on all ranks."""
        dist.broadcast(value, src=0)
        target.copy_(value)

    @contextlib.contextmanager
    def translate_comm_errors(self) -> Iterator[None]:
        """Convert PyTorch communication errors into an error that names the missing rank.

        Raises:
            MissingRankError: Another rank has exited or timed out.
        """
        self._monitor.num_exchanges += 1
        try:
            yield
        except RuntimeError as error:
            if is_transport_error(error):
                raise self._monitor.diagnose(error) from error
            raise


class FsdpGroup(DdpGroup):
    """A torchrun process group that shards the model with FSDP2."""

    is_sharded = True

    def wrap(self, objective: MaskedLMObjective) -> Any:
        """Shard the objective in place, one transformer layer at a time."""
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method
        from transformers.modeling_layers import GradientCheckpointingLayer

        device_type = next(objective.parameters()).device.type
        mesh = init_device_mesh(device_type, (self.size,))
        for module in objective.modules():
            if isinstance(module, GradientCheckpointingLayer):  # a transformer layer
                fully_shard(module, mesh=mesh)
        fully_shard(objective, mesh=mesh)
        register_fsdp_forward_method(objective, "score_tokens")
        return objective

    @contextlib.contextmanager
    def no_sync(self, wrapped: Any) -> Iterator[None]:
        """Disable gradient synchronization within the block."""
        wrapped.set_requires_gradient_sync(False)
        try:
            yield
        finally:
            wrapped.set_requires_gradient_sync(True)

    def full_tensor(self, tensor: Tensor) -> Tensor:
        """Gather a sharded tensor. All ranks must call this together."""
        from torch.distributed.tensor import DTensor

        return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Scatter rank 0's `value` into each rank's shard of `target`."""
        from torch.distributed.tensor import DTensor, distribute_tensor

        if isinstance(target, DTensor):
            target.copy_(distribute_tensor(value, target.device_mesh, target.placements))
        else:
            super().load_tensor(target, value)


@contextlib.contextmanager
def join_training_group(config: RunConfig) -> Iterator[TrainingGroup]:
    """Join the other ranks of the torchrun launch, if there is one, for the duration of the block.

    Raises:
        UserError: The device is unavailable, the ranks differ, or --sharded lacks torchrun.
        WorkFailed: Another rank has failed, exited or timed out.
    """
    world = torchrun_world()
    if world is None:
        if config.sharded:
            raise UserError(
                "--sharded requires a launch with torchrun",
                "torchrun --nproc-per-node N -m mlscale pretrain run --sharded ...",
            )
        yield TrainingGroup(choose_device(config.device).device)
        return
    settings = get_shared_settings(
        config,
        corpus=_hide_paths(config.corpus),
        validation=_hide_paths(config.validation),
        init_from=config.init_from and ANY_PATH,
        tokenizer=config.tokenizer and ANY_PATH,
    )

    def select_device() -> str:
        # Pretraining on the CPU instead of too few GPUs would take far too long.
        choice = choose_device(config.device, world.local_size, DeviceSupport(cpu_fallback="never"))
        return activate_rank_device(choice.device, world.local_rank)

    with join_world(
        world,
        "pretrain.run",
        settings,
        choose_device=select_device,
        timeout_s=config.timeout,
    ) as session:
        yield (FsdpGroup if config.sharded else DdpGroup)(session)


def _hide_paths(corpus: Sequence[str]) -> list[str]:
    """Return corpus arguments without their local paths, which can differ between machines."""
    names = [name for name in corpus if name.startswith(("hf:", "docstrings:"))]
    return [*names, ANY_PATH] if len(names) < len(corpus) else names
