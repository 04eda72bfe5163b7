"""Switching a model between training and evaluation without unfreezing its frozen modules."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator

from torch import nn

BATCH_NORM_TYPES = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
INSTANCE_NORM_TYPES = (nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d)


def is_norm_statistic(model: nn.Module, buffer_name: str) -> bool:
    """Return whether a buffer is a running statistic of one of torch's normalization layers.

    Only these can be averaged between replicas. In any other buffer, such as a codebook, the same
    element may mean something else in each replica.
    """
    *path, attribute = buffer_name.split(".")
    if attribute not in ("running_mean", "running_var", "num_batches_tracked"):
        return False
    module = functools.reduce(getattr, path, model)  # TorchScript has no `get_submodule`.
    return isinstance(module, BATCH_NORM_TYPES + INSTANCE_NORM_TYPES)


class TrainingModes:
    """Remembers which submodules are in eval mode, so that `train` leaves them there.

    Args:
        modules: Modules whose submodules are in the modes that they have during training.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._roots = list(modules)
        self._kept = [
            module for root in self._roots for module in root.modules() if not module.training
        ]

    def train(self) -> None:
        """Restore the modes. This calls `train()`, which a module may override."""
        for root in self._roots:
            root.train()
        for module in self._kept:
            module.training = False

    def eval(self) -> None:
        """Put all modules in eval mode."""
        for root in self._roots:
            root.eval()


@contextlib.contextmanager
def evaluation_mode(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Put modules in eval mode inside the block, then restore each submodule's own mode."""
    modes = TrainingModes(modules)
    modes.eval()
    try:
        yield
    finally:
        modes.train()


@contextlib.contextmanager
def preserve_buffers(root: nn.Module) -> Iterator[None]:
    """Undo the changes that the block makes to a module's buffers."""
    buffers = [
        (module, name, buffer, buffer.clone())
        for module in root.modules()
        for name, buffer in module.named_buffers(recurse=False)
    ]
    try:
        yield
    finally:
        for module, name, buffer, saved in buffers:
            if buffer.is_sparse or 0 not in buffer.stride():  # an expanded view is read-only
                buffer.detach().copy_(saved)
            setattr(module, name, buffer)
