"""Support for `Gossip` in a custom training loop: validation, gradient hooks and uneven inputs."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.utils.weak import TensorWeakRef

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import is_dtensor
from mlscale.core.training.tensor_ops import get_version
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import Tensor, nn
    from torch.utils.hooks import RemovableHandle

    from mlscale.core.distributed import RankMonitor
    from mlscale.decentral.algorithms.base import Algorithm
    from mlscale.decentral.algorithms.sync_options import SyncOptions


DATA_PARALLEL_WRAPPERS = ("DistributedDataParallel", "DataParallel")


def check_process_group() -> None:
    """Raise `UserError` if the default process group is not initialized."""
    if not (dist.is_available() and dist.is_initialized()):
        raise UserError(
            "Gossip requires an initialized process group",
            'call torch.distributed.init_process_group("gloo") first, and start the script with '
            "torchrun",
        )


def check_model_supported(model: nn.Module) -> None:
    """Check that gossip supports a model.

    Raises:
        UserError: The model is wrapped in DDP or DataParallel, or has sparse or complex parameters.
    """
    wrapper = type(model).__name__
    if wrapper in DATA_PARALLEL_WRAPPERS:
        raise UserError(
            f"Gossip replaces {wrapper} and cannot wrap it", "pass the unwrapped model to Gossip"
        )
    for name, parameter in model.named_parameters():
        if parameter.layout != torch.strided:
            raise UserError(
                f"parameter {name} is sparse, but Gossip supports only dense parameters",
                "convert it with parameter.to_dense()",
            )
        if parameter.is_complex():
            raise UserError(
                f"parameter {name} is complex, but Gossip supports only real parameters",
                "store it as real pairs with torch.view_as_real(parameter)",
            )


def check_optimizer_supported(
    optimizer: torch.optim.Optimizer, model: nn.Module, name: str, algorithm_class: type[Algorithm]
) -> None:
    """Check that an optimizer is compatible with a model and a decentralized algorithm.

    Raises:
        UserError: It is not a torch optimizer, needs a closure, has parameters from outside the
            model, or conflicts with the algorithm's built-in momentum.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
    if isinstance(optimizer, torch.optim.LBFGS):
        raise UserError(
            "Gossip does not support LBFGS, which evaluates the loss several times per step",
            "choose an optimizer whose step() takes no closure",
        )
    model_ids = set(map(id, model.parameters()))
    num_foreign = sum(
        id(param) not in model_ids for group in optimizer.param_groups for param in group["params"]
    )
    if num_foreign:
        raise UserError(
            f"the optimizer has {num_foreign} tensors that are not parameters of the model",
            "create the optimizer from model.parameters(), after model.to(...) and fully_shard",
        )
    if algorithm_class.has_builtin_momentum and not is_plain_sgd(optimizer):
        raise UserError(
            f"{name} has built-in momentum and requires plain SGD",
            "use torch.optim.SGD(model.parameters(), lr=...) with a single learning rate",
        )


def check_sync_options(
    options: SyncOptions, algorithm: str, inner_steps: int | None, *, is_sharded: bool
) -> None:
    """Raise `UserError` if the options for slow links conflict with the other arguments."""
    if not options.is_default and algorithm not in OUTER_SYNC_ALGORITHMS:
        raise UserError(
            "sync_dtype, overlap_sync and round_seconds require the algorithm 'diloco' or 'local', "
            f"got {algorithm!r}"
        )
    if options.round_seconds is not None and inner_steps is not None:
        raise UserError("round_seconds replaces inner_steps", "pass only one of them")
    if options.round_seconds is not None and is_sharded:
        raise UserError(
            "round_seconds does not support FSDP, whose ranks must end a round at the same step",
            "use inner_steps",
        )


def is_plain_sgd(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer is SGD with no momentum and a single learning rate."""
    groups = optimizer.param_groups
    return (
        type(optimizer) is torch.optim.SGD
        and not any(group["momentum"] for group in groups)
        and len({float(group["lr"]) for group in groups}) == 1
    )


class _GradientSnapshot(NamedTuple):
    """A gradient tensor's identity and version counter at some point in time."""

    gradient: TensorWeakRef
    version: int | None

    def matches(self, gradient: Tensor | None, *, num_changes: int = 0) -> bool:
        """Return whether `gradient` is the same tensor after `num_changes` in-place updates."""
        if gradient is None or self.version is None or self.gradient() is not gradient:
            return False
        return get_version(gradient) == self.version + num_changes


class StaleGradientTracker:
    """Detects stale gradients, which were not zeroed after the previous step.

    A backward pass accumulates in place, which increments the tensor's version counter by one.
    `zero_grad` either replaces the tensor or increments the counter beforehand. Gradients that
    exist at construction count as stale.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._stale: dict[int, _GradientSnapshot] = {}
        self.mark_used()

    def mark_used(self) -> None:
        """Mark all current gradients as used, and therefore stale."""
        self._stale = {
            index: _GradientSnapshot(TensorWeakRef(param.grad), get_version(param.grad))
            for index, param in enumerate(self._parameters)
            if param.grad is not None
        }

    def mark_accumulated(self, index: int) -> None:
        """Record that a backward pass has accumulated a parameter's gradient."""
        old, gradient = self._stale.pop(index, None), self._parameters[index].grad
        if old is not None and gradient is not None and old.matches(gradient, num_changes=1):
            self._stale[index] = _GradientSnapshot(old.gradient, get_version(gradient))

    def is_stale(self, index: int) -> bool:
        """Return whether a parameter's gradient still contains one that was already used."""
        old = self._stale.get(index)
        return old is not None and old.matches(self._parameters[index].grad)


class GradientModificationTracker:
    """Detects gradients that are modified after the backward pass, e.g. by clipping.

    Attributes:
        hooks: The gradient hooks, which the owner must remove.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._versions: dict[int, int | None] = {}
        self.hooks: list[RemovableHandle] = [
            param.register_post_accumulate_grad_hook(self._record_version)  # type: ignore[no-untyped-call]
            for param in parameters
        ]

    def _record_version(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._versions[_get_version_counter_id(parameter.grad)] = get_version(parameter.grad)

    def check_and_reset(self) -> bool:
        """Return whether any gradient was modified since its backward pass, and reset."""
        versions, self._versions = self._versions, {}
        gradients = [item.grad for item in self._parameters if item.grad is not None]
        return any(
            versions.get(_get_version_counter_id(item), get_version(item)) != get_version(item)
            for item in gradients
        )


def _get_version_counter_id(gradient: Tensor) -> int:
    """Return an ID of a gradient's version counter, which views share with their base tensor."""
    if is_dtensor(gradient) or gradient.layout != torch.strided:
        return id(gradient)
    return gradient.untyped_storage().data_ptr() or id(gradient)


class UnevenInputsJoinable(Joinable):
    """Adds support for uneven inputs through PyTorch's `Join`, like DistributedDataParallel.

    Attributes:
        monitor: Identifies the missing rank when an exchange fails.
    """

    monitor: RankMonitor
    _is_in_join_block = False

    @property
    def is_joining(self) -> bool:
        """Whether this is inside `join`, or inside PyTorch's `Join` if torch exposes that."""
        return self._is_in_join_block or getattr(
            getattr(self, "_join_config", None), "enable", False
        )

    def shadow(self) -> None:
        """Take part in the other ranks' step after this rank has run out of data."""
        raise NotImplementedError

    def settle(self, *, is_last: bool) -> None:
        """Finalize a `join` block. All ranks call this together.

        Args:
            is_last: Whether this rank was among the last to run out of data.
        """
        raise NotImplementedError

    @contextmanager
    def join(self) -> Iterator[None]:
        """Allow ranks to take different numbers of steps in the block (uneven inputs).

        A rank that leaves the block keeps taking part in the other ranks' exchanges until all have
        left. To combine this with other joinables, use PyTorch's `Join([gossip, ...])`.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        joined, self._is_in_join_block = Join([self]), True
        try:
            yield
            with self.monitor.watch():
                joined.__exit__(None, None, None)
        finally:
            self._is_in_join_block = False
            Joinable.__init__(self)  # disable join notifications after the block

    def announce(self) -> None:
        """Notify ranks without data that a step starts. This does nothing outside `join`."""
        Join.notify_join_context(self)

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook that PyTorch's `Join` runs on a rank that is out of data."""
        return _ShadowJoinHook(self)

    @property
    def join_device(self) -> torch.device:
        """The device on which PyTorch's `Join` counts the active ranks."""
        raise NotImplementedError

    @property
    def join_process_group(self) -> Any:
        """The process group that PyTorch's `Join` uses."""
        raise NotImplementedError


class _ShadowJoinHook(JoinHook):
    def __init__(self, joinable: UnevenInputsJoinable) -> None:
        self._joinable = joinable

    def main_hook(self) -> None:
        self._joinable.shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        self._joinable.settle(is_last=is_last_joiner)
