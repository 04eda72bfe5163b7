"""`mlscale rl train`: trains one DQN agent, with checkpoints for exact resumption."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.config import apply_legacy_values, to_dict
from mlscale.core.resources.devices import describe_compute_setup, set_torch_threads
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Result
from mlscale.core.training.loop import CheckpointManager
from mlscale.core.user_code.loading import isolate_user_output
from mlscale.rl.dqn.envs.inspection import (
    describe_environment,
    inspect_environment,
    note_unknown_success,
)
from mlscale.rl.dqn.memory import estimate_training
from mlscale.rl.dqn.training.components import make_vector_obs_components
from mlscale.rl.dqn.training.episodes import compute_episode_metrics
from mlscale.rl.dqn.training.loop import TrainingBudget, train_agent
from mlscale.rl.dqn.training.trainer import DqnTrainer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mlscale.core.runs.results import RunStatus
    from mlscale.core.runs.run import Run
    from mlscale.rl.dqn.config import TrainConfig
    from mlscale.rl.dqn.envs.inspection import EnvInfo


@isolate_user_output()
def run(config: TrainConfig, run: Run) -> Result:
    """Train for `config.steps` environment steps, resuming from the latest checkpoint if any.

    Raises:
        UserError: The environment is unknown or unsupported, or the replay buffer does not fit in
            memory.
        WorkFailed: The environment failed, or a loss became NaN or infinite. Earlier checkpoints
            are kept.
    """
    set_torch_threads()
    config = apply_legacy_values(config, to_dict(run.config))
    info = inspect_environment(config, run)
    check_sizes(config, lambda sizes: estimate_training(sizes, [config.agent], info.obs_dim))
    components = make_vector_obs_components(config, config.agent)
    trainer = DqnTrainer(config, config.agent, components)
    run.reporter.note(describe_compute_setup("float32", run.device))
    if info.is_custom and (steps := CheckpointManager(run).steps()):
        run.reporter.note(f"restoring {config.env} by replaying its {steps[-1]:,} steps")

    budget = TrainingBudget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_steps,
        steps_at_once=config.lanes,
    )

    def make_result(status: RunStatus) -> Result:
        trained = budget.describe(trainer.step, config.steps)
        if warning := trainer.value_range.describe_divergence():
            run.note(warning)
        density = {"density": trainer.density} if trainer.density else {}
        return build_result(config, run, status, {**trained, **density}, info)

    return train_agent(trainer, budget, run, make_result)


def build_result(
    config: TrainConfig,
    run: Run,
    status: RunStatus,
    trained: Mapping[str, object],
    info: EnvInfo,
) -> Result:
    """Build the result from the logged episodes; `trained` has further protocol entries."""
    metrics = compute_episode_metrics(run.records)
    if status == "complete" and not run.records and not info.has_time_limit:
        run.note(
            "no episode ended, so there are no returns; increase --steps, or give the environment "
            "a time limit"
        )
    elif status == "complete" and run.records and "successes" not in metrics:
        note_unknown_success(run)
    return Result(
        study=run.study,
        metrics=metrics,
        protocol={
            **describe_environment(config),
            **trained,
            "success": info.success.describe(is_known="successes" in metrics),
            "returns": "training episodes, including exploratory actions",
        },
        status=status,
    )
