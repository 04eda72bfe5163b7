"""Config for `mlscale quant quantize`. Imported by `--help`, so it must stay lightweight."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path
from typing import Literal, get_args

from mlscale.core.config.fields import format_flag, get_display_name, opt
from mlscale.core.config.options import report_option
from mlscale.core.config.validation import validate_fields
from mlscale.core.errors import UserError
from mlscale.quant.options import (
    CalibrationOptions,
    CheckpointConfig,
    ModuleOptions,
    num_sequences_option,
)
from mlscale.quant.schemes.declarations import (
    CALIBRATED_SCHEMES,
    EIGHT_BIT_TARGET_SCHEMES,
    EXPORT_SCHEMES,
    GGUF_SCHEMES,
    HESSIAN_SCHEMES,
    W8A8,
    FormatName,
    SchemeName,
)

FormatChoice = Literal["auto", FormatName]
GptqScales = Literal["search", "absmax"]
GgufTypeName = Literal[
    "Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K", "IQ4_NL", "IQ4_XS", "Q4_0", "Q4_1", "Q5_0", "Q5_1",
    "Q8_0", "F16", "BF16",
]  # fmt: skip
GgufSizeName = Literal[
    "Q2_K", "Q3_K_S", "IQ3_M", "Q3_K_M", "Q3_K_L", "IQ4_XS", "Q4_K_S", "Q4_K_M", "Q5_K_S", "Q5_K_M",
    "Q6_K", "Q8_0",
]  # fmt: skip
GGUF_SIZES = {
    "Q2_K": 3.16, "Q3_K_S": 3.64, "IQ3_M": 3.76, "Q3_K_M": 4.0, "Q3_K_L": 4.3, "IQ4_XS": 4.46,
    "Q4_K_S": 4.67, "Q4_K_M": 4.89, "Q5_K_S": 5.57, "Q5_K_M": 5.7, "Q6_K": 6.56, "Q8_0": 8.5,
}  # fmt: skip
"""Bits per weight of llama.cpp's mixtures on Llama 3.1 8B, from its `tools/quantize/README.md`."""
DEFAULT_NUM_SEQUENCES = 16
DEFAULT_NUM_EVAL_SEQUENCES = 4
MAX_EVAL_EXAMPLES = 256
DEFAULT_SHARD_GB = 4.0
ONNX_FIXED_OPTIONS = (
    *("target_mb", "target_bpw", "target_kl", "alpha", "gptq_scales", "shard_gb"),
    *("dtype", "max_memory", "streaming"),
)
"""Options that `--format onnx` rejects unless they have their defaults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QuantizeConfig(CheckpointConfig, ModuleOptions, CalibrationOptions):
    """Config for `mlscale quant quantize`."""

    scheme: SchemeName | None = opt(
        None,
        help="Quantization scheme. "
        + " ".join(f"{name} is {scheme.description}." for name, scheme in EXPORT_SCHEMES.items())
        + " Default: w8a8, and w8 for the layers that gain nothing from int8 activations.",
        section="Quantization",
    )
    format: FormatChoice = opt(
        "auto",
        help=(
            "Export format. auto uses compressed-tensors if it supports the model, and mlscale "
            "otherwise. onnx is for encoders and image models that ONNX Runtime serves on a CPU."
        ),
        section="Export",
    )
    gguf_template: str = opt(
        "",
        help=(
            "F32, F16 or BF16 GGUF file of the same model, which supplies the layout and metadata: "
            "a path or hf:OWNER/REPOSITORY:FILE.gguf. Required except for Llama, Mistral, Qwen2, "
            "Qwen3 and GPT-2."
        ),
        metavar="FILE",
        section="Export",
    )
    target_mb: float | None = opt(
        None,
        help="Maximum model size in MB. Selects the precision of each layer to fit it.",
        gt=0,
        metavar="MB",
        section="Quantization",
    )
    target_bpw: float | None = opt(
        None,
        help="Maximum model size in bits per weight, including embeddings and scales.",
        gt=0,
        le=64,
        metavar="BITS",
        section="Quantization",
    )
    target_kl: float | None = opt(
        None,
        help=(
            "Maximum KL divergence from the unquantized model. Selects the precision of each "
            "layer to get the smallest model that meets it."
        ),
        gt=0,
        metavar="NATS",
        section="Quantization",
    )
    gguf_size: GgufSizeName | None = opt(
        None,
        help=(
            "Maximum size of a GGUF file, as the name of a llama.cpp mixture. Bits per weight: "
            f"{', '.join(f'{name} {bits}' for name, bits in GGUF_SIZES.items())}."
        ),
        metavar="NAME",
        section="Quantization",
    )
    gguf_type: GgufTypeName | None = opt(
        None,
        help=(
            "Type of all matrices in a GGUF file, including the embeddings: Q2_K to Q6_K, IQ4_NL, "
            "IQ4_XS, Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, F16 or BF16. Uses round-to-nearest unless "
            "--scheme gptq is given."
        ),
        metavar="TYPE",
        section="Quantization",
    )
    reuse_errors: Path | None = opt(
        None,
        help=(
            "Earlier GGUF run with a target and the same model and calibration data, whose "
            "per-tensor errors to reuse for another target."
        ),
        metavar="RUN",
        section="Quantization",
        may_change=True,
    )
    keep: tuple[str, ...] = opt(
        (),
        help=(
            "Layers to keep in 16 bits, or in float32 for ONNX: comma-separated names or glob "
            "patterns, or a JSON file."
        ),
        metavar="NAMES",
        section="Quantization",
    )
    alpha: float = opt(
        0.5,
        help=(
            "SmoothQuant migration strength in [0, 1]. Higher values shift quantization "
            "difficulty from activations to weights."
        ),
        ge=0,
        le=1,
        section="Quantization",
    )
    gptq_scales: GptqScales = opt(
        "search",
        help=(
            "Scales of 4-bit GPTQ layers: searched for the levels -8 to 7, or those of "
            "round-to-nearest. GGUF types always search."
        ),
        flag=False,
    )
    num_sequences: int | None = num_sequences_option(
        None,
        help=(
            f"Number of calibration sequences. Default: {DEFAULT_NUM_SEQUENCES}; for GGUF, more if "
            "the model is wide or has experts, or as many as the run in --reuse-errors."
        ),
    )
    task: Path | None = opt(
        None,
        help=(
            "Evaluate the model before and after quantization on texts, conversations, a "
            "directory of images per class or of WAV files, or with FILE.py:FUNCTION, which "
            "receives the model and returns its score."
        ),
        metavar="DATA",
        section="Evaluation",
    )
    task_classes: Path | None = opt(
        None,
        help=(
            "Text file with one line per output of an image classifier, which names its directory "
            "in --task. Default: the model's labels, or else the order of ImageFolder."
        ),
        metavar="FILE",
        section="Evaluation",
    )
    num_eval_sequences: int | None = opt(
        None,
        help=(
            "Number of held-out sequences, images or --model-factory batches for comparing the "
            f"quantized and unquantized models. Default: {DEFAULT_NUM_EVAL_SEQUENCES}, or up to "
            f"{MAX_EVAL_EXAMPLES} examples from all over your data if the model makes one "
            "prediction for each."
        ),
        ge=0,
        section="Evaluation",
    )
    eval_offset: int = opt(
        0,
        help="Index of the first held-out sequence. Calibration uses the other sequences.",
        ge=0,
        section="Evaluation",
    )
    measure_speed: bool = opt(
        False,
        help=(
            "Time a forward pass before and after quantization, with mlscale's own layers or in "
            "ONNX Runtime."
        ),
        section="Evaluation",
        may_change=True,
    )
    shard_gb: float = opt(
        DEFAULT_SHARD_GB,
        help="Maximum size of a weight shard in GB. GGUF files are not split.",
        gt=0,
        metavar="GB",
        section="Export",
    )
    report: bool = report_option()

    def __post_init__(self) -> None:
        """Validate the fields and reject conflicting options."""
        if (name := str(self.gguf_type)) in GGUF_SIZES and name not in get_args(GgufTypeName):
            raise UserError(
                f"--gguf-type {name} is a mixture, not a type", f"use --gguf-size {name}"
            )
        validate_fields(self)
        self.check_execution_options()
        self.check_module_options()
        if self.format == "onnx":
            self._check_onnx_options()
        if self.measure_speed and self.format == "gguf":
            raise UserError(
                "--measure-speed does not apply to --format gguf",
                "remove it, and time the file with llama.cpp's llama-bench",
            )
        selectors = ("target_mb", "target_bpw", "target_kl", "gguf_size", "gguf_type")
        flags = [f"--{name.replace('_', '-')}" for name in selectors if getattr(self, name)]
        if len(flags) > 1:
            raise UserError(
                f"{flags[0]} and {flags[1]} cannot be used together", "remove one of the two flags"
            )
        self._check_gguf_options()
        is_gguf_gptq = self.main_scheme in HESSIAN_SCHEMES and self.format == "gguf"
        is_implied = self.main_scheme in EIGHT_BIT_TARGET_SCHEMES or is_gguf_gptq
        if flags and not is_implied:
            raise UserError(
                f"--scheme {self.main_scheme} cannot be combined with {flags[0]}",
                f"{flags[0]} selects the precision of each layer; remove it or --scheme",
            )
        if self.task_classes and not self.task:
            raise UserError(
                "--task-classes requires --task", "pass a directory of images to --task"
            )
        if self.target_kl and not self.num_held_out:
            raise UserError(
                "--target-kl needs held-out sequences to measure the KL divergence",
                "set --num-eval-sequences to at least 1",
            )

    def _check_onnx_options(self) -> None:
        if "onnx" not in EXPORT_SCHEMES[self.main_scheme].formats:
            raise UserError(
                f"--format onnx does not support --scheme {self.main_scheme}",
                "use --scheme w8a8 or w8, or remove it to choose for each layer",
            )
        for option in fields(self):
            if option.name in ONNX_FIXED_OPTIONS and getattr(self, option.name) != option.default:
                raise UserError(
                    f"--format onnx does not support {get_display_name(option)}", "remove it"
                )
        if self.device not in ("auto", "cpu"):
            raise UserError(
                f"--format onnx does not support --device {self.device}",
                "remove it; the model is calibrated and evaluated in ONNX Runtime, on the CPU",
            )

    def _check_gguf_options(self) -> None:
        for name in ("gguf_type", "gguf_size", "gguf_template"):
            if getattr(self, name) and self.format != "gguf":
                raise UserError(f"{format_flag(name)} requires --format gguf", "add --format gguf")
        if self.gguf_template and self.images:
            raise UserError(
                "--images does not apply to a GGUF file, which has only the language model",
                "remove --images",
            )
        if self.reuse_errors and not (self.format == "gguf" and self.has_target):
            raise UserError(
                "--reuse-errors requires --format gguf and a target",
                "add --format gguf and --gguf-size, --target-mb, --target-bpw or --target-kl",
            )
        if self.format == "gguf" and self.main_scheme not in GGUF_SCHEMES:
            raise UserError(
                f"GGUF export does not support --scheme {self.main_scheme}",
                "use --target-bpw, --gguf-type, or --scheme "
                f"{', '.join(GGUF_SCHEMES[:-1])} or {GGUF_SCHEMES[-1]}",
            )
        if self.gguf_type in ("F16", "BF16") and self.main_scheme in HESSIAN_SCHEMES:
            raise UserError(
                f"--scheme {self.main_scheme} does not apply to --gguf-type {self.gguf_type}",
                "remove --scheme",
            )

    @property
    def main_scheme(self) -> str:
        """`scheme`, or else the one of all layers for which the format does not choose w8."""
        return self.scheme or W8A8.name

    @property
    def num_held_out(self) -> int:
        """The number of sequences that are held out from the calibration data."""
        count = self.num_eval_sequences
        return DEFAULT_NUM_EVAL_SEQUENCES if count is None else count

    @property
    def is_calibrated(self) -> bool:
        """Whether the calibration data can change a weight or a scale."""
        return self.uses_gptq or self.main_scheme in CALIBRATED_SCHEMES or self.format == "onnx"

    @property
    def has_size_target(self) -> bool:
        """Whether the size of the model is limited."""
        return bool(self.target_mb or self.target_bpw or self.gguf_size)

    @property
    def has_target(self) -> bool:
        """Whether a size or KL target selects the bit width of each layer."""
        return self.has_size_target or bool(self.target_kl)

    @property
    def uses_gptq(self) -> bool:
        """Whether any layer may be quantized with GPTQ."""
        return self.main_scheme in HESSIAN_SCHEMES or self.has_target

    @property
    def selects_gguf_types(self) -> bool:
        """Whether mlscale's GGUF encoders run, instead of those of the `gguf` package."""
        return self.format == "gguf" and bool(
            self.uses_gptq or self.gguf_type or self.gguf_template
        )


def make_tiny_config() -> QuantizeConfig:
    """Return the "tiny" preset, which runs in seconds on `model.pt` by default."""
    return QuantizeConfig(
        ckpt=Path("model.pt"), num_sequences=2, seq_len=64, batch_tokens=128, num_eval_sequences=1
    )


QUANTIZE_PRESETS = {"tiny": make_tiny_config}
