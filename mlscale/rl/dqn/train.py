"""`mlscale rl train`: trains one agent, with checkpoints to resume from exactly."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.devices import choice_in_words, use_threads
from mlscale.core.results import Result
from mlscale.rl.dqn.replay.memory import note_scarce_memory
from mlscale.rl.dqn.training.environments import success_of
from mlscale.rl.dqn.training.episodes import metrics_of
from mlscale.rl.dqn.training.loop import Budget, train
from mlscale.rl.dqn.training.parts import flat_parts
from mlscale.rl.dqn.training.trainer import Trainer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import TrainConfig


def run(config: TrainConfig, run: Run) -> Result:
    """Train up to `config.steps` environment steps, from the last checkpoint where there is one.

    Raises:
        UserError: The environment is unknown or of the wrong kind, or the replay too large.
        WorkFailed: A loss became NaN or infinite; the checkpoints before it are kept.
    """
    use_threads()

    # The training run, from its parts
    parts = flat_parts(config, config.agent)
    note_scarce_memory(parts.experience.memory, config.steps, run)
    trainer = Trainer(config, config.agent, parts)
    run.reporter.note(choice_in_words("float32", run.device))

    # Train it, from the last checkpoint where there is one
    budget = Budget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_steps,
        steps_at_once=config.lanes,
    )

    def result(status: Status) -> Result:
        return result_of(config, run, status, budget.describe(trainer.step, config.steps))

    return train(trainer, budget, run, result)


def result_of(config: TrainConfig, run: Run, status: Status, trained: Mapping[str, int]) -> Result:
    """Return the result of the episodes recorded, `trained` saying how long training was."""
    return Result(
        study=run.study,
        metrics=metrics_of(run.records),
        protocol={
            "env": config.env,
            **trained,
            "success": success_of(config.env).describe(),
            "returns": "of training episodes, exploratory actions included",
        },
        status=status,
    )
