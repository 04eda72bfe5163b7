"""`mlscale quant`: activation outliers and quantization."""

from __future__ import annotations

from dataclasses import replace

from mlscale.commands.base import ALWAYS_RECOMPUTE, Command, Invocation
from mlscale.commands.state_files import (
    CHECKPOINT_FILES,
    MODEL_FILES,
    in_directory,
)
from mlscale.core.run_files import RunPolicy
from mlscale.quant.diff.config import DiffConfig
from mlscale.quant.probe.config import PROBE_PRESETS, ProbeConfig
from mlscale.quant.quantize.config import QUANTIZE_PRESETS, QuantizeConfig
from mlscale.quant.recipe.config import PRESETS as RECIPE_PRESETS
from mlscale.quant.recipe.config import RecipeConfig


def _select_variant(invocation: Invocation[RecipeConfig]) -> Invocation[RecipeConfig]:
    """With `--plan`, select the variant that only estimates the cost."""
    return (
        replace(invocation, command=QUANT_RECIPE_PLAN_COMMAND)
        if invocation.config.plan
        else invocation
    )


QUANT_PROBE_COMMAND = Command(
    name="quant.probe",
    summary="Find activation outliers and the layers most sensitive to int8.",
    examples=(
        "mlscale quant probe --ckpt model.pt",
        "mlscale quant probe --ckpt distilbert/distilgpt2 --text calibration.txt",
    ),
    config_type=ProbeConfig,
    run="mlscale.quant.probe.run:run",
    summarize="mlscale.quant.probe.terminal:summarize_probe",
    presets=PROBE_PRESETS,
    label=lambda config: config.ckpt.name,
)
QUANT_QUANTIZE_COMMAND = Command(
    name="quant.quantize",
    summary="Quantize a checkpoint, then export and verify the result.",
    examples=(
        "mlscale quant quantize --ckpt distilbert/distilgpt2 --out runs/int8",
        "mlscale quant quantize --ckpt model.pt --scheme gptq --text calibration.txt",
    ),
    config_type=QuantizeConfig,
    run="mlscale.quant.quantize.run:run",
    summarize="mlscale.quant.terminal:summarize_quantize",
    presets=QUANTIZE_PRESETS,
    label=lambda config: f"{config.ckpt.name}-{config.scheme}",
    policy=ALWAYS_RECOMPUTE,
)
QUANT_DIFF_COMMAND = Command(
    name="quant.diff",
    summary="Compare two checkpoints or two probe runs.",
    examples=("mlscale quant diff before.safetensors after.safetensors",),
    config_type=DiffConfig,
    run="mlscale.quant.diff.run:run",
    summarize="mlscale.quant.terminal:summarize_diff",
    creates_run_dir=False,
    policy=ALWAYS_RECOMPUTE,
)
QUANT_RECIPE_COMMAND = Command(
    name="quant.recipe",
    summary="Measure how training hyperparameters affect quantization error.",
    examples=("mlscale quant recipe --preset tiny", "mlscale quant recipe --preset 410m --plan"),
    config_type=RecipeConfig,
    run="mlscale.quant.recipe.run:run",
    summarize="mlscale.quant.recipe.terminal:summarize_recipe",
    presets=RECIPE_PRESETS,
    label=lambda config: config.grid,
    rewrite=_select_variant,
    policy=RunPolicy(
        state=(
            *in_directory("unfinished/**", CHECKPOINT_FILES),
            "unfinished/tokens/*.npy",
            "models/validation.npy",
            *in_directory("models/*", MODEL_FILES),
        )
    ),
)
QUANT_RECIPE_PLAN_COMMAND = replace(
    QUANT_RECIPE_COMMAND,
    name="quant.recipe_plan",
    run="mlscale.quant.recipe.plan:run",
    summarize="mlscale.quant.recipe.terminal:summarize_plan",
    creates_run_dir=False,
    policy=RunPolicy(),
    hidden=True,
)

GROUP_COMMANDS = (
    QUANT_PROBE_COMMAND,
    QUANT_QUANTIZE_COMMAND,
    QUANT_DIFF_COMMAND,
    QUANT_RECIPE_COMMAND,
    QUANT_RECIPE_PLAN_COMMAND,
)
