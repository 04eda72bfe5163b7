"""Configuration of `mlscale quant probe`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path

from mlscale.core.config import get_display_name, opt, validate_fields
from mlscale.core.errors import UserError
from mlscale.quant.options import MODEL_HELP_SECTION, CheckpointConfig, ModelOutput

TRANSFORMERS_OPTIONS = ("text", "images", "audio", "like", "tokenizer", "model_config", "heads")
DATA_HELP_SECTION = "Calibration data"
ANALYSIS_HELP_SECTION = "Analysis"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeConfig(CheckpointConfig):
    """Configuration of `mlscale quant probe`."""

    text: str = opt(
        "",
        help=(
            "Calibration text: a text file, hf:DATASET, or token IDs in a .npy file. Default: "
            "built-in English prose."
        ),
        metavar="TEXT",
        section=DATA_HELP_SECTION,
    )
    images: Path | None = opt(
        None,
        help=(
            "Directory of calibration images for vision and vision-language models. Default: "
            "sample photographs, or only text for a vision-language model."
        ),
        metavar="DIR",
        section=DATA_HELP_SECTION,
    )
    audio: Path | None = opt(
        None,
        help="Directory of calibration WAV files for audio models. Default: synthetic tones.",
        metavar="DIR",
        section=DATA_HELP_SECTION,
    )
    sequences: int = opt(
        8,
        help="Number of calibration sequences, images or --model-factory batches.",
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
    full: bool = opt(
        False,
        help="Also evaluate the per-tensor, Hadamard, FP8 and 4-bit schemes.",
        section=ANALYSIS_HELP_SECTION,
    )
    sweep: bool = opt(
        False,
        help="Measure layer sensitivity by quantizing one layer at a time (slow).",
        section=ANALYSIS_HELP_SECTION,
    )
    sweep_sequences: int = opt(
        2,
        help="Number of calibration sequences that --sweep uses.",
        ge=1,
        section=ANALYSIS_HELP_SECTION,
    )
    target_kl: float | None = opt(
        None,
        help=(
            "Find the fewest layers to keep in 16-bit precision so that the KL divergence from "
            "the unquantized model is below this value."
        ),
        gt=0,
        metavar="NATS",
        section=ANALYSIS_HELP_SECTION,
    )
    floor_db: float = opt(
        25.0,
        help=(
            "Minimum acceptable output SQNR of a layer, in dB. Layers below it get a recommended "
            "remedy."
        ),
        metavar="DB",
        cli_name="min-sqnr-db",
        section=ANALYSIS_HELP_SECTION,
    )
    model_factory: str = opt(
        "",
        help="Function that returns (module, batches), to probe any nn.Module.",
        metavar="FILE.py:FUNCTION",
        section=MODEL_HELP_SECTION,
    )
    model_output: ModelOutput = opt(
        "auto",
        help="Output type of the --model-factory model, which selects the error metric.",
        section=MODEL_HELP_SECTION,
    )
    weights_only: bool = opt(
        False,
        help="Analyze only the weights, without running the model.",
        section=ANALYSIS_HELP_SECTION,
    )
    report: bool = opt(True, help="Write report.html and its figures.", flag=False)

    def __post_init__(self) -> None:
        """Validate the field values and reject incompatible options."""
        validate_fields(self)
        self.check_execution_options()
        if self.sweep and self.sweep_sequences > self.sequences:
            raise UserError(
                f"--sweep-sequences ({self.sweep_sequences}) must not exceed --num-sequences "
                f"({self.sequences})"
            )
        if self.model_output != "auto" and not self.model_factory:
            raise UserError("--model-output requires --model-factory")
        if self.model_factory:
            self._reject("model_factory", (*TRANSFORMERS_OPTIONS, "weights_only"))
        if self.weights_only:
            self._reject("weights_only", ("text", "images", "audio", "sweep", "target_kl"))

    def _reject(self, option: str, others: tuple[str, ...]) -> None:
        for other in others:
            if getattr(self, other):
                flags = {field.name: get_display_name(field) for field in fields(self)}
                raise UserError(f"{flags[other]} cannot be combined with {flags[option]}")


def make_tiny_preset() -> ProbeConfig:
    """Return a smoke-test preset that runs in seconds. The checkpoint defaults to `model.pt`."""
    return ProbeConfig(
        ckpt=Path("model.pt"), sequences=2, length=64, batch_tokens=128, sweep_sequences=1
    )


PROBE_PRESETS = {"tiny": make_tiny_preset}
