"""Configuration of `mlscale quant survey`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path

from mlscale.core.config.fields import opt
from mlscale.core.config.options import report_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.errors import UserError
from mlscale.quant.options import (
    MODEL_HELP_SECTION,
    ModelExecutionConfig,
    TextCalibrationOptions,
    num_sequences_option,
    trust_option,
)
from mlscale.quant.probe.config import ProbeConfig

FINDINGS_MODELS = (
    "EleutherAI/pythia-70m",
    "EleutherAI/pythia-160m",
    "EleutherAI/pythia-410m",
    "distilbert/distilgpt2",
    "openai-community/gpt2",
    "openai-community/gpt2-medium",
    "openai-community/gpt2-large",
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "HuggingFaceTB/SmolLM2-360M-Instruct",
    "google-bert/bert-base-uncased",
    "FacebookAI/roberta-base",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SurveyConfig(ModelExecutionConfig, TextCalibrationOptions):
    """Configuration of `mlscale quant survey`."""

    ckpts: tuple[Path, ...] = opt(
        help=(
            "Comma-separated checkpoint files, model directories or Hugging Face Hub model IDs. A "
            "Trainer's output directory stands for all its checkpoints."
        ),
        metavar="PATH,PATH",
        may_change=True,
        section=MODEL_HELP_SECTION,
    )
    num_sequences: int = num_sequences_option(8)
    trust: bool = trust_option(section=MODEL_HELP_SECTION)
    report: bool = report_option()

    def __post_init__(self) -> None:
        """Validate the fields and the list of checkpoints."""
        validate_fields(self)
        self.check_execution_options()
        if not self.ckpts or len(set(self.ckpts)) != len(self.ckpts):
            raise UserError("--ckpts must list at least one checkpoint, without duplicates")

    def make_probe_config(self, ckpt: Path) -> ProbeConfig:
        """Return the configuration of `mlscale quant probe` that measures one of the models."""
        shared = {f.name: getattr(self, f.name) for f in fields(self) if f.name != "ckpts"}
        return ProbeConfig(ckpt=ckpt, **shared)


def make_tiny_config() -> SurveyConfig:
    """Return a smoke-test preset that runs in seconds. The checkpoint defaults to `model.pt`."""
    return SurveyConfig(ckpts=(Path("model.pt"),), num_sequences=2, seq_len=64, batch_tokens=128)


def make_findings_config() -> SurveyConfig:
    """Return the preset with the pretrained models of the published findings."""
    return SurveyConfig(ckpts=tuple(map(Path, FINDINGS_MODELS)))


SURVEY_PRESETS = {"tiny": make_tiny_config, "findings": make_findings_config}
