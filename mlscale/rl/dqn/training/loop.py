"""The loop of every training command: resume, log episodes, report, save."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.report.numbers import compact
from mlscale.core.training.loop import Checkpoints
from mlscale.core.training.loop import train as train_steps

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor

    from mlscale.core.results import Result, Status
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.training.episodes import Episode

    ResultOf = Callable[[Status], Result]

REPORT_EVERY_STEPS = 1_000
LAST_EPISODES = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """How long training is and how that is counted.

    Args:
        steps: Environment steps in all.
        checkpoint_every_steps: Environment steps between checkpoints.
        unit: What progress is counted in.
        per_step: How many of these one environment step is.
        steps_at_once: Environment steps that are always taken together.
    """

    steps: int
    checkpoint_every_steps: int
    unit: str = "steps"
    per_step: int = 1
    steps_at_once: int = 1

    @property
    def last_step(self) -> int:
        """The step that training ends at: the last ones are taken together, too."""
        return -(-self.steps // self.steps_at_once) * self.steps_at_once

    def describe(self, trained_steps: int, asked: int) -> dict[str, int]:
        """Return, for a result, how long training was and, where it differs, was to be.

        Args:
            trained_steps: Environment steps trained.
            asked: Units asked for.
        """
        trained = self.per_step * trained_steps
        described = {self.unit: trained}
        return described if trained == asked else {**described, f"{self.unit}_asked": asked}


def train(trainer: EpisodeTrainer, budget: Budget, run: Run, result_of: ResultOf) -> Result:
    """Train to the end of a budget, from the run's last checkpoint where there is one.

    Args:
        trainer: At its start; closed when this returns.
        budget: How long.
        run: Where episodes are logged and checkpoints are kept.
        result_of: Makes the result, given how training ended.

    Raises:
        UserError: The run has been trained for longer already; it is left as it was.
        WorkFailed: A loss became NaN or infinite; the checkpoints before it are kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM; the state of that moment is saved.
    """
    try:
        _check_budget(budget, run)
        _note_rounding(budget, run)
        _note_exploration(trainer, budget, run)
        logged = _Logged(trainer, budget, run)
        train_steps(logged, run, budget.last_step, every_steps=budget.checkpoint_every_steps)
    except WorkFailed as error:
        error.partial = result_of("failed")
        raise
    finally:
        trainer.close()
    return result_of("complete")


class EpisodeTrainer(Protocol):
    """What trains an agent and tells of its episodes.

    Attributes:
        step: Environment steps taken so far.
        only_steps: Actions at the start that are all exploratory.
        first_update: Environment step of the first update.
    """

    step: int
    only_steps: int
    first_update: int

    def advance(self) -> list[Episode]:
        """Take the next steps and learn from them; return the episodes that ended."""

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return everything that resuming from here needs: tensors, and plain values."""

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""

    def close(self) -> None:
        """Close the environments."""


class _Logged:
    """A trainer that logs its episodes, and reports how far and how fast it is."""

    def __init__(self, trainer: EpisodeTrainer, budget: Budget, run: Run) -> None:
        self._trainer, self._budget, self._run = trainer, budget, run
        self._last: deque[Episode] = deque(maxlen=LAST_EPISODES)
        self._began_step, self._began_s = trainer.step, time.monotonic()

    @property
    def step(self) -> int:
        """Environment steps taken so far."""
        return self._trainer.step

    def advance(self) -> None:
        """Take the next steps."""
        before = self.step
        for episode in self._trainer.advance():
            self._run.log(episode.record())
            self._last.append(episode)
        if self.step // REPORT_EVERY_STEPS != before // REPORT_EVERY_STEPS:
            self._report()

    def saved(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return what `load` needs, for a checkpoint."""
        return self._trainer.saved()

    def load(self, tensors: dict[str, Tensor], state: dict[str, Any]) -> None:
        """Put back what `saved` gave."""
        self._trainer.load(tensors, state)
        self._began_step, self._began_s = self.step, time.monotonic()

    def _report(self) -> None:
        factor, unit = self._budget.per_step, self._budget.unit
        elapsed_s = max(time.monotonic() - self._began_s, 1e-3)
        parts = [f"{factor * (self.step - self._began_step) / elapsed_s:,.0f} {unit}/s"]
        if self._last:
            losses = [episode.loss for episode in self._last if episode.loss is not None]
            numbers = {
                "return": sum(episode.episode_return for episode in self._last) / len(self._last),
                "epsilon": self._last[-1].epsilon,
                "loss": losses[-1] if losses else None,
                "novelty": self._last[-1].novelty,
            }
            parts += [
                f"{name} {compact(value)}" for name, value in numbers.items() if value is not None
            ]
        total = factor * self._budget.last_step
        self._run.reporter.progress(factor * self.step, total, ", ".join(parts))


def _check_budget(budget: Budget, run: Run) -> None:
    """Refuse a budget that ends before the last checkpoint: resuming would go by it.

    Raises:
        UserError: It does.
    """
    steps = Checkpoints(run).steps()
    if steps and steps[-1] > budget.last_step:
        done = f"{budget.per_step * steps[-1]:,} {budget.unit}"
        raise UserError(
            f"{run.path} has been trained for {done} already",
            "ask for at least as many, or choose another directory with --out DIR",
        )


def _note_rounding(budget: Budget, run: Run) -> None:
    if budget.last_step != budget.steps:
        trained, asked = (budget.per_step * steps for steps in (budget.last_step, budget.steps))
        run.note(
            f"trains for {trained:,} {budget.unit}, not {asked:,}: "
            f"{budget.steps_at_once:,} steps are taken at a time"
        )


def _note_exploration(trainer: EpisodeTrainer, budget: Budget, run: Run) -> None:
    """Say so where a budget ends before anything is learned, or acted upon."""
    learned, acted = trainer.first_update, trainer.only_steps
    if budget.last_step >= learned and budget.last_step > acted:
        return
    what, begins, setting = (
        ("the agent learns nothing", learned, "learn.start_steps in a --config file")
        if budget.last_step < learned
        else ("the agent does not act on what it learns", acted, "--explore.only-steps")
    )
    run.note(
        f"this training is all exploration: {what} before {budget.per_step * begins:,} "
        f"{budget.unit}; ask for more --{budget.unit}, or lower {setting}"
    )
