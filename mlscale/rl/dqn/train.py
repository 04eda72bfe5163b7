"""`mlscale rl train`: trains one DQN agent, with checkpoints for exact resumption."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.devices import describe_compute_setup, set_torch_threads
from mlscale.core.results import Result
from mlscale.rl.dqn.replay.buffer import warn_if_buffer_exceeds_ram
from mlscale.rl.dqn.training.components import make_vector_obs_components
from mlscale.rl.dqn.training.environments import get_success_criterion
from mlscale.rl.dqn.training.episodes import compute_episode_metrics
from mlscale.rl.dqn.training.loop import TrainingBudget, train_agent
from mlscale.rl.dqn.training.trainer import DqnTrainer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.rl.dqn.config import TrainConfig


def run(config: TrainConfig, run: Run) -> Result:
    """Train for `config.steps` environment steps, resuming from the latest checkpoint if any.

    Raises:
        UserError: The environment is unknown or unsupported, or the replay buffer does not fit in
            memory.
        WorkFailed: A loss became NaN or infinite. Earlier checkpoints are kept.
    """
    set_torch_threads()
    components = make_vector_obs_components(config, config.agent)
    warn_if_buffer_exceeds_ram(components.experience.buffer, config.steps, run)
    trainer = DqnTrainer(config, config.agent, components)
    run.reporter.note(describe_compute_setup("float32", run.device))

    budget = TrainingBudget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_steps,
        steps_at_once=config.lanes,
    )

    def make_result(status: RunStatus) -> Result:
        return build_result(config, run, status, budget.describe(trainer.step, config.steps))

    return train_agent(trainer, budget, run, make_result)


def build_result(
    config: TrainConfig, run: Run, status: RunStatus, trained: Mapping[str, int]
) -> Result:
    """Build the result from the logged episodes; `trained` describes the training length."""
    return Result(
        study=run.study,
        metrics=compute_episode_metrics(run.records),
        protocol={
            "env": config.env,
            **trained,
            "success": get_success_criterion(config.env).describe(),
            "returns": "training episodes, including exploratory actions",
        },
        status=status,
    )
