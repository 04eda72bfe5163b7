"""Gossip in the Transformers `Trainer` and its subclasses.

    trainer = SFTTrainer(...)
    add_gossip(trainer, algorithm="diloco")
    trainer.train()

The `Trainer` is extended by subclassing, and callbacks run only after it has clipped the gradients.
`add_gossip` therefore gives the trainer a subclass of its own class, whichever that is.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import has_length

from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.core.trees import map_tensors
from mlscale.decentral.integrations.options import add_epoch_length, check_options
from mlscale.decentral.integrations.prepared import load_replica, make_gossip_step, make_replica
from mlscale.decentral.integrations.replica import Replica
from mlscale.decentral.integrations.staging import complete_save
from mlscale.decentral.integrations.trainer_checkpoints import JitCheckpoint, StagingTrainer
from mlscale.decentral.user_loop.hints import show_hints
from mlscale.supervised.training.hf_trainer import check_plain_data_parallel, check_private_methods

if TYPE_CHECKING:
    _TrainerBase = Any
else:
    _TrainerBase = object


OVERRIDDEN_PRIVATE_METHODS = (
    "_prepare_for_training",
    "_track_num_input_tokens",
    "_maybe_log_save_evaluate",
    "_save_checkpoint",
    "_get_output_dir",
    "_load_from_checkpoint",
    "_finalize_training",
)
PREPARED_FLAG = "_is_accelerate_prepared"
"""Accelerate does not wrap a model with this attribute in DDP."""
MISMATCH_HINT = (
    "all ranks must take the same number of steps, and evaluate and save together; a callback can "
    "use the model on one rank alone in on_log, on_evaluate, on_save, on_epoch_end and on_train_end"
)


@show_hints()
def add_gossip[TrainerT: Trainer](trainer: TrainerT, **options: Any) -> TrainerT:
    """Make a `Trainer` train one replica per process with `Gossip`, instead of with DDP.

    Evaluations and saved models use the mean of the replicas, which is also the trainer's model
    after `train`. Checkpoints have an additional file for each replica. The logs gain `sent_bytes`,
    and `consensus_distance` at evaluations.

    Args:
        trainer: A `Trainer`, or an instance of any subclass. It is modified in place.
        **options: Keyword arguments of `Gossip`, except `group` and `round_seconds`.

    Returns:
        The same trainer.

    Raises:
        UserError: An option is invalid, or the trainer uses DeepSpeed, FSDP or model parallelism.

    Example:
        With `torchrun --nproc-per-node 2`, 4 steps are 2 rounds, each of which sends the model:

        >>> from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        >>> from mlscale.decentral.integrations.transformers import add_gossip
        >>> model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=16, n_head=2))
        >>> data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(100, (64, 4))]
        >>> args = TrainingArguments("runs/trainer", max_steps=4, use_cpu=True)
        >>> trainer = Trainer(model, args, train_dataset=data)
        >>> trainer = add_gossip(trainer, algorithm="diloco", inner_steps=2)
        >>> print("training"); output = trainer.train()
        training...
        >>> round(output.metrics["sent_bytes"] / (4 * model.num_parameters()))
        2
    """
    if not isinstance(trainer, Trainer):
        raise UserError(f"expected an instance of transformers.Trainer, got {trainer!r}")
    check_options(options)
    check_private_methods(OVERRIDDEN_PRIVATE_METHODS, "add_gossip", "use Gossip in your own loop")
    check_plain_data_parallel(trainer, "add_gossip")
    if not isinstance(trainer, _GossipTrainer):
        cls = type(trainer)  # the name is kept, because model cards show it
        # A subclass's own `_save_checkpoint` finds the finished checkpoint after calling `super`.
        bases = (StagingTrainer,) if cls is Trainer else (cls, StagingTrainer)
        trainer.__class__ = type(cls.__name__, (_GossipTrainer, *bases), {})
    vars(trainer)["_gossip_options"] = options
    return trainer


class _GossipTrainer(_TrainerBase):  # type: ignore[misc]
    """The overrides that precede the trainer's own class. Outside `train`, they have no effect."""

    _gossip_options: dict[str, Any]
    _replica: Replica | None = None
    _jit_checkpoint: JitCheckpoint | None = None
    _num_unsummed_tokens = 0

    def train(self, *args: Any, **kwargs: Any) -> Any:
        check = _ReplicaCheck(self)
        self.add_callback(check)
        try:
            with ExitStack() as self._gossip_scope:
                return super().train(*args, **kwargs)
        finally:
            self.pop_callback(check)

    def _prepare_for_training(
        self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: str | None
    ) -> Any:
        scope = self._gossip_scope
        scope.close()  # auto_find_batch_size starts again within one call of train()
        self.model_wrapped = self.model  # an earlier run may have wrapped it in DDP
        # Evaluation mode applies mixed precision and torch.compile, and only omits DDP.
        prepare_model = partial(self.accelerator.prepare_model, evaluation_mode=True)
        with override_attribute(self.accelerator, "prepare_model", prepare_model):
            prepared = super()._prepare_for_training(
                max_steps, train_dataloader, resume_from_checkpoint
            )
        if PREPARED_FLAG in vars(self.model):  # a later trainer must still add DDP
            delattr(self.model, PREPARED_FLAG)
        options = add_epoch_length(
            self._gossip_options,
            len(train_dataloader) if has_length(train_dataloader) else math.inf,
            self.args.gradient_accumulation_steps,
        )
        replica = make_replica(self.accelerator, self.model, self.optimizer, options, MISMATCH_HINT)
        scope.callback(replica.release)
        scope.enter_context(override_attribute(self, "_replica", replica))
        step = make_gossip_step(self.optimizer, replica)
        scope.enter_context(override_attribute(self.optimizer, "step", step))
        handler = self.callback_handler
        end_epoch = partial(self._end_epoch, replica, handler.on_epoch_end)
        scope.enter_context(override_attribute(handler, "on_epoch_end", end_epoch))
        if self.args.enable_jit_checkpoint:
            jit_checkpoint = JitCheckpoint(self, replica, scope)
            scope.enter_context(override_attribute(self, "_jit_checkpoint", jit_checkpoint))
        self._num_unsummed_tokens = 0
        if resume_from_checkpoint is not None:
            load_replica(resume_from_checkpoint, replica, self._get_replica_objects())
        return prepared

    def _load_from_checkpoint(self, resume_from_checkpoint: str, *args: Any, **kwargs: Any) -> None:
        complete_save(Path(resume_from_checkpoint))
        super()._load_from_checkpoint(resume_from_checkpoint, *args, **kwargs)

    def _end_epoch(self, replica: Replica, call_hooks: Any, *args: Any, **kwargs: Any) -> Any:
        """Run `on_epoch_end`, with the mean if one of the script's callbacks has that hook."""
        hooks = [callback.on_epoch_end for callback in self.callback_handler.callbacks]
        packages = {getattr(hook, "__module__", "").partition(".")[0] for hook in hooks}
        replica.mean.offer("the end of an epoch", is_needed=bool(packages - {"transformers"}))
        return call_hooks(*args, **kwargs)

    def _get_replica_objects(self) -> dict[str, Any]:
        """Return the objects that differ between ranks. A scaler can delay one rank's schedule."""
        return {
            "optimizer": self.optimizer,
            "scheduler": self.lr_scheduler,
            "scaler": self.accelerator.scaler,
        }

    @contextmanager
    def _use_local_counts(self) -> Iterator[None]:
        """Keep token counts and per-step metrics, e.g. those of TRL's trainers, on this rank."""
        if self._replica is None or self._replica.averages_gradients:
            yield
            return
        with (
            override_attribute(self.args, "average_tokens_across_devices", False),
            override_attribute(self.accelerator, "gather_for_metrics", _gather_locally),
        ):
            yield

    def _offer_mean(self, name: str, *, is_needed: bool = True) -> None:
        if self._replica is not None and not self._replica.is_released:
            self._replica.mean.offer(name, is_needed=is_needed)

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> Any:
        with self._use_local_counts():
            return super().get_batch_samples(*args, **kwargs)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._replica is None:
            return super().training_step(*args, **kwargs)
        self._replica.begin_step()
        with self._replica.mean.keep_replica(), self._use_local_counts():
            loss = super().training_step(*args, **kwargs)
        if self.accelerator.sync_gradients:  # the Trainer clips next
            self._replica.reduce_gradients()
        return loss

    def _track_num_input_tokens(self, *args: Any, **kwargs: Any) -> None:
        num_seen = self.state.num_input_tokens_seen
        with override_attribute(self.accelerator, "gather", _gather_locally):
            super()._track_num_input_tokens(*args, **kwargs)
        self._num_unsummed_tokens += self.state.num_input_tokens_seen - num_seen
        self.state.num_input_tokens_seen = num_seen
        if self._replica is None or self._replica.averages_gradients:
            self._sum_input_tokens()

    def _sum_input_tokens(self) -> None:
        """Add the tokens that all ranks have seen since the last call to the trainer's state."""
        if self.args.include_num_input_tokens_seen != "no":
            count = torch.tensor(self._num_unsummed_tokens, device=self.args.device)
            self.state.num_input_tokens_seen += int(self.accelerator.gather(count).sum())
            self._num_unsummed_tokens = 0

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        control = self.control
        is_due = control.should_log or control.should_evaluate or control.should_save
        if is_due:  # A rank may wait for the mean in `on_step_end`, or request it in `on_log`.
            self._offer_mean("the Trainer's logging, evaluation or saving", is_needed=False)
            self._sum_input_tokens()
        if self._jit_checkpoint is not None and self._jit_checkpoint.has_saved:
            return  # The job is about to be killed.
        super()._maybe_log_save_evaluate(*args, **kwargs)
        if is_due:
            self._offer_mean("the Trainer's logging, evaluation or saving", is_needed=False)
        if self._jit_checkpoint is not None:
            self._jit_checkpoint.save_if_due()

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        if self._replica is not None:
            logs.update(self._replica.get_metrics())
        super().log(logs, *args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        self._offer_mean("trainer.evaluate()")
        return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        self._offer_mean("trainer.predict()")
        return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        if self._replica is not None:  # Only the main process would take the state dict.
            self._replica.mean.request("trainer.save_model()")
        super().save_model(*args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._offer_mean("the saving of a checkpoint")
        super()._save_checkpoint(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        if self._replica is not None:  # before the Trainer loads the best model
            self._replica.end_training("the end of training")
        self._sum_input_tokens()
        return super()._finalize_training(*args, **kwargs)


class _ReplicaCheck(TrainerCallback):
    """Rejects a subclass whose own loop bypasses the overrides, and would train with DDP."""

    def __init__(self, trainer: _GossipTrainer) -> None:
        self._trainer = trainer

    @show_hints()
    def on_train_begin(self, *_args: Any, **_kwargs: Any) -> None:
        """Raise `UserError` if training begins without a replica."""
        if self._trainer._replica is None:
            raise UserError(
                f"add_gossip does not support {type(self._trainer).__name__}, which replaces the "
                "training loop of Trainer",
                "use GossipAccelerator or Gossip in that loop",
            )


def _gather_locally(values: Any, *_args: Any, **_kwargs: Any) -> Any:
    """Return the result of a gather over this rank alone."""
    return map_tensors(torch.atleast_1d, values)
