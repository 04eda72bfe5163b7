"""Gossip as a Lightning strategy.

    trainer = Trainer(devices=4, strategy=GossipStrategy(algorithm="diloco"))

Lightning is published as `lightning.pytorch` and as `pytorch_lightning`, and each `Trainer` accepts
only its own package's strategies. `GossipStrategy` belongs to the first, unless only the second is
imported or installed when this module is imported.
"""

from __future__ import annotations

import copy
import sys
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from torch.optim import Optimizer

from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.integrations.lightning_checkpoints import (
    REPLICAS_KEY,
    add_replicas,
    capture_rank_state,
    restore_rng,
)
from mlscale.decentral.integrations.lightning_signals import DeferredSignals
from mlscale.decentral.integrations.options import (
    add_epoch_length,
    needs_epoch_length,
    split_options,
)
from mlscale.decentral.integrations.replica import Replica
from mlscale.decentral.integrations.replica_state import NO_REPLICAS_WARNING, check_num_replicas
from mlscale.decentral.user_loop.hints import show_hints


def _import_lightning() -> Any:
    prefers_standalone = "pytorch_lightning" in sys.modules and "lightning" not in sys.modules
    if prefers_standalone or (not find_spec("lightning") and find_spec("pytorch_lightning")):
        return import_module("pytorch_lightning")
    return import_module("lightning.pytorch")


pl = _import_lightning()

UNSUPPORTED_CALLBACKS = {
    "BaseFinetuning": "it unfreezes parameters during training, but the averaged ones are fixed",
    "StochasticWeightAveraging": "checkpoints would keep the weight average of only one replica",
    "WeightAveraging": "checkpoints would keep the weight average of only one replica",
}
"""The reason for each base class."""
EPOCH_HOOKS = ("on_train_epoch_end", "on_train_epoch_start")
DDP_ARGUMENTS = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period")
MISMATCH_HINT = (
    "all ranks must take the same number of steps, and evaluate and save together; a hook can use "
    "the model on one rank alone during validation, in on_train_epoch_end and in on_train_end"
)


class GossipStrategy(pl.strategies.DDPStrategy):  # type: ignore[misc,name-defined]
    """A Lightning strategy that trains one replica per process with `Gossip`, instead of with DDP.

    It needs automatic optimization. Validation, a checkpoint's `state_dict` and the hooks at the
    end of an epoch use the mean of the replicas, which is also the module's state from
    `on_train_end` on. Checkpoints include every replica. The loggers receive `sent_bytes`, and
    `consensus_distance` at each validation.

    It is a strategy of the `Trainer`. With Fabric, use `Gossip.attach` after `fabric.setup`.

    Args:
        **kwargs: Keyword arguments of `Gossip` except `group` and `round_seconds`, and those of
            `DDPStrategy` that concern processes, e.g. `timeout` and `start_method`.

    Raises:
        UserError: An argument is invalid or configures DDP.

    Example:
        With `torchrun --nproc-per-node 2`, the gradients are 0 and 1:

        >>> import lightning
        >>> from mlscale.decentral.integrations.lightning import GossipStrategy
        >>> class Module(lightning.LightningModule):
        ...     def __init__(self):
        ...         super().__init__()
        ...         self.weight = nn.Parameter(torch.ones(1))
        ...
        ...     def training_step(self, batch):
        ...         return self.weight * self.global_rank
        ...
        ...     def configure_optimizers(self):
        ...         return torch.optim.SGD(self.parameters(), lr=0.5)
        >>> strategy = GossipStrategy(algorithm="local", inner_steps=8)
        >>> trainer = lightning.Trainer(
        ...     accelerator="cpu", devices=2, strategy=strategy, max_steps=1, barebones=True
        ... )
        >>> module = Module()
        >>> trainer.fit(module, [0])
        >>> module.weight.item()  # the mean of 1.0 and 0.5
        0.75
    """

    strategy_name = "gossip"

    @show_hints()
    def __init__(self, **kwargs: Any) -> None:
        self._gossip_options, kwargs = split_options(kwargs)
        super().__init__(**kwargs)
        unused = [*self._ddp_kwargs, *(name for name in DDP_ARGUMENTS if name in kwargs)]
        if unused:
            raise UserError(
                f"GossipStrategy does not use DDP, and has no option {unused[0]!r}",
                "remove the argument, or check its spelling; unused parameters need no option",
            )
        self._replica: Replica | None = None
        self._loaded_state: dict[str, Any] | None = None  # until training resumes from it
        self._final_state: dict[str, Any] | None = None  # for checkpoints after fit()
        self._signals: DeferredSignals | None = None
        self._setup_scope = ExitStack()  # overrides that last until `teardown`
        self._fit_scope = ExitStack()  # those that last as long as the replica

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    @show_hints()
    def setup(self, trainer: Any) -> None:
        """Set up as `DDPStrategy` does, with a replica in place of the DDP wrapper."""
        if trainer.state.fn != "fit":
            super().setup(trainer)
            return
        _check_supported(trainer)
        super().setup(trainer)
        signals = DeferredSignals(trainer, self._setup_scope, self._end_training)
        self._setup_scope.enter_context(override_attribute(self, "_signals", signals))
        if not needs_epoch_length(self._gossip_options):  # it is known in `on_train_start`
            self._build_replica()

    @show_hints()
    def _build_replica(self) -> None:
        self._fit_scope.close()
        self._final_state = None
        has_scaler = getattr(self.precision_plugin, "scaler", None) is not None
        (optimizer,) = self.optimizers
        trainer = self._trainer
        options = add_epoch_length(
            self._gossip_options, trainer.num_training_batches, trainer.accumulate_grad_batches
        )
        replica = Replica(self.model, optimizer, options, has_scaler=has_scaler, hint=MISMATCH_HINT)
        # After an exception, the other ranks may never take part in a mean.
        replica.mean.is_interrupted = lambda: bool(trainer.interrupted)
        self._fit_scope.callback(replica.release)
        self._fit_scope.enter_context(override_attribute(self, "_replica", replica))
        self._extend_loops(replica)
        if self._signals is not None:
            self._signals.connect(replica, self._fit_scope)
        if self._loaded_state is not None:
            replica.state.load_state_dict(self._loaded_state.pop("replica"), may_be_edited=True)

    def configure_ddp(self) -> None:
        """Leave the model unwrapped."""

    def _extend_loops(self, replica: Replica) -> None:
        """Swap in the mean before the script's hooks, which Lightning calls before a strategy's."""
        fit_loop = self._trainer.fit_loop
        epoch_loop = fit_loop.epoch_loop

        def precede(loop: Any, name: str, action: Callable[[], None]) -> None:
            method = getattr(loop, name)

            def act_and_call(*args: Any, **kwargs: Any) -> Any:
                action()
                return method(*args, **kwargs)

            self._fit_scope.enter_context(override_attribute(loop, name, act_and_call))

        precede(epoch_loop.val_loop, "run", partial(replica.mean.offer, "validation"))
        precede(fit_loop, "on_advance_end", partial(self._end_epoch, replica))
        precede(fit_loop, "on_run_end", self._end_training)
        optimization = epoch_loop.automatic_optimization
        train = replica.mean.keep_replica()(optimization.run)
        self._fit_scope.enter_context(override_attribute(optimization, "run", train))

    def _end_epoch(self, replica: Replica) -> None:
        """Swap in the mean if the script has a hook between two epochs."""
        owners = [self.lightning_module, *self._trainer.callbacks]
        hooks = [getattr(owner, name) for owner in owners for name in EPOCH_HOOKS]
        packages = {getattr(hook, "__module__", "").partition(".")[0] for hook in hooks}
        is_needed = bool(packages - {pl.__name__.partition(".")[0]})
        replica.mean.offer("the end of an epoch", is_needed=is_needed)

    def on_train_start(self) -> None:
        """Restore the random state, which Lightning's checkpoints lack."""
        # `setup` has waited for the epoch's length, or a learning rate finder has run the loop.
        if self._replica is None:
            self._build_replica()
        state, self._loaded_state = self._loaded_state, None
        if state is None:
            return
        restore_rng(state, self.root_device)
        fit_loop = self._trainer.fit_loop
        loop = fit_loop.epoch_loop
        start_epoch = loop.on_run_start

        # Lightning has already created the first iterator, with other random numbers and before
        # setting the sampler's epoch, so it must be created again.
        def start_resumed_epoch(fetcher: Any) -> None:
            loader_states = state.pop("loaders", None)
            is_at_epoch_start = not loop.batch_progress.current.ready
            if is_at_epoch_start:
                if loop.restarting or fit_loop.is_resuming:
                    _clear_sampler_positions(fit_loop._combined_loader.flattened)
                    iter(fetcher)
            elif loader_states:
                fit_loop._combined_loader._load_state_dicts(loader_states)
                iter(fetcher)
                restore_rng(state, self.root_device)  # `iter` has used random numbers.
            start_epoch(fetcher)

        self._fit_scope.enter_context(override_attribute(loop, "on_run_start", start_resumed_epoch))

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Begin a step of the algorithm, and run the module's `training_step`."""
        if self._replica is not None:
            self._replica.begin_step()
        return super().training_step(*args, **kwargs)

    def optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any], *args: Any, **kwargs: Any
    ) -> Any:
        """Step the optimizer, whose closure computes and clips the gradients, and then mix."""
        replica = self._replica
        if replica is None:
            return super().optimizer_step(optimizer, closure, *args, **kwargs)
        module = self.lightning_module
        clip = module.configure_gradient_clipping
        num_calls = 0

        def compute_gradients() -> Any:
            nonlocal num_calls
            num_calls += 1
            if num_calls > 1:
                raise UserError("gossip does not support several loss evaluations per step")
            loss = closure()
            replica.reduce_gradients()
            return loss

        # With every precision plugin, clipping is the last hook before the update.
        def clip_and_prepare(*clip_args: Any, **clip_kwargs: Any) -> None:
            clip(*clip_args, **clip_kwargs)
            replica.before_optimizer_step()

        with override_attribute(module, "configure_gradient_clipping", clip_and_prepare):
            output = super().optimizer_step(optimizer, compute_gradients, *args, **kwargs)
        replica.after_optimizer_step()
        interval = self._trainer.log_every_n_steps
        num_steps = self._trainer.global_step + 1
        if interval and num_steps % interval == 0:
            self._log_metrics(replica, num_steps - 1)
        return output

    def _log_metrics(self, replica: Replica, step: int) -> None:
        for logger in self._trainer.loggers:
            logger.log_metrics(replica.get_metrics(), step=step)

    def on_validation_start(self) -> None:
        """Validate the mean model, also of what the script's hooks have just written."""
        if self._replica is not None:
            self._replica.mean.offer("validation")
            if not self._trainer.sanity_checking:
                self._log_metrics(self._replica, max(0, self._trainer.global_step - 1))

    def _end_training(self) -> None:
        """Leave the mean in the module."""
        if (replica := self._replica) is not None:
            replica.mean.offer("the end of training")
            state = self._final_state = capture_rank_state(replica)
            replica.end_training("the end of training")
            state["replica"]["mean_digests"] = replica.state.describe_model()
            self._log_metrics(replica, max(0, self._trainer.global_step - 1))
        self._fit_scope.close()

    def teardown(self) -> None:
        """Release the module, also after an error."""
        self._fit_scope.close()
        self._setup_scope.close()
        self._loaded_state = None
        super().teardown()

    def lightning_module_state_dict(self) -> Any:
        """Return the state dict of the mean model. During `fit`, all ranks must call this."""
        if self._replica is not None and not self._trainer.interrupted:
            self._replica.mean.offer("trainer.save_checkpoint()")
        return super().lightning_module_state_dict()

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Save a checkpoint, with all replicas unless it has only weights."""
        replica = self._replica
        if "optimizer_states" in checkpoint and not (replica and self._trainer.interrupted):
            state = self._final_state if replica is None else capture_rank_state(replica)
            if state is not None:
                add_replicas(checkpoint, state, self._trainer)
        super().save_checkpoint(checkpoint, *args, **kwargs)

    @show_hints()
    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a checkpoint. When training resumes, it has this rank's optimizer and loader."""
        checkpoint: dict[str, Any] = super().load_checkpoint(*args, **kwargs)
        replicas = checkpoint.pop(REPLICAS_KEY, None)
        self._final_state = None
        if self._trainer.state.fn != "fit":
            return checkpoint
        if replicas is None:
            if self.is_global_zero:
                warnings.warn(NO_REPLICAS_WARNING, stacklevel=2)
            return checkpoint
        check_num_replicas(len(replicas))
        state = self._loaded_state = replicas[self.global_rank]
        checkpoint.update(state.pop("entries"))
        loop_state = checkpoint["loops"]["fit_loop"]["state_dict"]
        state["loaders"] = copy.deepcopy(loop_state.get("combined_loader"))
        return checkpoint


def _clear_sampler_positions(loaders: list[Any]) -> None:
    """Keep torchdata's `StatefulDistributedSampler` from skipping the previous epoch's samples."""
    for loader in loaders:
        sampler = getattr(loader, "sampler", None)
        if sampler is not None and hasattr(sampler, "next_yielded"):
            sampler.next_yielded = None


def _check_supported(trainer: Any) -> None:
    if not trainer.lightning_module.automatic_optimization:
        raise UserError(
            "GossipStrategy does not support manual optimization or several optimizers, because it "
            "mixes the replicas after each step of one optimizer",
            "use automatic optimization, with parameter groups in place of several optimizers",
        )
    for callback in trainer.callbacks:
        for cls in type(callback).__mro__:
            if reason := UNSUPPORTED_CALLBACKS.get(cls.__name__):
                raise UserError(
                    f"GossipStrategy does not support {type(callback).__name__}: {reason}",
                    "remove the callback",
                )
