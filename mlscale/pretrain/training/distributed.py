"""The processes that share each step: this one alone, or all that torchrun has started.

Every process takes its part of the same batches, and gradients are averaged by torch's
DistributedDataParallel, so that a training run is the same for any number of processes, to
rounding. Models too large for one device are divided among them by torch's FSDP2: each process
keeps its share of parameters, gradients and moments, and has a block whole only while it computes
with it.
"""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from mlscale.core.devices import own_device, resolve_device
from mlscale.core.distributed import MissingRankError, RankMonitor, join_world
from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.distributed.launch import explain_missing_rank
from mlscale.core.distributed.monitor import is_transport_error
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.torchrun import torchrun_world

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from torch import Tensor

    from mlscale.core.distributed import Session
    from mlscale.pretrain.model.objective import Objective
    from mlscale.pretrain.training.config import RunConfig


class Team:
    """One process that does all by itself.

    Args:
        device: Where it computes.

    Attributes:
        device: As given.
        rank: Its number.
        local_rank: Its number on its machine.
        size: How many there are.
        is_sharded: Whether each has but a part of the model.
    """

    rank = 0
    local_rank = 0
    size = 1
    is_sharded = False

    def __init__(self, device: str = "cpu") -> None:
        self.device = device

    def wrap(self, objective: Objective) -> Any:
        """Return what is called in the objective's place."""
        return objective

    def no_sync(self, wrapped: Any) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which gradients are not yet exchanged."""
        return contextlib.nullcontext()

    def all_reduce(self, values: Sequence[float]) -> list[float]:
        """Return the sums of values over all processes."""
        return list(values)

    def broadcast(self, text: str) -> str:
        """Return the text of rank 0."""
        return text

    def heartbeat(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which the other ranks wait for this one as long as it is alive."""
        return contextlib.nullcontext()

    def share_directory(self, directory: Path) -> tuple[Path | None, list[int]]:
        """Return a directory of rank 0, and the ranks that do not see it."""
        return directory, []

    def check_inputs(self, digests: Iterable[tuple[str, str]]) -> None:
        """Raise `UserError` unless all ranks have the same digests, given as (name, digest)."""

    def explain(self, error: WorkFailed) -> WorkFailed:
        """Return the cause of an error, which another rank may have reported."""
        return error

    def full_tensor(self, tensor: Tensor) -> Tensor:
        """Return a tensor of the model, whole; all processes call it together."""
        return tensor

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Set a tensor of the model, on all processes, to the value that the first one has."""
        target.copy_(value)

    def watching(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which it is noticed when another process is gone."""
        return contextlib.nullcontext()


class Torchrun(Team):
    """One of the processes that torchrun has started.

    Args:
        session: The connection to the other ranks.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(session.device)
        world, self._session = session.world, session
        self.rank, self.local_rank, self.size = world.rank, world.local_rank, world.size
        self._monitor = RankMonitor(world.rank, world.size)

    def wrap(self, objective: Objective) -> Any:
        """Return what is called in the objective's place."""
        return DistributedDataParallel(objective)

    def no_sync(self, wrapped: Any) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which gradients are not yet exchanged."""
        context: contextlib.AbstractContextManager[Any] = wrapped.no_sync()
        return context

    def all_reduce(self, values: Sequence[float]) -> list[float]:
        """Return the sums of values over all processes."""
        device = self.device if self.device.startswith("cuda") else "cpu"
        sums = torch.tensor(values, dtype=torch.float64, device=device)
        dist.all_reduce(sums)
        summed: list[float] = sums.tolist()
        return summed

    def broadcast(self, text: str) -> str:
        """Return the text of rank 0."""
        return str(self._session.broadcast(text))

    def heartbeat(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which the other ranks wait for this one as long as it is alive."""
        return self._session.heartbeat()

    def share_directory(self, directory: Path) -> tuple[Path | None, list[int]]:
        """Return a directory of rank 0, and the ranks that do not see it."""
        return self._session.share_directory(directory)

    def check_inputs(self, digests: Iterable[tuple[str, str]]) -> None:
        """Raise `UserError` unless all ranks have the same digests, given as (name, digest)."""
        self._session.check_inputs(digests)

    def explain(self, error: WorkFailed) -> WorkFailed:
        """Return the cause of an error, which another rank may have reported."""
        if not isinstance(error, MissingRankError):
            return error
        cause = explain_missing_rank(self._session, error)
        return WorkFailed(cause.message, cause.hint)

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Set a tensor of the model, on all processes, to the value that the first one has."""
        dist.broadcast(value, src=0)
        target.copy_(value)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Turn torch's errors into one that says which process is gone or late.

        Raises:
            MissingRankError: Another process is.
        """
        self._monitor.begun += 1
        try:
            yield
        except RuntimeError as error:
            if is_transport_error(error):
                raise self._monitor.missing(error) from error
            raise


class Sharded(Torchrun):
    """One of the processes that torchrun has started, with its share of the model."""

    is_sharded = True

    def wrap(self, objective: Objective) -> Any:
        """Divide the objective, in place."""
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method
        from transformers.modeling_layers import GradientCheckpointingLayer

        kind = next(objective.parameters()).device.type
        mesh = init_device_mesh(kind, (self.size,))
        for module in objective.modules():
            if isinstance(module, GradientCheckpointingLayer):  # transformers' word for a block
                fully_shard(module, mesh=mesh)
        fully_shard(objective, mesh=mesh)
        register_fsdp_forward_method(objective, "scores")
        return objective

    @contextlib.contextmanager
    def no_sync(self, wrapped: Any) -> Iterator[None]:
        """Do not exchange gradients yet."""
        wrapped.set_requires_gradient_sync(False)
        try:
            yield
        finally:
            wrapped.set_requires_gradient_sync(True)

    def full_tensor(self, tensor: Tensor) -> Tensor:
        """Return a tensor of which each process has a part; all call it together."""
        from torch.distributed.tensor import DTensor

        return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor

    def load_tensor(self, target: Tensor, value: Tensor) -> None:
        """Give every process its part of what the first one has."""
        from torch.distributed.tensor import DTensor, distribute_tensor

        if isinstance(target, DTensor):
            target.copy_(distribute_tensor(value, target.device_mesh, target.placements))
        else:
            super().load_tensor(target, value)


@contextlib.contextmanager
def joined(config: RunConfig) -> Iterator[Team]:
    """Join the other ranks of the torchrun launch, if there is one, for the duration of the block.

    Raises:
        UserError: The device is unavailable, the ranks differ, or --sharded lacks torchrun.
        WorkFailed: Another rank has failed, exited or timed out.
    """
    world = torchrun_world()
    if world is None:
        if config.sharded:
            raise UserError(
                "--sharded divides a model among the processes of torchrun, and this is none",
                "torchrun --nproc-per-node N -m mlscale pretrain run --sharded ...",
            )
        yield Team(resolve_device(config.device))
        return
    corpus = [name for name in config.corpus if name.startswith(("hf:", "docstrings:"))]
    settings = get_shared_settings(
        config,
        corpus=[*corpus, ANY_PATH] if len(corpus) < len(config.corpus) else corpus,
        tokenizer=config.tokenizer and ANY_PATH,
    )
    with join_world(
        world,
        "pretrain.run",
        settings,
        choose_device=functools.partial(own_device, config.device, world),
        timeout_s=config.silence_limit_s,
    ) as session:
        yield (Sharded if config.sharded else Torchrun)(session)
