"""Keep activations off the device: in host memory while it lasts, and then on disk."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Sized
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.resources.allocator import get_resident_memory, return_freed_memory
from mlscale.core.resources.limits import get_available_memory
from mlscale.core.streaming.files import ScratchFile
from mlscale.core.streaming.product_cache import cache_products
from mlscale.core.streaming.read_cache import cache_reads
from mlscale.core.streaming.sources import ConvertedSource, MemorySource
from mlscale.core.streaming.tensor import LazyTensor, materialize
from mlscale.core.trees import map_instances

MAX_PRODUCT_CACHE_BYTES = 2**29
"""Holds the outputs of all linear layers of Llama 2 7B for about 100 tokens."""
MAX_UNTRIMMED_BYTES = 2**28


def has_spare_memory() -> bool:
    """Return whether the host has room for caches, without an estimate of the working memory."""
    return get_resident_memory() < get_available_memory() // 4


@dataclass(slots=True, kw_only=True)
class SpareMemory:
    """The memory that a command may use in addition to the work on one batch.

    Args:
        weight_bytes: Device memory for keeping streamed weights between batches.
        held_bytes: Device memory that is still free for `hold_weights`.
        activation_bytes: Host memory that is still free for activations.
        scratch_dir: Directory for temporary files. Default: the system's.
    """

    weight_bytes: int = 0
    held_bytes: int = 0
    activation_bytes: int = sys.maxsize
    scratch_dir: Path | None = None
    _trimmed_bytes: int = field(default=0, init=False)

    def hold_weights(self, model: nn.Module) -> None:
        """Copy the streamed weights that fit to their device, in the dtype of their file.

        They stay lazy, and are converted to float32 on each use. The largest come first, because
        every batch reads the embedding and the head. A weight that is replaced frees its share.
        """
        tensors = (*model.parameters(), *model.buffers())
        for tensor in sorted(tensors, key=Tensor.numel, reverse=True):
            if not isinstance(tensor, LazyTensor) or tensor.get_held_values() is not None:
                continue
            storage = tensor.lazy_storage
            source = storage.source
            stored = source.source if isinstance(source, ConvertedSource) else source
            if not 0 < storage.numel * stored.dtype.itemsize <= self.held_bytes:
                continue
            values = stored.read(0, storage.numel, tensor.device)
            held = MemorySource(values)
            storage.source = held if stored is source else ConvertedSource(held, source.dtype)
            self.held_bytes -= values.nbytes
            weakref.finalize(values, self._release_held, values.nbytes)

    def _release_held(self, num_bytes: int) -> None:
        self.held_bytes += num_bytes

    def cache_weights(self, batches: Sized) -> AbstractContextManager[None]:
        """Return a context in which several batches share the streamed weights that fit."""
        return cache_reads(self.weight_bytes if len(batches) > 1 else 0)

    def cache_products(self) -> AbstractContextManager[None]:
        """Return a context in which repeated passes on one input share their matrix products."""
        return cache_products(min(self.activation_bytes, MAX_PRODUCT_CACHE_BYTES))

    def trim_heap(self, needed_bytes: int = 0) -> None:
        """Call `return_freed_memory` if the process has grown by more than it can spare.

        After a call, each page of the next tensors has to be mapped again, which takes longer than
        an elementwise operator.

        Args:
            needed_bytes: Memory that later work takes anyway, and that may therefore stay mapped.
        """
        max_growth = min(self.activation_bytes, max(needed_bytes, MAX_UNTRIMMED_BYTES))
        if get_resident_memory() > self._trimmed_bytes + max_growth:
            return_freed_memory()
            self._trimmed_bytes = get_resident_memory()

    def release(self, num_bytes: int) -> None:
        """Return the host memory of an activation that was freed."""
        self.activation_bytes += num_bytes


@dataclass(frozen=True, slots=True)
class _OffloadedTensor:
    values: Tensor
    device: torch.device


class ActivationStore:
    """Offloads the tensors of nested values. Its file is deleted once all of them are unused."""

    def __init__(self, memory: SpareMemory) -> None:
        self._memory = memory
        self._file: ScratchFile | None = None

    def save(self, value: Any) -> Any:
        """Return a copy of a value that takes no device memory, for `load_activations`.

        Raises:
            WorkFailed: The disk is full.
        """
        return map_instances(Tensor, self._save_tensor, value)

    def _save_tensor(self, tensor: Tensor) -> _OffloadedTensor:
        memory = self._memory
        values = materialize(tensor).to("cpu", copy=True)
        if values.nbytes > memory.activation_bytes:
            self._file = self._file or ScratchFile(memory.scratch_dir)
            return _OffloadedTensor(self._file.offload(values), tensor.device)
        memory.activation_bytes -= values.nbytes
        weakref.finalize(values, memory.release, values.nbytes)
        return _OffloadedTensor(values, tensor.device)


def load_activations(saved: Any) -> Any:
    """Return a new copy of a value that `ActivationStore` saved, on its original device."""
    return map_instances(
        _OffloadedTensor, lambda item: materialize(item.values).to(item.device, copy=True), saved
    )
