"""Buffers that training changes, such as a codebook. They follow the first replica, as under DDP.

Any buffer may be one, except the statistics of torch's normalization layers. Scripts write buffers
through `.data`, which no version counter sees, so they are compared by their digests. Only those
that differ between the replicas are sent.

With all-reduce, that comparison must not make every step wait:

- On the CPU, each rank reports a change in the message that carries its gradients. The ranks
  compare their digests only after such a report.
- On a GPU, reading a digest waits for the device. The ranks compare them in the first two steps,
  and then at intervals. In the steps between, they send the buffers that they have seen changing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.seeding import derive_seed
from mlscale.core.training.modes import is_norm_statistic
from mlscale.core.training.sharding import is_dtensor
from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.exchange.group import broadcast_from_source_rank, broadcast_tensors
from mlscale.decentral.exchange.mixer import GossipMixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.supervised.distributed.tensor_specs import gather_integers

NUM_INITIAL_COMPARISONS = 2
GPU_COMPARISON_INTERVAL_STEPS = 50


class _Slot(NamedTuple):
    """The place of a buffer, whose tensor a forward pass may replace."""

    module: nn.Module
    name: str

    def read(self) -> Tensor:
        """Return the buffer, or an empty tensor if it is not a dense one."""
        buffer = getattr(self.module, self.name, None)
        if isinstance(buffer, Tensor) and buffer.layout == torch.strided and not is_dtensor(buffer):
            return buffer
        return torch.empty(0)

    def write(self, values: Tensor) -> None:
        """Overwrite the buffer, unless it now has another shape or dtype."""
        buffer = self.read()
        if not _have_same_type(buffer, values):
            return
        if 0 in buffer.stride():  # An expanded buffer cannot be written in place.
            setattr(self.module, self.name, values.to(buffer.device, copy=True))
        else:
            buffer.data.copy_(values)


def _have_same_type(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype) == (second.shape, second.dtype)


def _list_slots(model: nn.Module) -> list[_Slot]:
    slots = {
        full_name: _Slot(module, name)
        for prefix, module in model.named_modules()
        for name, _ in module.named_buffers(recurse=False)
        if not is_norm_statistic(model, full_name := f"{prefix}.{name}".removeprefix("."))
    }
    return [slots[name] for name in sorted(slots)]


class LearnedBuffers:
    """Copies the first replica's learned buffers to the others. All ranks call its methods.

    Args:
        models: This process's replica, or all replicas of a simulation.
        mixer: Counts the bytes, and connects the processes if there are several.
        device: The device of the parameters.

    Attributes:
        is_source: While ranks may be out of data, whether this one still has some. The buffers
            then follow the last such rank, as under DDP.
    """

    def __init__(
        self, models: Sequence[nn.Module], mixer: GossipMixer, device: torch.device
    ) -> None:
        self._slots = [_list_slots(model) for model in models]
        self._mixer = mixer
        self._processes = mixer if isinstance(mixer, ProcessMixer) else None
        self._device = device
        self._num_replicas = len(models)
        if self._processes is not None:
            self._num_replicas = dist.get_world_size(self._processes.group)
        self.is_source: bool | None = None
        self._num_steps = 0
        self._digests: list[list[int]] = []
        self._changing: dict[int, Tensor] = {}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing that could differ between replicas."""
        return not self._slots[0] or self._num_replicas == 1

    @property
    def needs_reports(self) -> bool:
        """Whether `follow_in_step` needs the results of `has_changed`."""
        return not self.is_empty and self._device.type == "cpu"

    def has_changed(self) -> bool:
        """Return whether a buffer of this process has changed since the last comparison."""
        return self.needs_reports and self._compute_digests() != self._digests

    def follow_in_step(self, has_any_changed: bool) -> None:
        """Synchronize the buffers in a step of all-reduce, given all ranks' `has_changed`."""
        if self.is_empty:
            return
        step, self._num_steps = self._num_steps, self._num_steps + 1
        if self.needs_reports:
            if has_any_changed:
                self.follow()
        elif step < NUM_INITIAL_COMPARISONS or step % GPU_COMPARISON_INTERVAL_STEPS == 0:
            self.follow()
        else:
            self._send(self._changing)

    def follow(self) -> None:
        """Compare the buffers of all replicas, and send those that differ."""
        if self.is_empty:
            return
        rows = self._gather_rows()
        differing = {}
        for index, slot in enumerate(self._slots[0]):
            digests, types, changes = zip(
                *(row[3 * index : 3 * index + 3] for row in rows), strict=True
            )
            if len(set(types)) > 1:  # a cache that grows with each replica's inputs
                self._changing.pop(index, None)
            elif len(set(digests)) > 1:
                differing[index] = slot.read()
                if any(changes) or index in self._changing:
                    self._changing[index] = slot.read()
        self._send(differing)
        if differing:
            self._digests = self._compute_digests()

    def _compute_digests(self) -> list[list[int]]:
        return [compute_digests(slot.read() for slot in slots) for slots in self._slots]

    def _gather_rows(self) -> list[list[int]]:
        """Return each buffer's digest, type and whether it has changed, in a row per replica."""
        previous, self._digests = self._digests, self._compute_digests()
        rows = []
        for slots, digests, earlier in zip(
            self._slots, self._digests, previous or self._digests, strict=True
        ):
            row = []
            for slot, digest, earlier_digest in zip(slots, digests, earlier, strict=True):
                buffer = slot.read()
                kind = derive_seed(0, str(buffer.dtype), *buffer.shape)
                row += [digest, kind, int(digest != earlier_digest)]
            rows.append(row)
        if self._processes is None:
            return rows
        with self._processes.monitor.watch():
            return gather_integers(rows[0], self._processes.group, self._device)

    def _send(self, agreed: dict[int, Tensor]) -> None:
        """Copy some buffers. A tensor of their agreed type stands in for one that has another."""
        if not agreed:
            return
        tensors = []
        for index, stand_in in agreed.items():
            buffer = self._slots[0][index].read()
            tensors.append((buffer if _have_same_type(buffer, stand_in) else stand_in).detach())
        if self._processes is not None:
            tensors = self._broadcast(tensors, self._processes)
        for slots in self._slots:
            for index, values in zip(agreed, tensors, strict=True):
                slots[index].write(values)
        # This is the mean over the replicas, of which all but one receive the buffers.
        num_bytes = sum(tensor.nbytes for tensor in tensors)
        self._mixer.traffic.sent_bytes += num_bytes * (self._num_replicas - 1) / self._num_replicas

    def _broadcast(self, tensors: list[Tensor], mixer: ProcessMixer) -> list[Tensor]:
        """Return the source's tensors, which travel as one message of bytes."""
        parts = [item.to(self._device).contiguous().flatten().view(torch.uint8) for item in tensors]
        message: Any = torch.cat(parts)
        with mixer.monitor.watch():
            if self.is_source is None:
                broadcast_tensors([message], mixer.group)
            else:
                broadcast_from_source_rank(message, mixer.group, is_source=self.is_source)
        received = message.split([len(part) for part in parts])
        return [  # A copy is aligned for its dtype.
            part.clone().view(tensor.dtype).view(tensor.shape)
            for part, tensor in zip(received, tensors, strict=True)
        ]
