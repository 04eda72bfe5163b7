"""A training run from its last checkpoint to its end: records, validation, checkpoints, Ctrl-C.

The parts of the core's loop are used here; what is added is for several processes, which save and
stop after the same step, though only the first one has the run's directory.
"""

from __future__ import annotations

import shutil
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from mlscale.core.distributed import MissingRankError
from mlscale.core.errors import WorkFailed
from mlscale.core.interrupts import Interrupts, deferred_interrupts
from mlscale.core.torchrun import ToldElsewhereError
from mlscale.core.training.loop import CHECKPOINTS, Checkpoints, at_step
from mlscale.pretrain.training.trainer import DivergedError

if TYPE_CHECKING:
    from torch import Tensor

    from mlscale.core.runs import Run
    from mlscale.pretrain.data.steps import Steps
    from mlscale.pretrain.training.config import RunConfig
    from mlscale.pretrain.training.trainer import Taken, Trainer
    from mlscale.pretrain.training.validate import Validation


@dataclass(slots=True)
class Totals:
    """Sums over the steps since the last record, and the text read since the beginning.

    Args:
        loss_sum: Nats over the tokens to predict.
        num_right: Of them, those that the model had first.
        num_asked: How many they are.
        num_tokens: Tokens of text.
        flops: Operations.
        seconds: Time that steps took.
        all_tokens: Tokens of text since the beginning.
        all_chars: Characters of text since the beginning.
    """

    loss_sum: float = 0.0
    num_right: float = 0.0
    num_asked: int = 0
    num_tokens: int = 0
    flops: float = 0.0
    seconds: float = 0.0
    all_tokens: int = 0
    all_chars: int = 0

    def add(self, taken: Taken, seconds: float) -> None:
        """Take in a step."""
        self.loss_sum += taken.loss_sum
        self.num_right += taken.num_right
        self.num_asked += taken.num_asked
        self.num_tokens += taken.num_tokens
        self.flops += taken.flops
        self.seconds += seconds
        self.all_tokens += taken.num_tokens
        self.all_chars += taken.num_chars

    def record(self, taken: Taken, step: int, per_epoch: int, peak: float) -> dict[str, Any]:
        """Return the record that ends with a step, and begin the next.

        Args:
            taken: The last step.
            step: Steps that are done.
            per_epoch: Steps of a pass over the text.
            peak: Operations a second that all devices together reach at best.
        """
        seconds = max(self.seconds, 1e-9)
        found = {
            "step": step,
            "epoch": step / per_epoch,
            "chars": self.all_chars,
            "tokens": self.all_tokens,
            "loss": self.loss_sum / max(1, self.num_asked),
            "accuracy": self.num_right / max(1, self.num_asked),
            "lr": taken.lr,
            "grad_norm": taken.grad_norm,
            "tokens_per_s": self.num_tokens / seconds,
            "flops_utilisation": self.flops / seconds / peak,
        }
        self.loss_sum = self.num_right = self.flops = self.seconds = 0.0
        self.num_asked = self.num_tokens = 0
        return found


class Loop:
    """Runs a trainer to its end.

    Args:
        config: How often what is done.
        trainer: At its start.
        steps: What it is trained on.
        validation: What is measured now and then, or None.
        run: Where records and checkpoints go.
        peak: Operations a second that all devices together reach at best.
    """

    def __init__(
        self,
        config: RunConfig,
        trainer: Trainer,
        steps: Steps,
        validation: Validation | None,
        run: Run,
        *,
        peak: float,
    ) -> None:
        self._config, self._trainer, self._steps = config, trainer, steps
        self._validation, self._run, self._peak = validation, run, peak
        self._totals = Totals()
        self._record_every = max(1, -(-steps.total // config.num_records))
        self._checkpoints = Checkpoints(run)
        self._saved_at = 0  # the same on all processes, of which one has the checkpoints
        self._saved_s = time.monotonic()
        self._interrupts = Interrupts()
        self._stops = False  # agreed on by all processes
        self._text = "steps"  # beside the progress

    @property
    def step(self) -> int:
        """Steps taken so far."""
        return self._trainer.step

    def train(self) -> None:
        """Train, from the last checkpoint where there is one.

        Raises:
            WorkFailed: The loss became NaN or infinite; the checkpoints before it are kept.
            KeyboardInterrupt: Ctrl-C or SIGTERM; the state of that moment is saved.
        """
        self._resume()
        try:
            with deferred_interrupts() as self._interrupts:
                self._take_steps()
        except WorkFailed as error:
            team = self._trainer.team
            if isinstance(error, DivergedError):
                self._drop(self.step)
                if 0 < team.rank == team.local_rank:  # all ranks diverge in the same step
                    raise ToldElsewhereError(error.message) from None
            if team.rank:  # only rank 0 knows which checkpoints exist
                raise
            raise at_step(team.explain(error), self.step + 1, self._checkpoints) from error

    def _take_steps(self) -> None:
        """Take the steps that are left, and save what was done however that ends."""
        self._saved_s = time.monotonic()
        try:
            while self.step < self._steps.total and not self._stops:
                self.advance()
        except MissingRankError:
            if not self._config.sharded:  # else nobody has the whole model any more
                self._save()  # of the step itself nothing was done
            raise
        self._interrupts.pending |= self._stops
        if self._interrupts.pending:
            self._run.reporter.note(
                f"interrupted at step {self.step:,}: saving; Ctrl-C again stops without it"
            )
        self._save()

    def advance(self) -> None:
        """Take a step; record, validate and save what is due."""
        is_time = time.monotonic() - self._saved_s >= self._config.checkpoint_every_s
        began_s = time.perf_counter()
        taken = self._trainer.advance(
            wants_save=is_time and self._run.path is not None,
            is_stopped=lambda: self._interrupts.pending,
        )
        self._totals.add(taken, time.perf_counter() - began_s)
        self._stops = taken.wants_stop
        if self.step % self._record_every == 0 or self.step == self._steps.total:
            self._record(taken)
        self._run.reporter.progress(self.step, self._steps.total, self._text)
        if taken.wants_save:
            self._save()
            self._saved_s = time.monotonic()

    def _record(self, taken: Taken) -> None:
        """Log what was done since the last record, with a validation where one is due."""
        step, total = self.step, self._steps.total
        record = self._totals.record(taken, step, self._steps.per_epoch, self._peak)
        done = step * self._config.num_validations // total
        before = max(0, step - self._record_every) * self._config.num_validations // total
        score = None
        if self._validation is not None and done > before:
            score = self._validation.score(self._trainer)
        if score is not None:
            record |= {
                "validation_nll_per_char": score.nll_per_char,
                "validation_words_right": score.right,
            }
        self._run.log(record)
        self._text = f"steps, loss {record['loss']:.3f}, {record['tokens_per_s']:,.0f} tokens/s"

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return all that a checkpoint holds; all processes call it together where sharded."""
        return self._trainer.saved(), {"tally": asdict(self._totals)}

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        self._trainer.load(tensors, self._saved_at)
        self._totals = Totals(**state["tally"])

    def _save(self) -> None:
        """Write a checkpoint, unless there is one of this step."""
        if self._run.path is not None:
            self._checkpoints.save(self)
        elif self._config.sharded and self.step != self._saved_at:
            self._trainer.saved()  # the first process needs this one's part
        self._saved_at = self.step

    def _resume(self) -> None:
        """Put the trainer where the last checkpoint was, and the log back to it."""
        self._saved_at = self._trainer.agree(max(self._checkpoints.steps(), default=0))
        if self._saved_at and self._run.path is None:
            self._trainer.load(None, self._saved_at)
        else:
            self._checkpoints.resume(self)

    def _drop(self, step: int) -> None:
        """Remove the checkpoint of a step if there is one: it leads to numbers that are none."""
        if step in self._checkpoints.steps() and self._run.path is not None:
            folder = self._run.path / CHECKPOINTS / str(step)
            hidden = folder.with_name(f".{step}.old")  # a kill must leave none half there
            folder.replace(hidden)
            shutil.rmtree(hidden, ignore_errors=True)
