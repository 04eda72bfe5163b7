"""Exchanges that the backward pass hides: a bucket of parameters is stepped and sent at once.

The backward pass comes to the last layers first. As soon as all gradients of a bucket are there,
the optimizer steps it and its exchange begins, while gradients of the layers before are computed.

Shape letters: P parameters.
"""

from __future__ import annotations

import weakref
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.user_loop import Arrivals
from mlscale.decentral.gossip import Gossip

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import nn
    from torch.utils.hooks import RemovableHandle

    from mlscale.decentral.exchange.mixer import Wait
    from mlscale.decentral.graphs.mixing import Graph
    from mlscale.decentral.graphs.names import FormName, WeightsName

BUCKET_BYTES = 8_000_000
AT_ONCE = "atc"


@dataclass(frozen=True, slots=True)
class Bucket:
    """Neighboring parameter tensors that are stepped and sent together.

    Args:
        tensors: Their numbers in the layout.
        part: Where they lie in the flat tensor.
    """

    tensors: range
    part: slice


def buckets_of(sizes: Sequence[int], most: int) -> list[Bucket]:
    """Return buckets of tensors from the last to the first.

    Args:
        sizes: Values in each tensor, in their order in the flat tensor.
        most: Values after which a bucket is closed; a larger tensor is alone in one.
    """
    buckets = []
    end, last = len(sizes), sum(sizes)
    held = 0
    for number in reversed(range(len(sizes))):
        held += sizes[number]
        following = sizes[number - 1] if number else most
        if held + following > most:
            buckets.append(Bucket(range(number, end), slice(last - held, last)))
            end, last, held = number, last - held, 0
    return buckets


class OverlappedGossip(Gossip):
    """Adapt-then-combine as `Gossip` does it, to the last bit, with most of the waiting hidden.

    Parameters change during `backward()`: gradients cannot be clipped, unscaled or changed in
    any way after it, and there is one backward pass for a step, others within `accumulate`. Where
    the model's inputs need gradients themselves, as those that a generator makes for it, the loss
    may be another model's, and parameters wait for `step`.

    The optimizer's `step` is called for each bucket, which suits optimizers that treat every
    tensor by itself, as all of torch's own do. Of other algorithms, awc hides its exchange by
    itself.

    Args:
        algorithm: atc; others are refused. The other arguments are those of `Gossip`.
        bucket_bytes: Bytes of parameters after which a bucket is closed.

    Raises:
        UserError: As for `Gossip`, or another algorithm is asked for.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        graph: str | Graph = "exp",
        algorithm: str = AT_ONCE,
        weights: WeightsName = "default",
        form: FormName = "plain",
        seed: int = 0,
        broadcast: bool = True,
        bucket_bytes: int = BUCKET_BYTES,
    ) -> None:
        if algorithm != AT_ONCE:
            raise UserError(
                f"a bucket can be sent before the others for atc alone, not for {algorithm}",
                "use Gossip, whose awc hides its exchange too",
            )
        super().__init__(
            model,
            optimizer,
            graph=graph,
            algorithm=algorithm,
            weights=weights,
            form=form,
            seed=seed,
            broadcast=broadcast,
        )
        # Divide the parameters into buckets, from the last layer on.
        flat = self._flat
        sizes = [one.numel() for one in flat.parameters]
        self._buckets = buckets_of(sizes, max(1, bucket_bytes // flat.x.element_size()))
        self._bucket_of = {
            number: index for index, one in enumerate(self._buckets) for number in one.tensors
        }
        self._parts = [flat.x[bucket.part] for bucket in self._buckets]
        # Notice when each gradient is complete, and whether it is new.
        self._accumulates = self._defers = False
        self._arrivals = Arrivals(flat.parameters)
        self._reset()
        self._hooks.append(_defer_with_forward(self))
        for number, parameter in enumerate(flat.parameters):
            arrival = _Arrival(self, number)
            self._hooks.append(
                parameter.register_post_accumulate_grad_hook(arrival)  # type: ignore[no-untyped-call]
            )

    def _reset(self) -> None:
        self._versions: dict[int, int | None] = {}
        self._taken: set[int] = set()
        self._missing = [len(bucket.tensors) for bucket in self._buckets]
        self._stepped = [False] * len(self._buckets)
        self._waits: list[Wait] = []

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Only add up gradients in the backward passes of the block: the step's last is outside."""
        self._accumulates = True
        try:
            yield
        finally:
            self._accumulates = False

    def step(
        self,
        closure: None = None,
        *,
        scaler: torch.amp.GradScaler | None = None,
        max_grad_norm: float | None = None,
    ) -> None:
        """Step and send what is left, and wait for the averages.

        Args:
            closure: Refused, as by `Gossip`.
            scaler: Refused: parameters change before gradients could be unscaled.
            max_grad_norm: Refused: or clipped.

        Raises:
            UserError: Gradients were changed after the backward pass, or are still those of an
                earlier step or another loss; or as for `Gossip`.
            MissingRankError: A rank is gone or late.
        """
        if scaler is not None:
            raise UserError(
                "OverlappedGossip steps before gradients can be unscaled",
                "train in bfloat16, which needs no scaler, or use Gossip",
            )
        if max_grad_norm is not None:
            raise UserError(
                "OverlappedGossip steps before the norm of all gradients is known",
                "use Gossip, or clip nothing",
            )
        self._refuse(closure)
        self._check_gradients()
        with torch.no_grad():
            for index in range(len(self._buckets)):
                if not self._stepped[index]:
                    self._step_bucket(index)
        self._finish()

    def check_accumulation(self) -> None:
        """Reject `Batching`, which needs the gradients before the parameters change."""
        raise UserError(
            "Batching does not support OverlappedGossip, which steps during backward()",
            "use Gossip",
        )

    def shadow(self) -> None:
        """Take part in a step of the others without data: the model is averaged, not trained."""
        self._is_shadow = True
        try:
            self._stepped = [True] * len(self._buckets)
            self._finish()
        finally:
            self._is_shadow = False

    def _finish(self) -> None:
        """Send what is left, and wait for the averages."""
        with torch.no_grad():
            self._send_ready()
            for part, wait in zip(self._parts, self._waits, strict=True):
                wait(into=part)
            self._begin().step += 1
        self._has_begun = self._defers = False
        self._arrivals.use()
        self._reset()

    def take(self, number: int) -> None:
        """Take note that the gradient of a parameter is complete.

        Raises:
            UserError: It was before, and the parameter has been stepped; or it was added to one
                that was used before.
        """
        self._arrivals.add(number)
        if self._accumulates or self._defers:
            return
        if number in self._taken:
            raise UserError(
                "a gradient came a second time before gossip.step(), and its parameter has been "
                "stepped already",
                "of several backward passes put all but the last into `with gossip.accumulate():`; "
                "activation checkpoints of a layer that is used more than once need "
                "use_reentrant=False",
            )
        if self._arrivals.is_old(number):
            raise _old_gradients()
        self._taken.add(number)
        index = self._bucket_of[number]
        self._missing[index] -= 1
        if not self._missing[index]:
            with torch.no_grad():
                self._step_bucket(index)
                self._send_ready()

    def _step_bucket(self, index: int) -> None:
        """Let the optimizer step the parameters of a bucket and none besides."""
        own = [self._flat.parameters[number] for number in self._buckets[index].tensors]
        chosen = set(map(id, own))
        groups = self.optimizer.param_groups
        some = [
            {**group, "params": [one for one in group["params"] if id(one) in chosen]}
            for group in groups
        ]
        try:
            self.optimizer.param_groups = [group for group in some if group["params"]]
            self.optimizer.step()
        finally:
            self.optimizer.param_groups = groups
        self._stepped[index] = True
        for number in self._buckets[index].tensors:
            gradient = self._flat.parameters[number].grad
            self._versions[number] = None if gradient is None else gradient._version

    def _send_ready(self) -> None:
        """Begin exchanges of stepped buckets, in the order that all ranks keep."""
        step = self._begin().step
        while len(self._waits) < len(self._buckets) and self._stepped[len(self._waits)]:
            self._waits.append(self._mixer.start(self._parts[len(self._waits)], step))

    def _check_gradients(self) -> None:
        """Refuse gradients that were changed after use, as by clipping, or were there before."""
        for index, bucket in enumerate(self._buckets):
            if not self._stepped[index] and any(map(self._arrivals.is_old, bucket.tensors)):
                raise _old_gradients()
            for number in bucket.tensors if self._stepped[index] else ():
                gradient = self._flat.parameters[number].grad
                if gradient is not None and gradient._version != self._versions[number]:
                    raise UserError(
                        "gradients were changed after backward(), as by clipping, and parameters "
                        "had been stepped by then",
                        "use Gossip, or clip nothing",
                    )


def _old_gradients() -> UserError:
    return UserError(
        "gradients of an earlier step or of another loss are still there, and the model would be "
        "stepped along them too",
        "call optimizer.zero_grad() before the backward pass",
    )


def _defer_with_forward(gossip: OverlappedGossip) -> RemovableHandle:
    """Step nothing in the backward pass of a model whose inputs need gradients themselves.

    The model holds no reference to the Gossip, so that it is copied and freed as before.
    """
    held, model = weakref.ref(gossip), weakref.ref(gossip.model)

    def look(module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
        there = held()
        if there and module is model() and torch.is_grad_enabled():
            given = (*inputs, *named.values())
            there._defers = any(torch.is_tensor(one) and one.requires_grad for one in given)

    return gossip.model.register_forward_pre_hook(look, with_kwargs=True)


class _Arrival:
    """Tells a Gossip that a parameter's gradient is complete."""

    def __init__(self, gossip: OverlappedGossip, number: int) -> None:
        self._gossip, self._number = gossip, number

    def __call__(self, parameter: Any) -> None:
        self._gossip.take(self._number)
