"""`Gossip`: decentralized training in a custom loop, for any model and torch optimizer.

torch.distributed.init_process_group("gloo")
gossip = Gossip(model, optimizer, graph="exp")
...
loss.backward()
gossip.step()  # replaces optimizer.step()

If a trainer calls `optimizer.step()`, call `gossip.attach()` once instead.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Joinable, JoinHook

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import Sharding, find_sharding
from mlscale.decentral.algorithms.base import Algorithm
from mlscale.decentral.algorithms.registry import (
    find_algorithm,
    get_algorithm_name,
    may_combine_elements,
)
from mlscale.decentral.algorithms.shard_guard import DECLARATION_HINT, describe_sharding
from mlscale.decentral.algorithms.sync_options import SyncDtype, SyncOptions
from mlscale.decentral.exchange.mixer import TrafficStats
from mlscale.decentral.exchange.replicas import resolve_gossip_group
from mlscale.decentral.exchange.sharded import check_sharding_supported
from mlscale.decentral.graphs.names import MixingFormName, WeightingRuleName
from mlscale.decentral.user_loop.attached_step import TrainerAttachment
from mlscale.decentral.user_loop.checks import (
    check_model_supported,
    check_optimizer_supported,
    check_process_group,
    check_samples,
    check_several_optimizers,
    check_sync_options,
    unwrap_optimizer,
)
from mlscale.decentral.user_loop.consensus import (
    compute_mean_scalars,
    compute_mean_state,
    finish_training,
    measure_disagreement,
    use_mean_model,
)
from mlscale.decentral.user_loop.join import ShadowJoinHook, UnevenInputs
from mlscale.decentral.user_loop.optimizers import list_optimizers
from mlscale.decentral.user_loop.parts import assemble_parts
from mlscale.decentral.user_loop.steps import LoopSteps
from mlscale.decentral.user_loop.topology import LoopTopology

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from mlscale.decentral.user_loop.topology import GraphChoice

_WRAPPED_MODULES: weakref.WeakSet[nn.Module] = weakref.WeakSet()


class Gossip(Joinable):
    """Steps an optimizer and averages the model with those of neighboring ranks.

    All ranks must construct it with the same arguments and call `step` together. Rank 0's
    parameters and buffers are broadcast first. The parameters become views of one flat tensor, and
    the set of trainable parameters is fixed from then on. Ranks that make different calls get a
    `UserError`.

    If FSDP2 (`fully_shard`) has sharded the model over a 1-D mesh, the ranks of that mesh form one
    replica, and each rank exchanges only its shards.

    `optimizer.step()` raises `UserError` from then on, unless `attach` has made it take the steps.

    If the model is wrapped in `DistributedDataParallel` (DDP) over ranks of the gossip group, pass
    it with the wrapper, which then stops communicating. DDP over other ranks, e.g. within a
    machine, keeps working. The `Trainer` classes of Transformers and Lightning wrap the model only
    once training starts, so use `mlscale.decentral.integrations` for them.

    Args:
        model: The model on its device. All parameters must have the same floating-point dtype.
        optimizer: Any torch optimizer that needs no closure, or a list of them that step
            together. Learning rate schedulers are supported.
        graph: A topology name for `make_graph`, a custom `Graph` with one round per step, or a
            function, which may be given as `FILE.py:FUNCTION`. The function takes the number of
            replicas and any of `step`, `epoch` and `dispersion`, and returns a name, edges or a
            matrix. It is called up to 1,000 steps in advance, and again from step 0 on resuming.
        algorithm: A built-in name, an `Algorithm` subclass, `FILE.py:CLASS` or `module:CLASS`.
        weights: The weighting rule of the mixing matrix. See `make_graph`.
        form: The form of the mixing matrix. See `make_graph`.
        steps_per_epoch: The optimizer steps per epoch, for a graph function that takes `epoch`.
        dispersion_interval: Steps between the gathers of tensor norms, for a graph function that
            takes `dispersion`. Default: `steps_per_epoch`.
        codec: The compression operator of CHOCO-SGD. Default: top-k.
        inner_steps: Steps between global averages in local, pga and diloco. Default: 16, 16 and 32.
        outer_lr: Learning rate of DiLoCo's outer optimizer. Default: 0.7.
        outer_momentum: Momentum of DiLoCo's outer optimizer. Default: 0.9.
        sync_dtype: The dtype in which local and diloco send their updates, with error feedback.
        overlap_sync: Whether they synchronize fragments of the model while training continues.
        round_seconds: Ends their rounds after this time instead of after `inner_steps`. Ranks then
            take any number of steps.
        seed: The seed of random topologies and stochastic rounding. It must be equal on all ranks.
        broadcast: Whether to initialize all ranks with rank 0's model.
        group: The process group or 1-D device mesh to gossip in, with one rank per replica.
            Default: all ranks, or with FSDP all ranks that hold the same shard.

    Raises:
        UserError: There is no process group, the model is already wrapped, or the arguments are
            incompatible.

    Example:
        With `torchrun --nproc-per-node 2`, the gradients are 0 and 1, and their mean is applied:

        >>> from mlscale.decentral import Gossip
        >>> dist.init_process_group("gloo")
        >>> model = nn.ParameterDict({"weight": torch.ones(1)})
        >>> gossip = Gossip(model, torch.optim.SGD(model.parameters(), lr=0.5), graph="exp")
        >>> (model.weight * dist.get_rank()).backward()
        >>> gossip.step()  # replaces optimizer.step()
        >>> model.weight.item()
        0.75
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        *,
        graph: GraphChoice = "exp",
        algorithm: str | type[Algorithm] = "atc",
        weights: WeightingRuleName = "default",
        form: MixingFormName = "plain",
        steps_per_epoch: int | None = None,
        dispersion_interval: int | None = None,
        codec: str | None = None,
        inner_steps: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        sync_dtype: SyncDtype = "float32",
        overlap_sync: bool = False,
        round_seconds: float | None = None,
        seed: int = 0,
        broadcast: bool = True,
        group: dist.ProcessGroup | DeviceMesh | None = None,
    ) -> None:
        # Validate the arguments.
        check_process_group()
        super().__init__()
        algorithm_class = find_algorithm(algorithm)
        sync = SyncOptions(sync_dtype, overlap_sync, round_seconds)
        sharding = find_sharding(model)
        name = get_algorithm_name(algorithm_class)
        check_sync_options(sync, name, inner_steps, is_sharded=sharding is not None)
        _check_model(model, algorithm_class, sharding)
        optimizers = list_optimizers(optimizer)
        if len(optimizers) > 1:
            check_several_optimizers(name, algorithm_class)
        for item in optimizers:
            check_optimizer_supported(item, model, name, algorithm_class)
        gossip_group = resolve_gossip_group(group, model, sharding)
        topology = LoopTopology(
            graph,
            algorithm_class,
            gossip_group,
            weights=weights,
            form=form,
            seed=seed,
            steps_per_epoch=steps_per_epoch,
            dispersion_interval=dispersion_interval,
        )

        # Flatten the parameters, and broadcast those of rank 0.
        self.model = model
        self.optimizer = optimizer
        self._parts = assemble_parts(
            model,
            algorithm_class,
            topology,
            sync=sync,
            sharding=sharding,
            group=gossip_group,
            seed=seed,
            broadcast=broadcast,
            settings={
                "codec": codec,
                "inner_steps": inner_steps,
                "outer_lr": outer_lr,
                "outer_momentum": outer_momentum,
            },
        )
        self.monitor = self._parts.mixer.monitor
        self._uneven = UnevenInputs(self, self._parts)
        self._steps = LoopSteps(self._parts, optimizers, self._uneven)
        self._attachment = TrainerAttachment(self._steps)
        self._register_hooks()
        _WRAPPED_MODULES.update(model.modules())

    def _register_hooks(self) -> None:
        self._steps.register_hooks()

    @property
    def traffic(self) -> TrafficStats:
        """Cumulative bytes sent and seconds spent waiting for communication."""
        return self._parts.mixer.traffic

    def step(
        self,
        closure: None = None,
        *,
        scaler: torch.amp.GradScaler | None = None,
        max_grad_norm: float | None = None,
        samples: float | None = None,
    ) -> None:
        """Step the optimizer with the current gradients, and average with the neighbors.

        Args:
            closure: Not supported. It exists for compatibility with `Optimizer.step`.
            scaler: The gradient scaler, if the loss was scaled. If it skips the step because of
                infinite gradients, the model is still averaged.
            max_grad_norm: Clipping threshold for this replica's gradient. With allreduce it applies
                to the averaged gradient, as with DistributedDataParallel.
            samples: The number of examples in this step. With local and diloco, each replica is
                weighted by its examples in the round. Default: by its steps.

        Raises:
            UserError: A closure was passed, the model was moved, `attach` was called, or the
                algorithm does not support scaled or sparse gradients or `samples`, or another rank
                has made a different call.
            MissingRankError: A rank exited or timed out.
        """
        if self._attachment.is_active:
            raise UserError(
                "gossip.step() was called after gossip.attach(), so each step would be taken twice",
                "remove gossip.step(), because optimizer.step() now averages the replicas",
            )
        self._steps.prepare(closure, is_scaled=scaler is not None, method="step")
        if samples is not None:
            samples = check_samples(samples, self._parts.name)
            self._uneven.has_samples = True
        if scaler is not None and max_grad_norm is not None:
            for optimizer in self._steps.optimizers:
                scaler.unscale_(optimizer)
        self._steps.take(partial(self._steps.update, scaler), max_grad_norm, samples)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients with each optimizer's `zero_grad`."""
        for optimizer in self._steps.optimizers:
            optimizer.zero_grad(set_to_none=set_to_none)

    def attach(self, *, max_grad_norm: float | None = None) -> Self:
        """Make `optimizer.step()` also average with the neighbors, for a trainer that calls it.

        This lasts until `release`, and replaces the calls of `step`. The trainer may wrap the
        optimizer, pass it a closure, or use a `GradScaler`. Of several optimizers, it must step
        each once per step, without a closure. The replicas are averaged after the last one.

        Args:
            max_grad_norm: See `step`.

        Returns:
            This object.

        Raises:
            UserError: The model was released, or rounds are timed.
        """
        if self._steps.is_released:
            raise UserError("cannot attach a Gossip whose model was released")
        if self._parts.sync.round_seconds is not None:
            raise UserError(
                "attach() does not support round_seconds: a trainer's ranks step together",
                "use inner_steps",
            )
        self._attachment.attach(max_grad_norm)
        self._parts.calls.step_name = "optimizer.step()"
        return self

    def finish(self) -> None:
        """End training, and leave the mean of the replicas in the model. All ranks must call this.

        It first completes the exchanges of `overlap_sync` or a custom algorithm. With timed rounds,
        this rank takes part in the others' rounds until all have called it.

        Raises:
            UserError: This is called inside `use_mean`, or another rank has made a different call.
        """
        finish_training(self._parts)

    def check_accumulation(self) -> None:
        """Check that `Batching` can accumulate gradients for `step_accumulated`.

        Raises:
            UserError: This is called inside `join` or after `attach`, or rounds are timed.
        """
        if self._attachment.is_active:
            raise UserError("Batching takes the steps itself", "remove gossip.attach()")
        if self._parts.sync.round_seconds is not None:
            raise UserError("Batching does not support round_seconds: its ranks step together")
        if self.is_joining:
            raise UserError(
                "Batching does not support gossip.join()",
                "on a rank without data, call batching.step(samples=0)",
            )

    def step_accumulated(self, max_grad_norm: float | None) -> None:
        """Like `step`, for gradients that `Batching` accumulated and wrote to `.grad`."""
        self._steps.accept_modified_gradients()
        self.step(max_grad_norm=max_grad_norm)

    def mean_scalars(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each value across replicas. All ranks must call this together."""
        return compute_mean_scalars(self._parts, values)

    @contextmanager
    def join(self) -> Iterator[None]:
        """Allow ranks to take different numbers of steps in the block (uneven inputs).

        A rank that leaves the block keeps taking part in the other ranks' exchanges until all have
        left. To combine this with other joinables, use PyTorch's `Join([gossip, ...])`.

        Raises:
            MissingRankError: A rank exited or timed out.
        """
        with self._uneven.join(self.join_hook()):
            yield

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Return the hook that PyTorch's `Join` runs on a rank that is out of data."""
        return ShadowJoinHook(self.shadow, self.settle)

    @property
    def is_joining(self) -> bool:
        """Whether this is inside `join`, or inside PyTorch's `Join` if torch exposes that."""
        return self._uneven.is_joining

    @property
    def join_device(self) -> torch.device:
        """The device on which PyTorch's `Join` counts the active ranks."""
        return self._parts.flat.x.device

    @property
    def join_process_group(self) -> Any:
        """The process group that PyTorch's `Join` uses."""
        return self._parts.group or dist.group.WORLD

    def shadow(self) -> None:
        """Take part in a step after running out of data: the model is averaged but not trained.

        With allreduce, this rank applies the averaged gradient, so that it stays in sync.
        """
        steps = self._steps
        with self._uneven.as_shadow():
            for parameter in self._parts.flat.parameters:
                parameter.grad = None
            if not self._parts.algorithm_class.averages_gradients:
                steps.take(lambda: None, samples=0 if self._uneven.has_samples else None)
            elif self._attachment.is_active:
                for optimizer in steps.optimizers:
                    unwrap_optimizer(optimizer).step()
            else:
                steps.take(steps.update)

    def announce(self) -> None:
        """Notify ranks without data that a step starts. This does nothing outside a join."""
        self._uneven.announce()

    def settle(self, *, is_last: bool) -> None:
        """Finalize a `join` block. With allreduce, broadcast the last active rank's model."""
        self._uneven.settle(is_last=is_last)

    def mean_state(self, batches: Iterable[Any] | None = None) -> dict[str, Any]:
        """Return the state dict of the model averaged over all replicas. All ranks must call this.

        It averages parameters and normalization statistics, and has rank 0's other buffers. With
        local and diloco, the batch norm statistics are recomputed from the latest training inputs.
        The model itself is not modified, and only frozen parameters that have never changed share
        its memory. With FSDP, the parameters are sharded like the model's.

        Args:
            batches: Training batches of this rank, e.g. its data loader, on which to recompute the
                batch norm statistics instead. Each is a tensor, `(*inputs, targets)` or a dict.
                Layers that train in eval mode are skipped.

        Raises:
            UserError: There are no batches for the statistics, `batches` is given with FSDP, or
                another rank has made a different call.
        """
        return compute_mean_state(self._parts, batches)

    @contextmanager
    def use_mean(self, batches: Iterable[Any] | None = None) -> Iterator[None]:
        """Make the model compute with `mean_state(batches)` in a block, to evaluate or save it.

        All ranks must enter the block. Afterward, each has its replica again, except in the tensors
        that it has changed in the block and not restored.

        Raises:
            UserError: The model is sharded with FSDP, or `mean_state` would raise.
        """
        with use_mean_model(self._parts, batches):
            yield

    def disagreement(self) -> float:
        """Return the consensus distance, (1/n) sum_i ||x_i - mean||^2. All ranks must call this."""
        return measure_disagreement(self._parts)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's gossip state, to be saved with the model and optimizer states."""
        return self._parts.checkpointer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, after the model's state. All ranks must call this.

        Raises:
            UserError: The state belongs to another algorithm, rank or model, the ranks' states are
                from different steps or runs, the graph file or function has changed, or a step is
                in progress.
        """
        self._parts.checkpointer.load_state_dict(state)
        self._steps.may_be_resumed_alone = False

    def release(self) -> None:
        """Detach the model, to train it locally or wrap it in a new `Gossip`.

        Raises:
            UserError: A step is in progress.
        """
        if self._parts.stepper.is_in_step:
            raise UserError(
                "cannot release the model while a step is in progress",
                "call release() directly after step()",
            )
        if self._parts.mean.statistics.inputs is not None:
            self._parts.mean.statistics.inputs.release()
        self._parts.calls.release()
        self._steps.release()
        self._attachment.release()
        for module in self.model.modules():
            _WRAPPED_MODULES.discard(module)


def _check_model(
    model: nn.Module, algorithm_class: type[Algorithm], sharding: Sharding | None
) -> None:
    if sharding is not None:
        check_sharding_supported(model, sharding)
        # `ShardGuard` cannot detect e.g. a result that depends on `len(x)`.
        if may_combine_elements(algorithm_class):
            message = f"{describe_sharding(algorithm_class.__name__)}; {DECLARATION_HINT}"
            warnings.warn(message, stacklevel=3)
    check_model_supported(model)
    if any(module in _WRAPPED_MODULES for module in model.modules()):
        raise UserError(
            "the model is already wrapped by a Gossip instance",
            "reuse that instance, or call its release() first",
        )
