"""`mlscale pretrain`: encoders on vocabularies with and without word boundaries."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import typer

from mlscale.cli.execute import execute
from mlscale.cli.options import Common, takes
from mlscale.pretrain.finetune.config import PRESETS as FINETUNE_PRESETS
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.predict.config import FillConfig, PredictConfig, written_to
from mlscale.pretrain.study.config import PRESETS as STUDY_PRESETS
from mlscale.pretrain.study.config import StudyConfig
from mlscale.pretrain.training.config import PRESETS, RunConfig

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@app.command("run")
@takes(RunConfig, PRESETS)
def run(config: RunConfig, common: Common) -> None:
    """Train an encoder to fill in masked words."""
    name = f"{config.scale}-{config.boundary}"
    execute("pretrain.run", config, common, name=name)


@app.command("finetune")
@takes(FinetuneConfig, FINETUNE_PRESETS)
def finetune(config: FinetuneConfig, common: Common) -> None:
    """Fine-tune a trained encoder to predict classes, numbers or tags."""
    execute("pretrain.finetune", config, common, name=Path(config.task).stem)


@app.command("fill")
@takes(FillConfig)
def fill(config: FillConfig, common: Common) -> None:
    """Show what a trained encoder puts in place of masks."""
    execute("pretrain.fill", config, common)


@app.command("predict")
@takes(PredictConfig)
def predict(config: PredictConfig, common: Common) -> None:
    """Predict labels of texts with a fine-tuned model.

    --out names the file for the answers, as in labels.csv or labels.jsonl.
    """
    execute("pretrain.predict", written_to(config, common.out), replace(common, out=None))


@app.command("study")
@takes(StudyConfig, STUDY_PRESETS)
def study(config: StudyConfig, common: Common) -> None:
    """Ask over a grid of encoders whether word boundaries help."""
    name = "pretrain.study_plan" if config.plan else "pretrain.study"
    execute(name, config, common, name="-".join(config.scales))
