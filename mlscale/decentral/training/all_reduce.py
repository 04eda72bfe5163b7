"""The all-reduce baseline of the trainer, which equals single-process training on the global batch.

Two things distinguish that from averaging the replicas' gradients. Each replica's mean loss is
weighted by its number of targets, which padding makes uneven. And the optimizer skips a parameter
only if no replica has used it.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from mlscale.core.errors import WorkFailed
from mlscale.decentral.algorithms.dsgd import AllReduce
from mlscale.decentral.exchange.buckets import assign_buckets
from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.exchange.learned_buffers import LearnedBuffers
from mlscale.decentral.exchange.mixer import GossipMixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.training.replica import ModuleReplicas

BUCKET_BYTES = 25 * 2**20
"""The default bucket size of `DistributedDataParallel`."""


class GlobalBatchAllReduce(AllReduce):
    """All-reduce between replicas that are all in this process."""

    buffers: LearnedBuffers | None = None
    """Follow the first replica in each step."""

    def __init__(self, x: Tensor, mixer: GossipMixer) -> None:
        super().__init__(x, mixer)
        self._num_targets: Sequence[float] = ()

    def set_num_targets(self, num_targets: Sequence[float]) -> None:
        """Start a step, given the number of targets of each replica in this process."""
        self._num_targets = num_targets

    def get_loss_weight(self, index: int) -> float:
        """Return a replica's number of targets relative to the mean over all replicas."""
        mean = self._get_mean_num_targets()
        return self._num_targets[index] / mean if mean else 1.0

    def merge_unused_parameters(self, unused: Sequence[set[int]]) -> list[set[int]]:
        """Return, per replica, the indices of the parameters that no replica has used."""
        return [set.intersection(*unused)] * len(unused)

    def after_step(self, lr: float) -> None:
        """Synchronize the buffers."""
        if self.buffers is not None:
            self.buffers.follow_in_step(self._has_any_buffer_changed(self.buffers))

    def _has_any_buffer_changed(self, buffers: LearnedBuffers) -> bool:
        return buffers.has_changed()

    def _get_mean_num_targets(self) -> float:
        return sum(self._num_targets) / len(self._num_targets)


class BucketedAllReduce(GlobalBatchAllReduce):
    """All-reduce between processes, in place and overlapped with the backward pass.

    As in `DistributedDataParallel`, a bucket is sent as soon as its gradients are complete, in the
    same order on all ranks. Target counts and flags travel as CPU tensors, so reading them
    does not synchronize the device.

    Args:
        replicas: The replica of this process.
        mixer: Counts the traffic, and identifies a missing rank.
        is_uniform: Whether all batches have equally many targets and use all parameters.
    """

    def __init__(self, replicas: ModuleReplicas, mixer: ProcessMixer, *, is_uniform: bool) -> None:
        super().__init__(replicas.x, mixer)
        self._g_P = replicas.g
        self._names = replicas.layout.names
        self._monitor = mixer.monitor
        self._is_uniform = is_uniform
        self._num_ranks = dist.get_world_size()
        sizes = [math.prod(shape) for shape in replicas.layout.shapes]
        self._buckets = assign_buckets(sizes, BUCKET_BYTES // replicas.g.element_size())
        self._bucket_of = {
            k: index for index, item in enumerate(self._buckets) for k in item.tensors
        }
        # Reentrant activation checkpointing delivers a reused parameter's gradient in parts. The
        # first step counts them, and sends nothing early.
        self._expected_counts = [1] * len(sizes)
        self._is_first_step = True
        self._num_changed = 0.0
        self._num_missing: list[int] = []
        self._works: list[dist.Work] = []
        self._total_1 = torch.zeros(1, dtype=torch.float64)
        self._total_work: dist.Work | None = None
        replicas.members[0].on_gradient = self._on_gradient

    def set_num_targets(self, num_targets: Sequence[float]) -> None:
        """Start a step, and sum the target counts while the forward pass runs."""
        super().set_num_targets(num_targets)
        self._num_missing = [len(bucket.tensors) for bucket in self._buckets]
        self._monitor.num_exchanges += 1
        if not self._is_uniform:
            self._total_work = self._start(self._total_1.fill_(num_targets[0]))

    def transform_gradient(self, g: Tensor) -> None:
        """Send the remaining buckets, and turn the sums into means."""
        while len(self._works) < len(self._buckets):
            self._send_next_bucket()
        for work in self._works:
            self._wait(work)
        self._works = []
        self._is_first_step = False
        self.mixer.traffic.sent_bytes += count_all_reduce_bytes(g.nbytes, self._num_ranks)
        g.div_(self._num_ranks)

    def merge_unused_parameters(self, unused: Sequence[set[int]]) -> list[set[int]]:
        """Return the indices of the parameters that no rank has used."""
        if self._is_uniform:
            return list(unused)
        is_used = [k not in unused[0] for k in range(len(self._names))]
        has_changed = self.buffers is not None and self.buffers.has_changed()
        counts = torch.tensor([*is_used, has_changed], dtype=torch.float32)
        self._wait(self._start(counts))
        *num_users_K, self._num_changed = counts.tolist()
        return [{index for index, count in enumerate(num_users_K) if not count}]

    def _has_any_buffer_changed(self, buffers: LearnedBuffers) -> bool:
        return bool(self._num_changed)

    def _get_mean_num_targets(self) -> float:
        if self._total_work is None:
            return super()._get_mean_num_targets()
        self._wait(self._total_work)
        return float(self._total_1) / self._num_ranks

    def _on_gradient(self, index: int, count: int) -> None:
        bucket = self._bucket_of[index]
        if bucket < len(self._works):
            raise WorkFailed(
                f"{self._names[index]} received another gradient after it was all-reduced",
                "use activation checkpointing with use_reentrant=False",
            )
        if count > self._expected_counts[index]:
            self._expected_counts[index] = count
        elif count == self._expected_counts[index] and not self._is_first_step:
            self._num_missing[bucket] -= 1
            while len(self._works) < len(self._buckets) and not self._num_missing[len(self._works)]:
                self._send_next_bucket()

    def _send_next_bucket(self) -> None:
        self._works.append(self._start(self._g_P[self._buckets[len(self._works)].part]))

    def _start(self, values: Tensor) -> dist.Work:
        with self._monitor.watch():
            work: dist.Work = dist.all_reduce(values, async_op=True)
        return work

    def _wait(self, work: dist.Work) -> None:
        start_s = time.monotonic()
        with self._monitor.watch():
            work.wait()
        self.mixer.traffic.waited_s += time.monotonic() - start_s
