"""`mlscale rl train`: trains one DQN agent, with checkpoints for exact resumption."""

from __future__ import annotations

from collections.abc import Mapping

from mlscale.core.resources.devices import describe_compute_setup, set_torch_threads
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.checkpoints import remove_checkpoints
from mlscale.core.runs.results import Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.training.loop import CHECKPOINTS_DIR, CheckpointManager
from mlscale.core.user_code.loading import isolate_user_output
from mlscale.rl.dqn.config import TrainConfig
from mlscale.rl.dqn.envs.inspection import (
    EnvInfo,
    describe_environment,
    inspect_environment,
    note_missing_time_limit,
    note_unknown_success,
)
from mlscale.rl.dqn.memory import estimate_training
from mlscale.rl.dqn.training.divergence import (
    Restart,
    RestartableTrainer,
    RestartRequired,
    format_divergence_warning,
    load_restart,
)
from mlscale.rl.dqn.training.episodes import compute_episode_metrics
from mlscale.rl.dqn.training.loop import TrainingBudget, train_agent


@isolate_user_output()
def run(config: TrainConfig, run: Run) -> Result:
    """Train for `config.steps` environment steps, resuming from the latest checkpoint if any.

    If the Q-values diverge, training may restart once from step 0; see `training.divergence`.

    Raises:
        UserError: The environment is unknown or unsupported, or the replay buffer does not fit in
            memory.
        WorkFailed: The environment failed, or a loss became NaN or infinite. Earlier checkpoints
            are kept.
    """
    set_torch_threads()
    info = inspect_environment(config, run)
    _check_memory(config, info)
    run.reporter.note(describe_compute_setup("float32", run.device))
    if info.is_custom and (steps := CheckpointManager(run).steps()):
        run.reporter.note(f"restoring {config.env} by replaying its {steps[-1]:,} steps")
    try:
        return _train(config, run, info, load_restart(run))
    except RestartRequired as required:
        restart = required.restart
    if run.path is not None:
        remove_checkpoints(run.path / CHECKPOINTS_DIR)
    return _train(config, run, info, restart)


def _check_memory(config: TrainConfig, info: EnvInfo) -> None:
    check_sizes(config, lambda sizes: estimate_training(sizes, [config.agent], info.obs_dim))


def _train(config: TrainConfig, run: Run, info: EnvInfo, restart: Restart | None) -> Result:
    """Train from the latest checkpoint or from step 0, with the settings of `restart` if given.

    Raises:
        RestartRequired: The Q-values diverged, and the run may restart.
    """
    if restart is not None:
        config = restart.apply(config)
        run.has_restarted = True
        run.note(restart.format_note())
        _check_memory(config, info)
    trainer = RestartableTrainer(config, restart)
    budget = TrainingBudget(
        steps=config.steps,
        checkpoint_every_steps=config.checkpoint_every_steps,
        steps_at_once=config.num_envs,
    )

    def make_result(status: RunStatus) -> Result:
        trained: dict[str, object] = {**budget.describe(trainer.step, config.steps)}
        if warning := format_divergence_warning(trainer.value_range, config.learn):
            run.note(warning)
        if trainer.density:
            trained["density"] = trainer.density
        if restart is not None:
            trained["discarded_steps"] = restart.step
            trained["restart_settings"] = restart.settings
        return build_result(config, run, status, trained, info)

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
    if status == "complete":
        note_missing_time_limit(run, info)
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
