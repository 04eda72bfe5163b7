"""Adaptive batch sizes in the Transformers `Trainer`.

    trainer = BatchingTrainer(model, args, train_dataset=..., controller="noise-scale")
    trainer.train()

`per_device_train_batch_size` is the micro-batch size. Every argument that counts steps
(`max_steps`, warmup, logging, saving) counts micro-batches, so schedules advance by samples.

Each micro-batch computes its own mean loss and is weighted by the number of terms in that mean.
This is correct whether or not the loss uses `num_items_in_batch`.
"""

from __future__ import annotations

import copy
import json
import math
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import has_length

from mlscale.batching.accumulation import (
    FLOAT16_MAX,
    BatchGradient,
    GradientAccumulator,
    SkippedStepCounter,
    clear_gradients,
    has_finite_gradients,
)
from mlscale.batching.config import LrRule
from mlscale.batching.controllers.base import Controller
from mlscale.batching.controllers.registry import make_controller
from mlscale.batching.ddp import DdpReducer, find_ddp_modules
from mlscale.batching.guards import get_optimizer_params
from mlscale.batching.loss_terms import (
    count_examples,
    count_labels,
    find_cross_entropy_denominators,
    find_mean_denominator,
    shifts_labels,
    warn_if_denominators_are_unreadable,
)
from mlscale.batching.plan import BatchPlan, get_lr
from mlscale.batching.validation import check_positive_int, parse_sample_count
from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.core.training.sharding import find_sharding
from mlscale.supervised.training.hf_trainer import check_plain_data_parallel, check_private_methods

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainerState, TrainingArguments


BATCHING_STATE_FILE = "batching.json"
METRIC_BASED_LR_SCHEDULERS = ("ReduceLROnPlateau", "GreedyLR")
"""Schedulers that the `Trainer` steps after an evaluation."""

OVERRIDDEN_PRIVATE_METHODS = (
    "_inner_training_loop",
    "_save_optimizer_and_scheduler",
    "_load_optimizer_and_scheduler",
)


@dataclass
class _PendingBatch:
    """The batch in progress on this rank.

    Attributes:
        start: Index of its first micro-batch in the epoch.
        size: Number of micro-batches.
        loss_sum: Sum of the micro-batch losses, each multiplied by its number of terms.
        proportions: Relative denominators of the loss's cross-entropy terms.
        gradient: The reduced gradient, after the last micro-batch.
    """

    start: int = 0
    size: int = 0
    loss_sum: Any = 0.0
    proportions: list[float] = field(default_factory=list)
    gradient: BatchGradient | None = None


class BatchingTrainer(Trainer):
    """A `Trainer` whose batch size follows a controller.

    Args:
        *args: Positional arguments of `Trainer`.
        controller: A `Controller`, its class, `FILE.py:CLASS`, or a name, e.g. "noise-scale:2".
        first_batch: Initial global batch size in examples. Default: `min_batch_size`.
        min_batch_size: Minimum global batch size. Default: two micro-batches, or one if the
            controller does not measure gradient noise.
        max_batch_size: Maximum global batch size. Default: 64 times the initial batch size.
        lr_rule: Learning rate scaling rule: none, root (or sqrt), linear or adascale.
        keep_beta2: Whether to rescale Adam's beta2 to keep its half-life in samples constant.
        measure_every: Number of optimizer steps between gradient noise measurements.
        **kwargs: Keyword arguments of `Trainer`.

    Attributes:
        plan: The current batch size and gradient noise estimate.
        decisions: A record of each optimizer step of the latest `train` call.

    Raises:
        UserError: An argument is invalid or not supported.

    Example:
        >>> from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments
        >>> from mlscale.batching import BatchingTrainer
        >>> model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=16, n_head=2))
        >>> data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(100, (32, 4))]
        >>> args = TrainingArguments("runs/trainer", num_train_epochs=1, use_cpu=True)
        >>> trainer = BatchingTrainer(model, args, train_dataset=data, first_batch=16)
        >>> output = trainer.train()
        {'train_runtime': ...}
        >>> len(trainer.decisions)  # one per optimizer step
        2
    """

    def __init__(
        self,
        *args: Any,
        controller: str | Controller | type[Controller] = "noise-scale",
        first_batch: int | None = None,
        min_batch_size: int | None = None,
        max_batch_size: int | None = None,
        lr_rule: LrRule = "root",
        keep_beta2: bool = False,
        measure_every: int = 1,
        **kwargs: Any,
    ) -> None:
        check_positive_int("measure_every", measure_every)
        check_private_methods(
            OVERRIDDEN_PRIVATE_METHODS, "BatchingTrainer", "use Batching in your own loop"
        )
        super().__init__(*args, **kwargs)
        self._check_supported()
        self._make_plan = partial(
            BatchPlan,
            make_controller(controller),
            num_ranks=self.args.world_size,
            first_batch=first_batch,
            min_batch_size=min_batch_size,
            max_batch_size=max_batch_size,
            lr_rule=lr_rule,
            keep_beta2=keep_beta2,
        )
        self.plan = self._make_plan(micro_batch_size=self.args.train_batch_size)
        self.decisions: list[dict[str, Any]] = []
        self._measure_every = measure_every
        self._batch = _PendingBatch()
        self._epoch_iterator: Iterator[Any] | None = None
        self._accumulator = GradientAccumulator(None)
        self._skipped = SkippedStepCounter()
        self._shifts_labels = False
        # Overrides that last for one train() call, one batch and one optimizer step
        self._train_scope = ExitStack()
        self._batch_scope = ExitStack()
        self._step_scope = ExitStack()
        self.add_callback(_StepCallback(self))

    def _check_supported(self) -> None:
        args = self.args
        accelerator = self.accelerator
        if args.gradient_accumulation_steps != 1 or accelerator.gradient_accumulation_steps != 1:
            raise UserError(
                "gradient_accumulation_steps must be 1 because the controller sets the batch size",
                "set the initial batch size with first_batch instead",
            )
        check_plain_data_parallel(self, "BatchingTrainer")

    def _inner_training_loop(self, batch_size: int | None = None, *args: Any, **kwargs: Any) -> Any:
        self._check_supported()
        micro_batch_size = batch_size or self.args.train_batch_size
        if (
            self.plan.steps
            or self.plan.samples_per_round != micro_batch_size * self.args.world_size
        ):
            self.plan = self._make_plan(micro_batch_size=micro_batch_size)
        self.decisions = []
        self._skipped = SkippedStepCounter()
        with self._train_scope, self._batch_scope, self._step_scope:
            try:
                return super()._inner_training_loop(batch_size, *args, **kwargs)
            finally:
                self._epoch_iterator = None
                self._accumulator = GradientAccumulator(None)

    def _begin_training(self) -> None:
        """Set up accumulation, once the `Trainer` has wrapped the model."""
        if find_sharding(self.model_wrapped) is not None:
            raise UserError(
                "BatchingTrainer does not support FSDP", "use Batching in a custom training loop"
            )
        wrappers = find_ddp_modules(self.model_wrapped)
        if self.args.world_size > 1 and not wrappers:
            raise UserError("BatchingTrainer needs DistributedDataParallel for several processes")
        ranks = DdpReducer(self.model_wrapped, wrappers, self._get_params()) if wrappers else None
        if ranks is not None:
            self._train_scope.callback(ranks.release)
        self._accumulator = GradientAccumulator(ranks)
        self._shifts_labels = shifts_labels(self.model_wrapped)
        if type(self).count_loss_terms is BatchingTrainer.count_loss_terms:
            warn_if_denominators_are_unreadable()

    def _get_params(self) -> list[Tensor]:
        """Return the optimizer and model parameters; the `Trainer` clips the model's gradients."""
        optimizer: Any = self.optimizer
        return list(
            dict.fromkeys([*self.model_wrapped.parameters(), *get_optimizer_params([optimizer])])
        )

    def get_batch_samples(
        self, epoch_iterator: Iterator[Any], num_batches: int, device: Any
    ) -> tuple[list[Any], Any]:
        """Return the micro-batches of the next step: as many as planned, or those remaining."""
        del num_batches, device
        self._batch_scope.close()
        loader: Any = self.callback_handler.train_dataloader
        epoch_length = max(1, len(loader)) if has_length(loader) else self.state.max_steps
        start = self._batch.start + self._batch.size
        if epoch_iterator is not self._epoch_iterator:
            start = 0
            if self._epoch_iterator is None:
                self._begin_training()
                if not self.args.ignore_data_skip:  # a resumed run starts within an epoch
                    start = self.state.global_step % epoch_length
            self._epoch_iterator = epoch_iterator
        remaining = min(max(1, self.state.max_steps - self.state.global_step), epoch_length - start)
        indices = range(min(self.plan.parts, remaining))
        batches = [inputs for _, inputs in zip(indices, epoch_iterator, strict=False)]
        self._batch = _PendingBatch(start, len(batches))
        if batches:
            self._accumulator.reset()
            clear_gradients(self._get_params())
            # The Trainer steps when its micro-batch count in the epoch is a multiple of
            # gradient_accumulation_steps. It reads a copy, so the caller's arguments never change.
            args = copy.copy(self.args)
            args.gradient_accumulation_steps = start + len(batches)
            args.average_tokens_across_devices = False
            self._batch_scope.enter_context(override_attribute(self, "args", args))
        return batches, None

    def training_step(self, model: nn.Module, *args: Any, **kwargs: Any) -> Tensor:
        """Accumulate a micro-batch's gradient; after the last one, write the total to `.grad`.

        Returns:
            This rank's contribution to the logged loss after the last micro-batch, otherwise 0.
        """
        batch = self._batch
        accumulator = self._accumulator
        inputs = args[0] if args else kwargs["inputs"]
        if batch.start and not accumulator.num_micro_batches:  # the Trainer sends only the first
            self.control = self.callback_handler.on_step_begin(self.args, self.state, self.control)
        loss, num_terms = self._backward(model, inputs)
        params = self._get_params()
        scaler = self.accelerator.scaler
        loss_scale = 1.0 if scaler is None else scaler.get_scale()
        measure = self.plan.controller.measures and self.plan.steps % self._measure_every == 0
        accumulator.add(params, num_terms, loss_scale=loss_scale, measure=measure)
        zero = torch.zeros((), device=loss.device)
        batch.loss_sum += loss.float() * num_terms if num_terms else zero
        if accumulator.num_micro_batches < batch.size:
            return zero

        self._batch_scope.close()
        shared = self.plan.get_shared_values(get_lr(self.optimizer))
        batch.gradient = accumulator.reduce(
            params, loss_scale=loss_scale, measure=measure, shared=shared
        )
        # The Trainer averages the logged loss over ranks and divides it by the micro-batch count.
        factor = batch.size * self.args.world_size / (batch.gradient.samples or math.nan)
        logged_loss: Tensor = batch.loss_sum * factor
        return logged_loss

    def _backward(self, model: nn.Module, inputs: dict[str, Any]) -> tuple[Tensor, float]:
        """Backpropagate a micro-batch's mean loss, and return it with its number of terms."""
        num_labels = count_labels(inputs, shift=self._shifts_labels)
        num_items = None
        is_custom = type(self).compute_loss is not Trainer.compute_loss
        if num_labels is not None and (
            self.compute_loss_func is not None or (is_custom and self.model_accepts_loss_kwargs)
        ):
            num_items = torch.tensor(max(num_labels, 1), device=self.args.device)
        counts = []
        backward = self.accelerator.backward

        def count_and_backward(loss: Tensor, **kwargs: Any) -> None:
            counts.append(parse_sample_count(self.count_loss_terms(inputs, loss)))
            backward(loss, **kwargs)

        with (
            override_attribute(self, "current_gradient_accumulation_steps", 1),
            override_attribute(self.accelerator, "backward", count_and_backward),
        ):
            # compute_loss pops the labels from its inputs
            loss = super().training_step(model, copy.copy(inputs), num_items)
        return loss, counts[0]

    def count_loss_terms(self, inputs: dict[str, Any], loss: Tensor) -> float:
        """Return a micro-batch's weight: the number of terms that its loss averages over.

        This is the denominator of the mean in the loss's autograd graph, otherwise the number of
        labels, otherwise the number of examples. Override it for a loss normalized differently.

        Raises:
            UserError: The loss is not a mean, or sums means that need different weights.
        """
        denominators = find_cross_entropy_denominators(loss)
        total = sum(denominators)
        if total:
            proportions = [denominator / total for denominator in denominators]
            expected = self._batch.proportions = self._batch.proportions or proportions
            if len(expected) == len(proportions) and not all(
                map(partial(math.isclose, rel_tol=1e-2), expected, proportions)
            ):
                raise UserError(
                    "the loss sums means over different numbers of labels, so no weighting of "
                    "micro-batches gives the loss of the whole batch",
                    "override BatchingTrainer.count_loss_terms() to choose the weights",
                )
        if denominators:
            return total / len(denominators)
        count = count_labels(inputs, shift=self._shifts_labels)
        size = find_mean_denominator(loss, is_masked=count == 0)
        if size is not None:
            return size
        if count is None:
            count = count_examples(inputs)
        return self.args.train_batch_size if count is None else count

    def _before_optimizer_step(self) -> None:
        """Drop a non-finite gradient, record the step and scale the learning rate for it."""
        gradient = self._batch.gradient
        params = self._get_params()
        if gradient is None:
            raise UserError(
                "BatchingTrainer.training_step() was not called for every micro-batch",
                "call super().training_step() in the subclass, or override compute_loss() instead",
            )
        # Clipping by a norm that overflowed can turn a finite gradient into NaN.
        is_finite = gradient.is_finite and (
            gradient.norm < FLOAT16_MAX or has_finite_gradients(params)
        )
        scaler_skips = self.accelerator.scaler is not None and not gradient.is_finite
        self._skipped.update(self.plan.steps + 1, is_finite=is_finite, warn=not scaler_skips)
        if not is_finite and not scaler_skips:
            clear_gradients(params)
        examples = self._batch.size * self.plan.samples_per_round
        measured = gradient.measured
        if measured is not None:  # convert from loss terms to examples
            trace = measured.trace * examples / measured.samples
            measured = measured._replace(trace=trace, samples=examples)
        optimizer: Any = self.optimizer
        lr = get_lr(optimizer)
        self._step_scope.enter_context(self.plan.scale_optimizer(optimizer))
        self.decisions.append(self.plan.record_step(examples, measured, lr))

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        if self.args.should_save:
            Path(output_dir, BATCHING_STATE_FILE).write_text(
                json.dumps(self.plan.state_dict()), "utf-8"
            )

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        file = None if checkpoint is None else Path(checkpoint, BATCHING_STATE_FILE)
        if file is not None and file.is_file():
            self.plan.load_state_dict(json.loads(file.read_text("utf-8")))


class _StepCallback(TrainerCallback):
    """Advances the `Trainer`'s step count by the number of micro-batches in each optimizer step."""

    def __init__(self, trainer: BatchingTrainer) -> None:
        self._trainer = trainer

    def on_pre_optimizer_step(self, *_args: Any, **_kwargs: Any) -> None:
        """Record the batch's gradient and scale the learning rate before the optimizer step."""
        self._trainer._before_optimizer_step()

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        """Restore the learning rate and advance the step count."""
        del args, control
        self._trainer._step_scope.close()
        state.global_step += self._trainer._batch.size - 1  # the Trainer adds 1

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Advance the scheduler, and trigger logging, evaluation or saving if they are due."""
        size = self._trainer._batch.size
        scheduler = kwargs["lr_scheduler"]
        if not any(cls.__name__ in METRIC_BASED_LR_SCHEDULERS for cls in type(scheduler).__mro__):
            for _ in range(size - 1):
                scheduler.step()
        previous = state.global_step - size
        if args.logging_first_step and not previous:
            control.should_log = True
        for name, strategy, interval, delay in (
            ("should_log", args.logging_strategy, state.logging_steps, 0),
            ("should_evaluate", args.eval_strategy, state.eval_steps, args.eval_delay or 0),
            ("should_save", args.save_strategy, state.save_steps, 0),
        ):
            is_due = interval and state.global_step // interval > previous // interval
            if strategy == "steps" and is_due and state.global_step >= delay:
                setattr(control, name, True)
