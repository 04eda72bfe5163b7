"""The pretraining loop: logging, validation, checkpointing and interrupt handling.

It extends the components of the core training loop to several ranks, which save and stop after the
same step although only rank 0 has the run directory.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from torch import Tensor

from mlscale.core.distributed import MissingRankError
from mlscale.core.errors import DivergenceError, WorkFailed
from mlscale.core.runs.run import Run
from mlscale.core.system.files import rename_path
from mlscale.core.system.interrupts import InterruptState, defer_interrupts
from mlscale.core.system.torchrun import AlreadyReportedError
from mlscale.core.training.loop import CHECKPOINTS_DIR, CheckpointManager, add_step_context
from mlscale.pretrain.training.config import RunConfig

if TYPE_CHECKING:
    from mlscale.pretrain.data.steps import StepLoader
    from mlscale.pretrain.training.trainer import MaskedLMTrainer, StepLoss, StepStats
    from mlscale.pretrain.training.validate import Validation


@dataclass(slots=True)
class RunningTrainingStats:
    """Training statistics since the last log record, and cumulative token and character counts.

    The field names are checkpoint keys.

    Attributes:
        loss_sum: Summed loss of the masked tokens, in nats.
        num_right: Number of masked tokens predicted correctly.
        num_asked: Number of masked tokens.
        num_tokens: Number of tokens, excluding special tokens.
        flops: Matmul FLOPs.
        seconds: Time spent in training steps.
        all_tokens: Tokens processed since the start of training.
        all_chars: Characters processed since the start of training.
    """

    loss_sum: float = 0.0
    num_right: float = 0.0
    num_asked: int = 0
    num_tokens: int = 0
    flops: float = 0.0
    seconds: float = 0.0
    all_tokens: int = 0
    all_chars: int = 0

    def add(self, stats: StepStats, seconds: float) -> None:
        """Add one training step's statistics to the totals."""
        self.num_asked += stats.num_masked
        self.num_tokens += stats.num_tokens
        self.flops += stats.flops
        self.seconds += seconds
        self.all_tokens += stats.num_tokens
        self.all_chars += stats.num_chars

    def add_losses(self, losses: Sequence[StepLoss], seconds: float) -> None:
        """Add the losses of some steps, and the time that the device took to finish them."""
        for loss in losses:
            self.loss_sum += loss.loss_sum
            self.num_right += loss.num_correct
        self.seconds += seconds

    def pop_record(
        self, lr: float, grad_norm: float, step: int, steps_per_epoch: int, peak_flops: float
    ) -> dict[str, Any]:
        """Return the log record for the interval ending at `step`, and reset the interval's sums.

        Args:
            lr: Learning rate of the last step.
            grad_norm: Its gradient norm.
            step: Number of completed steps.
            steps_per_epoch: Number of steps per epoch.
            peak_flops: Peak FLOP/s of all devices combined.
        """
        seconds = max(self.seconds, 1e-9)
        record = {
            "step": step,
            "epoch": step / steps_per_epoch,
            "chars": self.all_chars,
            "tokens": self.all_tokens,
            "loss": self.loss_sum / max(1, self.num_asked),
            "accuracy": self.num_right / max(1, self.num_asked),
            "lr": lr,
            "grad_norm": grad_norm,
            "tokens_per_s": self.num_tokens / seconds,
            "flops_utilisation": self.flops / seconds / peak_flops,
        }
        self.loss_sum = self.num_right = self.flops = self.seconds = 0.0
        self.num_asked = self.num_tokens = 0
        return record


class PretrainingLoop:
    """Runs pretraining to completion, with periodic logging, validation and checkpoints.

    Args:
        config: Provides the logging, validation and checkpoint intervals.
        trainer: A freshly initialized trainer.
        steps: The training data.
        validation: The validation set, or None if this rank does not validate.
        run: Receives log records and checkpoints.
        peak_flops: Peak FLOP/s of all devices combined.
    """

    def __init__(
        self,
        config: RunConfig,
        trainer: MaskedLMTrainer,
        steps: StepLoader,
        validation: Validation | None,
        run: Run,
        *,
        peak_flops: float,
    ) -> None:
        self._config = config
        self._trainer = trainer
        self._steps = steps
        self._validation = validation
        self._run = run
        self._peak_flops = peak_flops
        self._totals = RunningTrainingStats()
        self._record_every = max(1, -(-steps.total // config.num_records))
        self._checkpoints = CheckpointManager(run)
        self._saved_at = 0  # equal on all ranks; only rank 0 has the checkpoints
        self._saved_s = time.monotonic()
        self._interrupts = InterruptState()
        self._should_stop = False  # equal on all ranks
        self._progress_text = "steps"  # shown next to the progress bar

    @property
    def step(self) -> int:
        """Number of completed optimizer steps."""
        return self._trainer.step

    def train(self) -> None:
        """Train to the last step, resuming from the last checkpoint if there is one.

        Raises:
            WorkFailed: The loss became NaN or infinite. Earlier checkpoints are kept.
            KeyboardInterrupt: Ctrl-C or SIGTERM was received. A checkpoint has been saved.
        """
        self._resume()
        if self.step == 0 and self._config.init_from is not None and (metrics := self._validate()):
            self._run.log({"step": 0, **metrics})
        try:
            with defer_interrupts() as self._interrupts:
                self._take_steps()
        except WorkFailed as error:
            group = self._trainer.group
            if isinstance(error, DivergenceError):
                self._delete_checkpoint(self.step)
                if 0 < group.rank == group.local_rank:  # all ranks diverge in the same step
                    raise AlreadyReportedError(error.message) from None
            if group.rank:  # only rank 0 knows which checkpoints exist
                raise
            raise add_step_context(
                group.find_root_cause(error), self.step + 1, self._checkpoints
            ) from error

    def _take_steps(self) -> None:
        """Run the remaining steps, saving a checkpoint on completion, interrupt or a lost rank."""
        self._saved_s = time.monotonic()
        try:
            while self.step < self._steps.total and not self._should_stop:
                self.advance()
        except MissingRankError:
            if not self._config.sharded:  # a sharded model is incomplete without that rank
                self._save()  # the failed step changed no weights
            raise
        self._interrupts.pending |= self._should_stop
        if self._interrupts.pending:
            self._run.reporter.note(
                f"interrupted at step {self.step:,}: saving a checkpoint; press Ctrl-C again to "
                "exit without saving"
            )
        self._save()

    def advance(self) -> None:
        """Take one training step, then log, validate and save a checkpoint if due."""
        is_checkpoint_due = time.monotonic() - self._saved_s >= self._config.checkpoint_every_s
        start_s = time.perf_counter()
        stats = self._trainer.advance(
            wants_save=is_checkpoint_due and self._run.path is not None,
            is_stopped=lambda: self._interrupts.pending,
        )
        self._totals.add(stats, time.perf_counter() - start_s)
        self._should_stop = stats.wants_stop
        is_record_due = self.step % self._record_every == 0 or self.step == self._steps.total
        losses = self._collect_losses(wait=is_record_due)
        if is_record_due:
            self._record(stats.lr, losses[-1].grad_norm)
        self._run.reporter.progress(self.step, self._steps.total, self._progress_text)
        if stats.wants_save:
            self._save()
            self._saved_s = time.monotonic()

    def _collect_losses(self, *, wait: bool) -> list[StepLoss]:
        """Add the losses of the latest steps to the totals, or raise a `DivergenceError`."""
        start_s = time.perf_counter()
        losses = self._trainer.pop_losses(wait=wait)
        self._totals.add_losses(losses, time.perf_counter() - start_s)
        return losses

    def _record(self, lr: float, grad_norm: float) -> None:
        """Log the statistics since the last record, with validation metrics if they are due."""
        step = self.step
        total = self._steps.total
        record = self._totals.pop_record(
            lr, grad_norm, step, self._steps.per_epoch, self._peak_flops
        )
        num_validations_due = step * self._config.num_validations // total
        num_validations_before = (
            max(0, step - self._record_every) * self._config.num_validations // total
        )
        if num_validations_due > num_validations_before:
            record |= self._validate()
        self._run.log(record)
        self._progress_text = (
            f"steps, loss {record['loss']:.3f}, {record['tokens_per_s']:,.0f} tokens/s"
        )

    def _validate(self) -> dict[str, float]:
        """Return the validation metrics, which are empty if this rank does not validate."""
        if self._validation is None:
            return {}

        def on_batch(done: int, total: int) -> None:
            text = f"steps, validating ({done:,} of {total:,} batches)"
            self._run.reporter.progress(self.step, self._steps.total, text)

        return self._validation.evaluate(self._trainer, on_batch)

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the checkpoint's tensors and state. With sharding, all ranks must call this."""
        return self._trainer.state_dict(), {"tally": asdict(self._totals)}

    def load_state_dict(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Restore the trainer and the running totals from a checkpoint."""
        self._trainer.load_state_dict(tensors, self._saved_at)
        self._totals = RunningTrainingStats(**state["tally"])

    def _save(self) -> None:
        """Save a checkpoint, unless this step already has one or training has diverged."""
        self._collect_losses(wait=True)
        if self._run.path is not None:
            self._checkpoints.save(self)
        elif self._config.sharded and self.step != self._saved_at:
            self._trainer.state_dict()  # rank 0 needs this rank's shard
        self._saved_at = self.step

    def _resume(self) -> None:
        """Restore the last checkpoint on all ranks and truncate the log to it."""
        self._saved_at = self._trainer.sum_across_ranks(max(self._checkpoints.steps(), default=0))
        if self._saved_at and self._run.path is None:
            self._trainer.load_state_dict(None, self._saved_at)
        else:
            self._checkpoints.resume(self)

    def _delete_checkpoint(self, step: int) -> None:
        """Delete a step's checkpoint, if it exists, because training diverges from it."""
        if step in self._checkpoints.steps() and self._run.path is not None:
            checkpoint_dir = self._run.path / CHECKPOINTS_DIR / str(step)
            hidden = checkpoint_dir.with_name(
                f".{step}.old"
            )  # a kill must not leave a partial checkpoint
            rename_path(checkpoint_dir, hidden)
            shutil.rmtree(hidden, ignore_errors=True)
