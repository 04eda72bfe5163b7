"""The mean of the replicas, which takes the place of this rank's replica in the user's model.

The model's tensors are redirected instead of overwritten, so an exchange in flight is untouched.
Each mean has its own storage, because safetensors saves only one of several tensors that share one.

The script may write to the model meanwhile, even through `.data`, which no hook reports. So a
tensor returns to the replica only if it still has, or again has, the values of the mean. With a
replica of 1 and a mean of 2:

    the script...                          the tensor after `swap_out`
    only reads it                          1
    stores 2, writes 5, and restores 2     1
    writes 5                               5
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.training.modes import is_norm_statistic
from mlscale.core.training.sharding import Sharding, get_local, is_dtensor
from mlscale.decentral.exchange.buckets import assign_buckets
from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.exchange.flat import FlatModel, upcast_half
from mlscale.decentral.exchange.group import all_reduce_mean, broadcast_tensors
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.user_loop.batch_norm import MeanStatistics
from mlscale.decentral.user_loop.model_tensors import get_persistent_buffers
from mlscale.supervised.distributed.tensor_specs import (
    check_ranks_have_same_tensors,
    describe_tensors,
    gather_integers,
    sort_by_name,
)

BUCKET_ELEMENTS = 1 << 23


class _Swap(NamedTuple):
    """The data that a mean has replaced, with the digests of both."""

    mean_digest: int
    hidden: Tensor
    hidden_digest: int | None


class MeanModel:
    """Swaps the mean in and out. `swap_in` and `compute_state` are collectives.

    Args:
        model: The model of this replica.
        flat: Its trainable parameters.
        mixer: Averages the tensors.
        sharding: How FSDP has sharded the model, if it has.
        has_local_rounds: Whether the replicas are averaged only every several steps.

    Attributes:
        statistics: Recomputes the batch norm statistics.
        counts_traffic: Whether the mixer counts the bytes of a mean.
        is_swapped_in: Whether the model currently computes with the mean.
        consensus_distance: (1/n) sum_i ||x_i - mean||^2 over the n replicas, at the last swap.
    """

    def __init__(
        self,
        model: nn.Module,
        flat: FlatModel,
        mixer: ProcessMixer,
        sharding: Sharding | None,
        *,
        has_local_rounds: bool,
    ) -> None:
        self._model = model
        self._flat = flat
        self._mixer = mixer
        self._sharding = sharding
        self.statistics = MeanStatistics(
            model, flat, mixer, sharding, records_inputs=has_local_rounds
        )
        self.counts_traffic = self.is_swapped_in = False
        self.consensus_distance: float | None = None
        # A tensor has several swaps if the script wrote different values on each rank in between.
        self._swaps: dict[Tensor, list[_Swap]] = {}
        self._digests: dict[Tensor, int] = {}
        frozen = [param for param in model.parameters() if not param.requires_grad]
        self._initial_digests: dict[Tensor, int] = dict(
            zip(frozen, compute_digests(frozen), strict=True)
        )

    def list_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that a mean can replace, sorted by name."""
        if self._sharding is not None:
            self._sharding.reshard()
        tensors = [*self._model.named_parameters(), *get_persistent_buffers(self._model).items()]
        return dict(
            sort_by_name(
                (name, tensor)
                for name, tensor in tensors
                if tensor.is_floating_point() or self._follows_first_rank(name, tensor)
            )
        )

    def _follows_first_rank(self, name: str, tensor: Tensor) -> bool:
        """Return whether a tensor is a buffer that is taken from rank 0, as under DDP."""
        return not isinstance(tensor, nn.Parameter) and not is_norm_statistic(self._model, name)

    @torch.no_grad()
    def swap_in(self, batches: Iterable[Any] | None = None) -> None:
        """Make the model compute with the mean of the tensors that differ between the ranks.

        If it already does, this averages the tensors that all ranks have written since. What only
        some ranks have written stays theirs, as under DDP.

        Args:
            batches: Batches on which to recompute the batch norm statistics. Default: the latest
                training inputs, if the replicas' statistics may not fit the mean.
        """
        named_tensors = self.list_tensors()
        tensors = list(named_tensors.values())
        digests = dict(zip(tensors, compute_digests(tensors), strict=True))
        is_written = [digest != self._digests.get(tensor) for tensor, digest in digests.items()]
        group, device = self._mixer.group, self._flat.x.device
        with self._mixer.monitor.watch():
            check_ranks_have_same_tensors(describe_tensors(named_tensors.items()), device, group)
            own = [self.is_swapped_in, *digests.values(), *is_written]
            were_swapped_in, *columns = zip(*gather_integers(own, group, device), strict=True)
        if len(set(were_swapped_in)) > 1:  # Some ranks have run a training forward pass since.
            self.swap_out()
            self.swap_in(batches)
            return

        differing = [
            tensor
            for index, tensor in enumerate(tensors)
            if all(columns[len(tensors) + index])
            and (len(set(columns[index])) > 1 or self._may_differ_between_shards(tensor))
        ]
        from_first_rank = {
            item[1] for item in named_tensors.items() if self._follows_first_rank(*item)
        }
        is_first = not self.is_swapped_in
        recomputes = batches is not None or self.statistics.is_due(bool(differing), is_first)
        replaced = set(differing)
        if is_first and self._sharding is None:
            replaced.update(param for param in self._flat.parameters if param in digests)
        if recomputes:
            replaced.update(self.statistics.list_buffers())
        hidden = {tensor: _move_to_new_storage(tensor) for tensor in replaced}
        self.is_swapped_in = True
        try:
            self._average([tensor for tensor in differing if tensor not in from_first_rank])
            self._broadcast([tensor for tensor in differing if tensor in from_first_rank])
            if is_first:
                self.consensus_distance = self._measure_distance(hidden)
            if recomputes:
                self.statistics.recompute(batches)
        finally:  # After an error, `swap_out` still finds the replica.
            self._digests = digests | dict(zip(hidden, compute_digests(hidden), strict=True))
            for tensor, data in hidden.items():
                swap = _Swap(self._digests[tensor], data, digests.get(tensor))
                self._swaps.setdefault(tensor, []).append(swap)

    def _may_differ_between_shards(self, tensor: Tensor) -> bool:
        """FSDP leaves each rank its own buffers."""
        return self._sharding is not None and not isinstance(tensor, nn.Parameter)

    def _average(self, tensors: Sequence[Tensor]) -> None:
        """Average tensors in place. They are sent in buckets, since each message has a latency."""
        for bucket in assign_buckets(
            [get_local(item).numel() for item in tensors], BUCKET_ELEMENTS
        ):
            parts = [get_local(tensors[index]).data for index in bucket.tensors]
            values = [upcast_half(part).flatten().to(self._flat.x.device) for part in parts]
            if self.counts_traffic:
                mean = self._mixer.mean(torch.cat(values), in_place=True)
            else:
                mean = all_reduce_mean(torch.cat(values), self._mixer.monitor, self._mixer.group)
            means = mean.split([part.numel() for part in parts])  # type: ignore[no-untyped-call]
            for part, part_mean in zip(parts, means, strict=True):
                part.copy_(part_mean.view(part.shape))
        for tensor in filter(self._may_differ_between_shards, tensors):
            tensor.copy_(self.statistics.average_shards(upcast_half(tensor.clone())))

    def _broadcast(self, buffers: Sequence[Tensor]) -> None:
        """Overwrite buffers with those of the first rank."""
        groups = [self._mixer.group]
        if self._sharding is not None:
            groups.append(self._sharding.shard_group)
        num_ranks = dist.get_world_size(self._mixer.group)
        for buffer in buffers:
            values = get_local(buffer).data.to(self._flat.x.device)
            with self._mixer.monitor.watch():
                for group in groups:
                    broadcast_tensors([values], group)
            get_local(buffer).data.copy_(values)
            if self.counts_traffic:  # the mean over the ranks, of which all but one receive it
                self._mixer.traffic.sent_bytes += values.nbytes * (num_ranks - 1) / num_ranks

    def _measure_distance(self, hidden: Mapping[Tensor, Tensor]) -> float:
        squared = self._flat.x.new_zeros(1, dtype=torch.float64)
        for param in self._flat.parameters:
            if param in hidden:
                squared += (upcast_half(hidden[param]) - get_local(param)).square_().sum()
        return float(all_reduce_mean(squared, self._mixer.monitor, self._mixer.group))

    def get_replica(self) -> dict[Tensor, Tensor]:
        """Return the data that `swap_out` would give each redirected tensor."""
        replica = {}
        for tensor, current in zip(self._swaps, compute_digests(self._swaps), strict=True):
            data = get_local(tensor).data
            digest: int | None = current
            for swap in reversed(self._swaps[tensor]):
                if digest == swap.mean_digest:
                    data, digest = swap.hidden, swap.hidden_digest
            replica[tensor] = data
        return replica

    @torch.no_grad()
    def swap_out(self) -> None:
        """Return to this rank's replica, except in the tensors that the script has written."""
        for tensor, data in self.get_replica().items():
            if is_dtensor(tensor):
                get_local(tensor).copy_(data)
            else:
                tensor.data = data
        self.keep()

    def keep(self) -> None:
        """Make the model's current values this rank's replica."""
        self._swaps, self._digests = {}, {}
        self.is_swapped_in = False

    def swap_in_saved(self, means: Mapping[Tensor, Tensor]) -> None:
        """Swap in the mean of a checkpoint, after its replica was loaded into the same tensors."""
        for (tensor, mean), digest in zip(
            means.items(), compute_digests(means.values()), strict=True
        ):
            self._swaps[tensor] = [_Swap(digest, tensor.data, None)]
            tensor.data = mean
        tensors = self.list_tensors().values()
        self._digests = dict(zip(tensors, compute_digests(tensors), strict=True))
        self.is_swapped_in = True

    @contextmanager
    def use(self, batches: Iterable[Any] | None) -> Iterator[None]:
        """Make the model compute with the mean inside the block. Blocks can be nested."""
        was_swapped_in = self.is_swapped_in
        try:
            self.swap_in(batches)
            yield
        finally:
            if not was_swapped_in:
                self.swap_out()

    def compute_state(self, batches: Iterable[Any] | None) -> dict[str, Any]:
        """Return the result of `Gossip.mean_state`."""
        is_nested = self.is_swapped_in
        with self.use(batches):
            state = self._model.state_dict(keep_vars=True)
            values = {}
            for tensor in filter(torch.is_tensor, state.values()):
                is_temporary = tensor in self._swaps and not (is_nested or is_dtensor(tensor))
                is_constant = self._initial_digests.get(tensor) == self._digests.get(tensor, 0)
                is_constant |= isinstance(tensor, nn.Parameter) and not tensor.is_floating_point()
                data = tensor.data
                values[id(tensor)] = data if is_temporary or is_constant else data.clone()
        return {name: values.get(id(value), value) for name, value in state.items()}


def _move_to_new_storage(tensor: Tensor) -> Tensor:
    """Let a tensor be overwritten, and return data that keeps its present values."""
    if is_dtensor(tensor):  # FSDP owns the memory of a shard.
        return get_local(tensor).detach().clone()
    data = tensor.data
    tensor.data = data.clone()
    return data
