"""`mlscale rl`: train DQN agents and compare exploration strategies."""

from __future__ import annotations

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, TrainingReport
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.report.panels import Panel
from mlscale.rl.dqn.config import (
    EvalConfig,
    ExplorationConfig,
    StudyConfig,
    TrainConfig,
    WatchConfig,
)
from mlscale.rl.dqn.presets import EXPLORE_PRESETS, STUDY_PRESETS, TRAIN_PRESETS, get_train_defaults

_ENV_CONDITIONS = {
    **read_conditions("protocol", "env", "env_kwargs"),
    **read_conditions("config", "success_return", "max_episode_steps"),
}
TRAIN_METRICS = MetricSet(
    higher=("mean_return", "final_return", "best_return", "successes"),
    lower=("first_success_step",),
    neither=("episodes",),
    conditions=_ENV_CONDITIONS,
    worst_values=at_least_zero("successes"),
)
EVAL_METRICS = MetricSet(
    higher=("mean_return", "best_return", "successes"),
    neither=("std_return", "mean_length"),
    counts=("successes",),
    evaluated_model="protocol.weights",
    read_episodes="mlscale.rl.dqn.episode_samples:read_episode_samples",
    conditions={**_ENV_CONDITIONS, "epsilon": "config.epsilon"},
    worst_values=at_least_zero("successes"),
)
WATCH_METRICS = MetricSet(
    higher=("mean_return",),
    neither=("mean_length",),
    conditions={**_ENV_CONDITIONS, "max_steps": "config.max_steps"},
)
EXPLORE_METRICS = MetricSet(
    higher=("{policy}/goals",),
    placeholders=lambda config: {"policy": config["policies"]},
    conditions={**_ENV_CONDITIONS, "episodes": "config.episodes"},
    worst_values=at_least_zero("{policy}/goals"),
)
STUDY_METRICS = MetricSet(
    higher=prefix_names("{agent}/", "successes", "auc", "final_return"),
    lower=("{agent}/first_success_step",),
    placeholders=lambda config: {"agent": config["agents"]},
    conditions=_ENV_CONDITIONS,
    worst_values=at_least_zero("{agent}/successes"),
    over_seeds=ALL_METRICS,
)

RL_TRAIN_COMMAND = Command(
    name="rl.train",
    summary="Train a DQN agent on a Gymnasium environment.",
    details=(
        "If the Q-values diverge, training restarts once with the settings of --preset stable, "
        "unless you chose any of those settings. Use --preset fixed to prevent the restart."
    ),
    examples=(
        "mlscale rl train --agent dqn_mbe --preset tuned --out runs/car",
        "mlscale rl train --env maze.py:make_env --env-kwargs size=8",
    ),
    config_type=TrainConfig,
    run="mlscale.rl.dqn.train:run",
    summarize="mlscale.rl.dqn.terminal:summarize_train",
    answer="mlscale.rl.dqn.answer:answer_train",
    metrics=TRAIN_METRICS,
    presets=TRAIN_PRESETS,
    defaults=get_train_defaults,
    label=lambda config: f"{config.agent}-{config.env}",
    report=TrainingReport(
        panels=(
            Panel("Episode return", {"return": "return"}),
            Panel("TD loss", {"loss": "loss"}),
            Panel("Episode length (steps)", {"length": "length"}),
            Panel("Exploration rate", {"epsilon": "epsilon"}),
            Panel("Novelty score", {"novelty": "novelty"}),
        ),
        next_commands=("mlscale rl eval RUN", "mlscale rl watch RUN"),
    ),
)
RL_EVAL_COMMAND = Command(
    name="rl.eval",
    summary="Evaluate a trained DQN agent.",
    examples=("mlscale rl eval runs/car --episodes 20",),
    config_type=EvalConfig,
    run="mlscale.rl.dqn.evaluate:run",
    summarize="mlscale.rl.dqn.terminal:summarize_eval",
    answer="mlscale.rl.dqn.answer:answer_eval",
    metrics=EVAL_METRICS,
    label=lambda config: config.run.name,
    policy=ALWAYS_RECOMPUTE,
)
RL_WATCH_COMMAND = Command(
    name="rl.watch",
    summary="Record a video of a trained DQN agent.",
    examples=("mlscale rl watch runs/car",),
    config_type=WatchConfig,
    run="mlscale.rl.dqn.watch:run",
    summarize="mlscale.rl.dqn.terminal:summarize_watch",
    answer="mlscale.rl.dqn.answer:answer_watch",
    metrics=WATCH_METRICS,
    label=lambda config: config.run.name,
    policy=ALWAYS_RECOMPUTE,
)
RL_EXPLORE_COMMAND = Command(
    name="rl.explore",
    summary="Measure how often exploration policies reach the goal.",
    examples=("mlscale rl explore --env MountainCar-v0 --seeds 3",),
    config_type=ExplorationConfig,
    run="mlscale.rl.dqn.explore:run",
    summarize="mlscale.rl.dqn.terminal:summarize_explore",
    answer="mlscale.rl.dqn.answer:answer_explore",
    metrics=EXPLORE_METRICS,
    presets=EXPLORE_PRESETS,
    label=lambda config: config.env,
)
RL_STUDY_COMMAND = Command(
    name="rl.study",
    summary="Compare DQN exploration strategies over several seeds.",
    examples=("mlscale rl study --env MountainCar-v0 --agents dqn,dqn_mbe --seeds 5",),
    config_type=StudyConfig,
    run="mlscale.rl.dqn.study.run:run",
    summarize="mlscale.rl.dqn.terminal:summarize_study",
    answer="mlscale.rl.dqn.answer:answer_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    label=lambda config: config.env,
)

GROUP_COMMANDS = (
    RL_TRAIN_COMMAND,
    RL_EVAL_COMMAND,
    RL_WATCH_COMMAND,
    RL_EXPLORE_COMMAND,
    RL_STUDY_COMMAND,
)
