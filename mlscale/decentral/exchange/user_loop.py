"""What `Gossip` must know of a training loop that is the user's: checks, gradients, uneven data."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.utils.weak import TensorWeakRef

from mlscale.core.errors import UserError
from mlscale.core.training import eager

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import Tensor, nn
    from torch.utils.hooks import RemovableHandle

    from mlscale.core.distributed import RankMonitor
    from mlscale.decentral.algorithms.base import Algorithm


AVERAGES_ITSELF = ("DistributedDataParallel", "FullyShardedDataParallel", "DataParallel")


def check_process_group() -> None:
    """Refuse to train alone by mistake.

    Raises:
        UserError: There is no process group.
    """
    if not (dist.is_available() and dist.is_initialized()):
        raise UserError(
            "there is no process group to gossip in",
            'call torch.distributed.init_process_group("gloo") first, and start the script with '
            "torchrun",
        )


def check_model(model: nn.Module) -> None:
    """Refuse models that others average or spread already, and numbers that are not sent.

    Raises:
        UserError: The model is wrapped by torch's own parallel training, or has parameters that
            are spread over ranks, sparse or complex.
    """
    wrapper = type(model).__name__
    if wrapper in AVERAGES_ITSELF:
        raise UserError(
            f"the model is in {wrapper}, whose place gossip takes", "give Gossip the model alone"
        )
    for name, parameter in model.named_parameters():
        if hasattr(parameter, "placements"):  # a DTensor, whose module takes a second to import
            raise UserError(
                f"the parameter {name} is spread over ranks, as fully_shard does it, and gossip "
                "averages whole models",
                "leave fully_shard out, or train with it alone",
            )
        if parameter.layout != torch.strided:
            raise UserError(
                f"the parameter {name} is sparse, and gossip sends dense ones",
                "keep it dense: parameter.to_dense()",
            )
        if parameter.is_complex():
            raise UserError(
                f"the parameter {name} is complex, and gossip averages real numbers",
                "keep it as pairs of real numbers: torch.view_as_real(parameter)",
            )


def check_optimizer(
    optimizer: torch.optim.Optimizer, model: nn.Module, name: str, kind: type[Algorithm]
) -> None:
    """Refuse optimizers that cannot step a replica.

    Args:
        optimizer: As the user made it.
        model: Whose parameters it must have.
        name: Of the algorithm.
        kind: The algorithm.

    Raises:
        UserError: It is none, needs a closure, has foreign parameters, or a second momentum.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"the optimizer is a {type(optimizer).__name__}, not torch's Optimizer")
    if isinstance(optimizer, torch.optim.LBFGS):
        raise UserError(
            "LBFGS evaluates the loss many times in a step, which gossip does not",
            "choose an optimizer whose step() takes no closure",
        )
    own = set(map(id, model.parameters()))
    foreign = sum(id(one) not in own for group in optimizer.param_groups for one in group["params"])
    if foreign:
        raise UserError(
            f"the optimizer has {foreign} tensors that are no parameters of the model",
            "make it from model.parameters(), after model.to(...)",
        )
    if kind.own_momentum and not is_plain_sgd(optimizer):
        raise UserError(
            f"{name} has a momentum of its own and needs plain SGD",
            "use torch.optim.SGD(model.parameters(), lr=...) with one learning rate for all",
        )


def is_plain_sgd(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether every parameter moves by one learning rate times its gradient."""
    groups = optimizer.param_groups
    return (
        type(optimizer) in (torch.optim.SGD, eager.SGD)
        and not any(group["momentum"] for group in groups)
        and len({float(group["lr"]) for group in groups}) == 1
    )


class _Seen(NamedTuple):
    """A gradient as it was."""

    gradient: TensorWeakRef
    version: int

    def is_now(self, gradient: Tensor | None, *, num_changes: int = 0) -> bool:
        """Return whether a gradient is this one after so many changes."""
        if gradient is None or self.gradient() is not gradient:
            return False
        return gradient._version == self.version + num_changes


class Arrivals:
    """Follows the gradients of parameters from one step to the next.

    A backward pass adds to a gradient in place, which torch counts as one change of the same
    tensor. `zero_grad` leaves another tensor, or changes this one before.

    Args:
        parameters: Whose gradients; those that are there already are old.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._old: dict[int, _Seen] = {}
        self.use()

    def use(self) -> None:
        """Take note that all gradients have been used, and are old from here on."""
        self._old = {
            number: _Seen(TensorWeakRef(one.grad), one.grad._version)
            for number, one in enumerate(self._parameters)
            if one.grad is not None
        }

    def add(self, number: int) -> None:
        """Take note that a backward pass has come to a parameter."""
        old, gradient = self._old.pop(number, None), self._parameters[number].grad
        if old is not None and old.is_now(gradient, num_changes=1):
            self._old[number] = _Seen(old.gradient, old.version + 1)

    def is_old(self, number: int) -> bool:
        """Return whether a parameter's gradient holds one that was used before, or no new one."""
        old = self._old.get(number)
        return old is not None and old.is_now(self._parameters[number].grad)


class Changes:
    """Notices gradients that are changed after the backward pass, as clipping does.

    Args:
        parameters: Whose gradients.

    Attributes:
        hooks: To be removed with this.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._versions: dict[int, int] = {}
        self.hooks: list[RemovableHandle] = [
            one.register_post_accumulate_grad_hook(self._arrived)  # type: ignore[no-untyped-call]
            for one in parameters
        ]

    def _arrived(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._versions[_counter(parameter.grad)] = parameter.grad._version

    def found(self) -> bool:
        """Return whether any was changed since its backward pass, and forget all."""
        versions, self._versions = self._versions, {}
        gradients = [one.grad for one in self._parameters if one.grad is not None]
        return any(versions.get(_counter(one), one._version) != one._version for one in gradients)


def _counter(gradient: Tensor) -> int:
    """Return what tells apart gradients whose changes torch counts apart: views count as one."""
    return id(gradient if gradient._base is None else gradient._base)


class Uneven(Joinable):
    """What steps with other ranks, and can do without data, as DistributedDataParallel can.

    Attributes:
        monitor: Knows who is missing when an exchange fails.
    """

    monitor: RankMonitor

    def shadow(self) -> None:
        """Take part in a step of the others without data."""
        raise NotImplementedError

    def settle(self, *, is_last: bool) -> None:
        """End a block of `join`, on all ranks together.

        Args:
            is_last: Whether no other rank had more data than this one.
        """
        raise NotImplementedError

    @contextmanager
    def join(self) -> Iterator[None]:
        """Let ranks take different numbers of steps in the block, as where data is uneven.

        A rank that leaves the block takes part in the exchanges of the others, without data, until
        all have left it. Together with others of torch's it is `Join([gossip, ...])`.

        Raises:
            MissingRankError: A rank is gone or late.
        """
        joined = Join([self])
        try:
            yield
            with self.monitor.watching():
                joined.__exit__(None, None, None)
        finally:
            Joinable.__init__(self)  # steps after the block are not announced

    def announce(self) -> None:
        """Tell ranks without data that a step begins; nothing outside of `join`."""
        Join.notify_join_context(self)

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return what torch's `Join` calls on a rank that has no more data."""
        return _Shadow(self)

    @property
    def join_device(self) -> torch.device:
        """Where torch's `Join` counts the ranks that have data."""
        raise NotImplementedError

    @property
    def join_process_group(self) -> Any:
        """The ranks."""
        return dist.group.WORLD


class _Shadow(JoinHook):
    def __init__(self, one: Uneven) -> None:
        self._one = one

    def main_hook(self) -> None:
        self._one.shadow()

    def post_hook(self, is_last_joiner: bool) -> None:
        self._one.settle(is_last=is_last_joiner)
