"""`mlscale tokenize`: subword vocabularies with and without word boundary markers."""

from __future__ import annotations

from dataclasses import replace

import typer

from mlscale.cli.execute import execute
from mlscale.cli.options import Common, takes
from mlscale.tokenize.compare.config import PRESETS as COMPARE_PRESETS
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.encoding.config import EncodeConfig, written_to
from mlscale.tokenize.evaluation.config import EvalConfig
from mlscale.tokenize.tokenizer.export_config import ExportConfig
from mlscale.tokenize.train.config import PRESETS as TRAIN_PRESETS
from mlscale.tokenize.train.config import TrainConfig

app = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@app.command("train")
@takes(TrainConfig, TRAIN_PRESETS)
def train(config: TrainConfig, common: Common) -> None:
    """Train vocabularies on text; several at once share the reading."""
    name = f"{'-'.join(config.model)}-{'-'.join(config.spaces)}-{config.vocab_size}"
    execute("tokenize.train", config, common, name=name)


@app.command("eval")
@takes(EvalConfig)
def evaluate(config: EvalConfig, common: Common) -> None:
    """Measure tokenizers side by side, on words and on a text."""
    execute("tokenize.eval", config, common, name=config.tokenizers[0].name)


@app.command("compare")
@takes(CompareConfig, COMPARE_PRESETS)
def compare(config: CompareConfig, common: Common) -> None:
    """Train with word boundary markers and without, and show what they do."""
    execute("tokenize.compare", config, common, name="-".join(config.models))


@app.command("export")
@takes(ExportConfig)
def export(config: ExportConfig, common: Common) -> None:
    """Write a vocabulary for SentencePiece, where it cuts alike."""
    execute("tokenize.export", config, common)


@app.command("encode")
@takes(EncodeConfig)
def encode(config: EncodeConfig, common: Common) -> None:
    """Turn texts into ids that can be mapped into memory.

    --out may name the file itself, as in ids.bin or ids.parquet.
    """
    config, out = written_to(config, common.out)
    execute("tokenize.encode", config, replace(common, out=out), name=config.tokenizer.name)
