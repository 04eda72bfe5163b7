"""`mlscale walk`: legged locomotion with massively parallel PPO."""

from __future__ import annotations

from pathlib import Path

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command
from mlscale.core.gates.declarations import (
    ALL_METRICS,
    MetricSet,
    at_least_zero,
    prefix_names,
    read_conditions,
)
from mlscale.core.runs.files import RunPolicy
from mlscale.rl.walk.config import EvalConfig, ExportConfig, StudyConfig, TrainConfig, WatchConfig
from mlscale.rl.walk.presets import STUDY_PRESETS, TRAIN_PRESETS, select_default_preset


def _get_train_label(config: TrainConfig) -> str:
    label = config.robot.stem if config.robot else config.commands
    if config.terrain != "flat":
        return f"{label}-{config.terrain}"
    return f"{label}-slopes" if config.slopes else label


_TERRAIN_SUCCESSES = prefix_names(
    "success_", "stairs_up", "stairs_down", "rough", "obstacles", "slope"
)
TRAIN_METRICS = MetricSet(
    higher=("tracking", "slope_level", "terrain_level", *_TERRAIN_SUCCESSES),
    lower=("fell",),
    neither=("speed_at_0.5", "foot_clearance"),
    conditions={
        "robot": lambda document: Path(document["config"]["robot"] or "built-in").name,
        **read_conditions("config", "commands", "terrain", "slopes", "ground.max_step_height"),
    },
    worst_values=at_least_zero("tracking", "{kind}_level", *_TERRAIN_SUCCESSES),
)
EVAL_METRICS = MetricSet(
    higher=("tracking", "steepest_up", "steepest_down", *_TERRAIN_SUCCESSES),
    lower=("fell", "foot_slip", "cost_of_transport"),
    neither=("speed", "foot_clearance", "base_height"),
    conditions=read_conditions("config", "speed", "terrain", "step_heights"),
    worst_values=at_least_zero("tracking", *_TERRAIN_SUCCESSES) | {"fell": 1.0},
)
WATCH_METRICS = MetricSet(
    lower=("fell",),
    conditions=read_conditions("protocol", "slope_degrees", "terrain", "step_height_m"),
    worst_values={"fell": 1.0},
)
STUDY_METRICS = MetricSet(
    higher=("{num_envs}x{steps}/tracking",),
    placeholders=lambda config: {"num_envs": config["num_envs"]},
    conditions={"commands": "config.commands"},
    worst_values=at_least_zero(*ALL_METRICS),
    over_seeds=ALL_METRICS,
)

WALK_TRAIN_COMMAND = Command(
    name="walk.train",
    summary="Train a locomotion policy with PPO.",
    examples=(
        "mlscale walk train --out runs/walk",
        "mlscale walk train --preset rough --out runs/rough",
    ),
    config_type=TrainConfig,
    run="mlscale.rl.walk.train:run",
    summarize="mlscale.rl.walk.terminal:summarize_train",
    answer="mlscale.rl.walk.answer:answer_train",
    metrics=TRAIN_METRICS,
    presets=TRAIN_PRESETS,
    default_preset=select_default_preset,
    label=_get_train_label,
    policy=RunPolicy(copies_inputs=True),
)
WALK_EVAL_COMMAND = Command(
    name="walk.eval",
    summary="Evaluate a policy's tracking, gait and success on slopes and terrain.",
    examples=("mlscale walk eval runs/walk",),
    config_type=EvalConfig,
    run="mlscale.rl.walk.evaluate:run",
    summarize="mlscale.rl.walk.terminal:summarize_eval",
    answer="mlscale.rl.walk.answer:answer_eval",
    metrics=EVAL_METRICS,
    label=lambda config: config.run.name,
    policy=ALWAYS_RECOMPUTE,
)
WALK_WATCH_COMMAND = Command(
    name="walk.watch",
    summary="Record a video of a trained policy.",
    examples=("mlscale walk watch runs/walk --format gif",),
    config_type=WatchConfig,
    run="mlscale.rl.walk.watch:run",
    summarize="mlscale.rl.walk.terminal:summarize_watch",
    answer="mlscale.rl.walk.answer:answer_watch",
    metrics=WATCH_METRICS,
    label=lambda config: config.run.name,
    policy=ALWAYS_RECOMPUTE,
)
WALK_EXPORT_COMMAND = Command(
    name="walk.export",
    summary="Export a trained policy to ONNX.",
    examples=("mlscale walk export runs/walk --out runs/walk-onnx",),
    config_type=ExportConfig,
    run="mlscale.rl.walk.export:run",
    summarize="mlscale.rl.walk.terminal:summarize_export",
    label=lambda config: config.run.name,
    policy=ALWAYS_RECOMPUTE,
)
WALK_STUDY_COMMAND = Command(
    name="walk.study",
    summary="Compare numbers of parallel environments at a fixed batch size.",
    examples=("mlscale walk study --seeds 3",),
    config_type=StudyConfig,
    run="mlscale.rl.walk.study.run:run",
    summarize="mlscale.rl.walk.terminal:summarize_study",
    answer="mlscale.rl.walk.answer:answer_study",
    metrics=STUDY_METRICS,
    presets=STUDY_PRESETS,
    label=lambda config: f"batch{config.batch_size}",
)

GROUP_COMMANDS = (
    WALK_TRAIN_COMMAND,
    WALK_EVAL_COMMAND,
    WALK_WATCH_COMMAND,
    WALK_EXPORT_COMMAND,
    WALK_STUDY_COMMAND,
)
