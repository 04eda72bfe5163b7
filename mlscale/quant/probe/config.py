"""Configuration of `mlscale quant probe`. `--help` imports this module, so keep it light."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from mlscale.core.config.fields import opt
from mlscale.core.config.options import report_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.errors import UserError
from mlscale.quant.options import (
    DATA_OPTIONS,
    CalibrationOptions,
    CheckpointConfig,
    ModuleOptions,
    num_sequences_option,
    reject_options,
)

DEFAULT_KEEP_BUDGET = 10.0
DOMINANT_GROUP_BUDGET = 50.0
"""In a model with a few layers, each of them exceeds the default budget."""
ANALYSIS_HELP_SECTION = "Analysis"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeConfig(CheckpointConfig, ModuleOptions, CalibrationOptions):
    """Configuration of `mlscale quant probe`."""

    num_sequences: int = num_sequences_option(
        8, help="Number of calibration sequences, images or --model-factory batches."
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
    keep_budget: float | None = opt(
        None,
        help=(
            "Size that the layers kept in 16 bits may add, in percent of the plain int8 model. "
            f"Default: {DEFAULT_KEEP_BUDGET:g}, or up to {DOMINANT_GROUP_BUDGET:g} for a layer "
            "that causes most of the error."
        ),
        ge=0,
        le=100,
        metavar="PERCENT",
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
    min_sqnr_db: float | None = opt(
        None,
        help=(
            "Recommend remedies for the layers whose output SQNR is below this value, e.g. 25, "
            "instead of spending --keep-budget."
        ),
        metavar="DB",
        section=ANALYSIS_HELP_SECTION,
    )
    weights_only: bool = opt(
        False,
        help="Analyze only the weights, without running the model.",
        section=ANALYSIS_HELP_SECTION,
    )
    report: bool = report_option()

    def __post_init__(self) -> None:
        """Validate the field values and reject incompatible options."""
        validate_fields(self)
        self.check_execution_options()
        if self.sweep and self.sweep_sequences > self.num_sequences:
            raise UserError(
                f"--sweep-sequences ({self.sweep_sequences}) must not exceed --num-sequences "
                f"({self.num_sequences})"
            )
        self.check_module_options()
        if self.model_factory:
            reject_options(self, "model_factory", ("weights_only",))
        if self.weights_only:
            reject_options(
                self, "weights_only", (*DATA_OPTIONS, "image_size", "sweep", "target_kl")
            )
        if self.sampling == "spread" and self.weights_only:
            raise UserError("--sampling spread cannot be combined with --weights-only")
        has_budget = self.keep_budget not in (None, DEFAULT_KEEP_BUDGET)
        if has_budget and (self.weights_only or not self.uses_budget):
            raise UserError(
                "--keep-budget cannot be combined with --min-sqnr-db, --target-kl or --weights-only"
            )

    @property
    def uses_budget(self) -> bool:
        """Whether `keep_budget` selects the layers to keep in 16 bits."""
        return self.min_sqnr_db is None and self.target_kl is None


def make_tiny_preset() -> ProbeConfig:
    """Return a smoke-test preset that runs in seconds. The checkpoint defaults to `model.pt`."""
    return ProbeConfig(
        ckpt=Path("model.pt"), num_sequences=2, seq_len=64, batch_tokens=128, sweep_sequences=1
    )


PROBE_PRESETS = {"tiny": make_tiny_preset}
