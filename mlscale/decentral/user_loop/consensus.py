"""The calls in which all ranks of a `Gossip` meet between steps, to read or adopt their mean."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch

from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.exchange.flat import upcast_half
from mlscale.decentral.exchange.group import all_reduce_mean
from mlscale.decentral.user_loop.parts import ReplicaParts


@torch.no_grad()
def finish_training(parts: ReplicaParts) -> None:
    """Implement `Gossip.finish`."""
    if parts.mean.is_swapped_in:
        raise UserError("cannot finish inside use_mean()", "leave the block first")
    if parts.sync.round_seconds is None:
        parts.calls.meet("gossip.finish()")
        parts.stepper.flush()
    else:
        parts.stepper.flush()
        parts.calls.meet("gossip.finish()")
    parts.mean.swap_in()
    parts.mean.keep()


def compute_mean_state(parts: ReplicaParts, batches: Iterable[Any] | None) -> dict[str, Any]:
    """Implement `Gossip.mean_state`."""
    if batches is not None:
        _check_not_sharded(parts, "mean_state(batches)")
    with _meet_for_mean(parts, "mean_state", batches):
        return parts.mean.compute_state(batches)


@contextmanager
def use_mean_model(parts: ReplicaParts, batches: Iterable[Any] | None) -> Iterator[None]:
    """Implement `Gossip.use_mean`."""
    _check_not_sharded(parts, "use_mean()")
    with _meet_for_mean(parts, "use_mean", batches), parts.mean.use(batches):
        yield


def compute_mean_scalars(parts: ReplicaParts, values: Sequence[float]) -> list[float]:
    """Implement `Gossip.mean_scalars`."""
    parts.calls.meet("gossip.mean_scalars()")
    local = torch.tensor(values, dtype=torch.float64, device=parts.flat.x.device)
    means: list[float] = all_reduce_mean(local, parts.mixer.monitor, parts.mixer.group).tolist()
    return means


def measure_disagreement(parts: ReplicaParts) -> float:
    """Implement `Gossip.disagreement`."""
    flat, mixer = parts.flat, parts.mixer
    flat.check_complete()
    parts.calls.meet("gossip.disagreement()")
    compute_mean = partial(all_reduce_mean, monitor=mixer.monitor, group=mixer.group)
    x_P = flat.get_current_parameters()
    deviation_P = upcast_half(x_P) - compute_mean(x_P)
    squared = torch.linalg.vector_norm(deviation_P, dtype=torch.float64).square().reshape(1)
    mean = compute_mean(squared)
    with mixer.monitor.watch():
        return float(flat.sum_over_shards(mean))


@contextmanager
def _meet_for_mean(
    parts: ReplicaParts, method: str, batches: Iterable[Any] | None
) -> Iterator[None]:
    parts.flat.check_complete()
    parts.calls.meet(f"gossip.{method}({'' if batches is None else 'batches'})")
    statistics = parts.mean.statistics
    with (
        override_attribute(statistics, "requires_inputs", True),
        nullcontext() if statistics.inputs is None else statistics.inputs.pause(),
    ):
        yield


def _check_not_sharded(parts: ReplicaParts, call: str) -> None:
    if parts.sharding is not None:
        raise UserError(
            f"{call} does not support FSDP", "load mean_state() into a sharded model instead"
        )
