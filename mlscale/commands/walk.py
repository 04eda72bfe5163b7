"""`mlscale walk`: legged locomotion with massively parallel PPO."""

from __future__ import annotations

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command
from mlscale.core.run_files import RunPolicy
from mlscale.rl.walk.config import EvalConfig, ExportConfig, StudyConfig, TrainConfig, WatchConfig
from mlscale.rl.walk.presets import STUDY_PRESETS, TRAIN_PRESETS, select_default_preset


def _get_train_label(config: TrainConfig) -> str:
    label = config.robot.stem if config.robot else config.commands
    if config.terrain != "flat":
        return f"{label}-{config.terrain}"
    return f"{label}-slopes" if config.slopes else label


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
    presets=STUDY_PRESETS,
    label=lambda config: f"batch{config.batch}",
)

GROUP_COMMANDS = (
    WALK_TRAIN_COMMAND,
    WALK_EVAL_COMMAND,
    WALK_WATCH_COMMAND,
    WALK_EXPORT_COMMAND,
    WALK_STUDY_COMMAND,
)
