"""Configuration of `mlscale quant survey`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path

from mlscale.core.config import opt, validate_fields
from mlscale.core.errors import UserError
from mlscale.quant.options import MODEL_HELP_SECTION, ModelExecutionConfig
from mlscale.quant.probe.config import DATA_HELP_SECTION, ProbeConfig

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
class SurveyConfig(ModelExecutionConfig):
    """Configuration of `mlscale quant survey`."""

    ckpts: tuple[Path, ...] = opt(
        help="Comma-separated checkpoint files, model directories or Hugging Face Hub model IDs.",
        metavar="PATH,PATH",
        may_change=True,
        section=MODEL_HELP_SECTION,
    )
    text: str = opt(
        "",
        help="Calibration text: a text file or hf:DATASET. Default: built-in English prose.",
        metavar="TEXT",
        section=DATA_HELP_SECTION,
    )
    sequences: int = opt(
        8,
        help="Number of calibration sequences per model.",
        ge=1,
        cli_name="num-sequences",
        section=DATA_HELP_SECTION,
    )
    length: int = opt(
        256,
        help="Length of each calibration sequence, in tokens.",
        ge=2,
        cli_name="seq-len",
        section=DATA_HELP_SECTION,
    )
    batch_tokens: int = opt(
        1024, help="Maximum number of tokens per forward pass.", ge=1, section=DATA_HELP_SECTION
    )
    trust: bool = opt(
        False,
        help="Allow pickled checkpoints to execute arbitrary code. Use only with trusted files.",
        section=MODEL_HELP_SECTION,
    )
    report: bool = opt(True, help="Write report.html and its figure.", flag=False)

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
    return SurveyConfig(ckpts=(Path("model.pt"),), sequences=2, length=64, batch_tokens=128)


def make_findings_config() -> SurveyConfig:
    """Return the preset with the pretrained models of the published findings."""
    return SurveyConfig(ckpts=tuple(map(Path, FINDINGS_MODELS)))


SURVEY_PRESETS = {"tiny": make_tiny_config, "findings": make_findings_config}
