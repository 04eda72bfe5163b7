"""`OverlappedGossip`: overlap gossip with the backward pass, one parameter bucket at a time.

The backward pass reaches the last layers first. Once all gradients of a bucket are ready, the
optimizer steps that bucket and its exchange starts, while earlier layers are still computing.

All exchanges finish in `step`, before the next forward pass. Overlapping them with that pass would
gain little, because the first layers are needed first but sent last, and code that reads the
parameters between steps would see stale values.

Shape letters: P parameters.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import nn
from torch.distributed import ProcessGroup
from torch.utils.hooks import RemovableHandle

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import find_fsdp_modules
from mlscale.decentral.exchange.buckets import assign_buckets
from mlscale.decentral.exchange.mixer import ExchangeHandle
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName
from mlscale.decentral.user_loop.checks import check_samples, unwrap_optimizer
from mlscale.decentral.user_loop.gradient_trackers import StaleGradientTracker
from mlscale.supervised.training.tensor_ops import get_version

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from mlscale.decentral.user_loop.topology import GraphChoice

DEFAULT_BUCKET_BYTES = 8_000_000
OVERLAPPED_ALGORITHM = "atc"


class OverlappedGossip(Gossip):
    """Adapt-then-combine gossip that overlaps with the backward pass. It matches `Gossip` bitwise.

    Parameters are updated during `backward()`, so gradients cannot be clipped, unscaled or
    otherwise modified afterward. Each step has one backward pass; run any others inside
    `accumulate`. If the model's inputs require gradients, e.g. a generator's outputs, the loss may
    belong to another model, so updates are deferred to `step`.

    The optimizer's `step` is called once per bucket. This suits optimizers that update each tensor
    independently, as all built-in ones do. With `Gossip`, the awc algorithm also overlaps its
    exchange.

    Args:
        algorithm: Must be "atc". The other arguments are those of `Gossip`.
        bucket_bytes: Maximum size of a parameter bucket.

    Raises:
        UserError: The algorithm is not "atc", the model is sharded, the optimizer is a
            framework's wrapper, or `Gossip` rejects the arguments.

    Example:
        With `torchrun --nproc-per-node 2`:

        >>> from mlscale.decentral import OverlappedGossip
        >>> dist.init_process_group("gloo")
        >>> model = nn.ParameterDict({"weight": torch.ones(1)})
        >>> gossip = OverlappedGossip(model, torch.optim.SGD(model.parameters(), lr=0.5))
        >>> (model.weight * dist.get_rank()).backward()  # starts the update and the exchange
        >>> gossip.step()  # waits for them
        >>> model.weight.item()
        0.75
    """

    optimizer: torch.optim.Optimizer

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        graph: GraphChoice = "exp",
        algorithm: str = OVERLAPPED_ALGORITHM,
        weights: WeightingRuleName = "default",
        form: MixingFormName = "plain",
        steps_per_epoch: int | None = None,
        dispersion_interval: int | None = None,
        seed: int = 0,
        broadcast: bool = True,
        group: ProcessGroup | DeviceMesh | None = None,
        bucket_bytes: int = DEFAULT_BUCKET_BYTES,
    ) -> None:
        if algorithm != OVERLAPPED_ALGORITHM:
            raise UserError(
                f"OverlappedGossip supports only algorithm 'atc', got {algorithm!r}",
                "use Gossip; its awc algorithm also overlaps communication with computation",
            )
        if find_fsdp_modules(model):
            raise UserError(
                "OverlappedGossip does not support FSDP",
                "use Gossip; its awc algorithm also overlaps communication with computation",
            )
        if isinstance(optimizer, list | tuple):
            raise UserError(
                "OverlappedGossip does not support a list of optimizers",
                "use Gossip; its awc algorithm also overlaps communication with computation",
            )
        if unwrap_optimizer(optimizer) is not optimizer:  # it would step all buckets each time
            raise UserError(
                f"OverlappedGossip cannot step single buckets of a {type(optimizer).__name__}, "
                "which wraps another optimizer",
                "use Gossip; its awc algorithm also overlaps communication with computation",
            )
        super().__init__(
            model,
            optimizer,
            graph=graph,
            algorithm=algorithm,
            weights=weights,
            form=form,
            steps_per_epoch=steps_per_epoch,
            dispersion_interval=dispersion_interval,
            seed=seed,
            broadcast=broadcast,
            group=group,
        )
        self._steps.guard.hint = (
            "call gossip.step() instead; if a trainer calls optimizer.step(), use Gossip and its "
            "attach()"
        )
        # Group the parameters into buckets, starting at the last layer.
        flat = self._parts.flat
        sizes = [item.numel() for item in flat.parameters]
        self._buckets = assign_buckets(sizes, max(1, bucket_bytes // flat.x.element_size()))
        self._bucket_index = {
            tensor_index: index
            for index, item in enumerate(self._buckets)
            for tensor_index in item.tensors
        }
        self._bucket_views = [flat.x[bucket.part] for bucket in self._buckets]
        # Track when each gradient is ready, and whether it is stale.
        self._accumulates = self._defers = False
        self._stale_tracker = StaleGradientTracker(flat.parameters)
        self._reset()
        self._steps.hooks.append(_register_defer_hook(self))
        for tensor_index, parameter in enumerate(flat.parameters):
            hook = _GradientReadyHook(self, tensor_index)
            self._steps.hooks.append(
                parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
            )

    def _reset(self) -> None:
        self._versions: dict[int, int | None] = {}
        self._ready: set[int] = set()
        self._missing = [len(bucket.tensors) for bucket in self._buckets]
        self._stepped = [False] * len(self._buckets)
        self._waits: list[ExchangeHandle] = []

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Only accumulate gradients in the block. Run the step's last backward pass outside it."""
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
        samples: float | None = None,
    ) -> None:
        """Step and send the remaining buckets, and wait for all exchanges.

        Args:
            closure: Not supported.
            scaler: Not supported, because parameters are updated before gradients can be unscaled.
            max_grad_norm: Not supported, because parameters are updated before the norm is known.
            samples: Not supported, because atc does not weight the replicas.

        Raises:
            UserError: Gradients are stale or were modified after the backward pass, or an
                unsupported argument was passed.
            MissingRankError: A rank exited or timed out.
        """
        if scaler is not None:
            raise UserError(
                "OverlappedGossip does not support GradScaler: it steps before gradients can be "
                "unscaled",
                "train in bfloat16, which needs no scaler, or use Gossip",
            )
        if max_grad_norm is not None:
            raise UserError(
                "OverlappedGossip does not support max_grad_norm: it steps before the global "
                "gradient norm is known",
                "use Gossip, or disable gradient clipping",
            )
        if samples is not None:
            check_samples(samples, OVERLAPPED_ALGORITHM)
        self._steps.check_can_step(closure)
        self._parts.mean.statistics.record_step()
        self._check_gradients()
        with torch.no_grad():
            for index in range(len(self._buckets)):
                if not self._stepped[index]:
                    self._step_bucket(index)
        self._finish()

    def attach(self, *, max_grad_norm: float | None = None) -> NoReturn:
        """Reject a trainer, which may accumulate, unscale or clip gradients before it steps."""
        raise UserError(
            "OverlappedGossip does not support attach(): it steps during backward()",
            "use Gossip; its awc algorithm also overlaps communication with computation",
        )

    def check_accumulation(self) -> None:
        """Reject `Batching`, which needs the gradients before the parameters change."""
        raise UserError(
            "Batching does not support OverlappedGossip, which steps during backward()",
            "use Gossip",
        )

    def shadow(self) -> None:
        """Take part in a step after running out of data: the model is averaged but not trained."""
        with self._uneven.as_shadow():
            self._stepped = [True] * len(self._buckets)
            self._finish()

    def _finish(self) -> None:
        """Send the remaining buckets, and wait for all exchanges."""
        with torch.no_grad():
            self._send_ready()
            self._parts.stepper.topology.check_ranks_agree()
            self._parts.stepper.topology.measure_dispersion(self._steps.begin().step)
            for part, wait in zip(self._bucket_views, self._waits, strict=True):
                wait(into=part)
            self._steps.begin().step += 1
            self._parts.stepper.end_step()
        self._defers = False
        self._stale_tracker.mark_used()
        self._reset()

    def mark_gradient_ready(self, number: int) -> None:
        """Record that the gradient of parameter `number` is ready, and step its bucket if complete.

        Raises:
            UserError: The parameter was already stepped, or its gradient was accumulated onto a
                stale one.
        """
        self._stale_tracker.mark_accumulated(number)
        if self._accumulates or self._defers:
            return
        if number in self._ready:
            raise UserError(
                "a parameter received a second gradient before gossip.step(), after it was "
                "already updated",
                "run all but the last backward pass inside `with gossip.accumulate():`; "
                "activation checkpointing of a reused layer needs use_reentrant=False",
            )
        if self._stale_tracker.is_stale(number):
            raise _make_stale_gradient_error()
        self._ready.add(number)
        index = self._bucket_index[number]
        self._missing[index] -= 1
        if not self._missing[index]:
            with torch.no_grad():
                self._step_bucket(index)
                self._send_ready()

    def _step_bucket(self, index: int) -> None:
        """Run the optimizer step on the parameters of one bucket only."""
        self._parts.flat.restore_views()
        params = [
            self._parts.flat.parameters[tensor_index]
            for tensor_index in self._buckets[index].tensors
        ]
        param_ids = set(map(id, params))
        groups = self.optimizer.param_groups
        bucket_groups = [
            {**group, "params": [param for param in group["params"] if id(param) in param_ids]}
            for group in groups
        ]
        try:
            self.optimizer.param_groups = [group for group in bucket_groups if group["params"]]
            with self._steps.guard.allow_step():
                self.optimizer.step()
        finally:
            self.optimizer.param_groups = groups
        self._stepped[index] = True
        for tensor_index in self._buckets[index].tensors:
            gradient = self._parts.flat.parameters[tensor_index].grad
            self._versions[tensor_index] = None if gradient is None else get_version(gradient)

    def _send_ready(self) -> None:
        """Start the exchanges of stepped buckets, in the same order on all ranks."""
        self._steps.enter()
        step = self._steps.begin().step
        while len(self._waits) < len(self._buckets) and self._stepped[len(self._waits)]:
            self._waits.append(self._parts.mixer.start(self._bucket_views[len(self._waits)], step))

    def _check_gradients(self) -> None:
        """Raise `UserError` if a gradient is stale or was modified after its bucket was stepped."""
        for index, bucket in enumerate(self._buckets):
            if not self._stepped[index] and any(map(self._stale_tracker.is_stale, bucket.tensors)):
                raise _make_stale_gradient_error()
            for tensor_index in bucket.tensors if self._stepped[index] else ():
                gradient = self._parts.flat.parameters[tensor_index].grad
                if gradient is not None and get_version(gradient) != self._versions[tensor_index]:
                    raise UserError(
                        "gradients were modified after backward(), e.g. by clipping, but "
                        "OverlappedGossip had already updated the parameters",
                        "use Gossip, or disable gradient clipping",
                    )


def _make_stale_gradient_error() -> UserError:
    return UserError(
        "stale gradients from an earlier step or another loss would be included in this update",
        "call optimizer.zero_grad() before the backward pass",
    )


def _register_defer_hook(gossip: OverlappedGossip) -> RemovableHandle:
    """Defer updates to `step` if the model's inputs require gradients.

    The hook uses weak references, so the model can still be copied and garbage-collected.
    """
    gossip_ref = weakref.ref(gossip)
    model = weakref.ref(gossip.model)

    def check_inputs(module: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        instance = gossip_ref()
        if instance and module is model() and torch.is_grad_enabled():
            arguments = (*inputs, *kwargs.values())
            instance._defers = any(torch.is_tensor(arg) and arg.requires_grad for arg in arguments)

    return gossip.model.register_forward_pre_hook(check_inputs, with_kwargs=True)


class _GradientReadyHook:
    """A gradient hook that notifies `OverlappedGossip` when a parameter's gradient is ready."""

    def __init__(self, gossip: OverlappedGossip, number: int) -> None:
        self._gossip = gossip
        self._number = number

    def __call__(self, parameter: Any) -> None:
        self._gossip.mark_gradient_ready(self._number)
