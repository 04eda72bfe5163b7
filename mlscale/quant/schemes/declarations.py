"""The properties of every quantization scheme. Imported by `--help`, so it must stay lightweight.

Other modules ask for a scheme's properties instead of comparing its name. The probe's simulation
(`registry.py`) and the exported layer (`runtime/convert.py`) both follow from them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

SchemeName = Literal["w8a8", "w8", "llm-int8", "smoothquant", "w4-group", "gptq", "fp8"]
"""The choices of `--scheme`: the schemes that have `formats`, in the order of the help."""
FormatName = Literal["compressed-tensors", "gguf", "mlscale", "onnx"]
DEFAULT_GROUP_SIZE = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Remedy:
    """How the probe offers a scheme for the layers that plain int8 degrades.

    Args:
        cost: Rank by inference cost. The probe prefers the lowest.
        advice: What to do, as an imperative phrase.
        header: Header of the scheme's SQNR column in a terminal.
    """

    cost: int
    advice: str
    header: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Scheme:
    """How a linear layer is quantized, measured and stored.

    Args:
        name: Name in `--scheme` and in result tables.
        description: One phrase for the help and the probe's report.
        bits: Bits per weight, without the scales; 32 if the weights are not quantized.
        group_size: Maximum number of input features that share a scale; None for a whole row.
        input_scale: Which inputs share a scale as they are rounded to 8 bits; None if they are not.
        is_float: Whether its values are floating-point numbers instead of integers.
        smooths: Whether it divides the inputs by SmoothQuant's scales.
        rotates: Whether it applies a Hadamard rotation to the input features.
        keeps_outliers: Whether outlier features are multiplied in 16 bits.
        rounds_outlier_weights: Whether the weights of these features are quantized nevertheless.
        calibration: What it needs from calibration data: the maximum of each input feature, the
            Hessians of GPTQ, or nothing.
        base: The scheme with the same storage and no calibration, if that is another one.
        probe: Whether the tables of `quant probe` list it by default, with `--full`, or never.
        remedy: How the probe offers it as a remedy, if it does.
        formats: The formats that can store it. An exportable scheme needs "mlscale", the fallback
            of `auto`.
        limitation: Why compressed-tensors cannot store it, as a phrase that follows its name.
        gguf_type: The type of its matrices in a GGUF file, if `formats` has "gguf".
    """

    name: str
    description: str
    bits: int
    group_size: int | None = None
    input_scale: Literal["token", "tensor"] | None
    is_float: bool = False
    smooths: bool = False
    rotates: bool = False
    keeps_outliers: bool = False
    rounds_outlier_weights: bool = False
    calibration: Literal["maxima", "hessians"] | None = None
    base: Scheme | None = None
    probe: Literal["default", "full"] | None = None
    remedy: Remedy | None = None
    formats: tuple[FormatName, ...] = ()
    limitation: str = ""
    gguf_type: str = ""

    @property
    def uncalibrated_name(self) -> str:
        """The name of `base`, or else the scheme's own."""
        return self.base.name if self.base else self.name

    @property
    def is_activation_only(self) -> bool:
        """Whether the weights stay in float32."""
        return self.bits == 32

    @property
    def is_weight_only(self) -> bool:
        """Whether the inputs stay in floating point."""
        return self.input_scale is None

    @property
    def has_int8_weights(self) -> bool:
        """Whether the weights are int8, with one scale per output channel."""
        return self.bits == 8 and self.group_size is None and not self.is_float

    @property
    def computes_in_int8(self) -> bool:
        """Whether it multiplies int8 weights by int8 inputs, apart from any outlier features."""
        return self.has_int8_weights and not self.is_weight_only


W8 = Scheme(
    name="w8",
    description="int8 weights with per-channel scales",
    bits=8,
    input_scale=None,
    probe="default",
    formats=("mlscale", "onnx"),
    limitation="computes in floating point",
)
A8 = Scheme(
    name="a8",
    description="int8 activations with per-token scales",
    bits=32,
    input_scale="token",
    probe="default",
)
W8A8 = Scheme(
    name="w8a8",
    description="int8 weights (per-channel scales) and int8 activations (per-token scales)",
    bits=8,
    input_scale="token",
    probe="default",
    formats=("compressed-tensors", "gguf", "mlscale", "onnx"),
    gguf_type="Q8_0",
)
LLM_INT8 = Scheme(
    name="llm-int8",
    description="w8a8 with outlier input features kept in 16-bit precision",
    bits=8,
    input_scale="token",
    keeps_outliers=True,
    calibration="maxima",
    probe="default",
    remedy=Remedy(
        cost=2,
        advice="use LLM.int8(), which computes outlier features in 16-bit precision and is slower",
        header="llm-int8",
    ),
    formats=("mlscale",),
    limitation="keeps outlier features in 16 bits",
)
BITSANDBYTES = Scheme(
    name="bitsandbytes",
    description="llm-int8 as in bitsandbytes, where outlier features also use int8 weights",
    bits=8,
    input_scale="token",
    keeps_outliers=True,
    rounds_outlier_weights=True,
)
SMOOTHQUANT = Scheme(
    name="smoothquant",
    description="w8a8 after migrating activation outliers into the weights",
    bits=8,
    input_scale="token",
    smooths=True,
    calibration="maxima",
    base=W8A8,
    probe="default",
    remedy=Remedy(
        cost=1,
        advice="apply SmoothQuant; its scales fold into a preceding norm at no inference cost",
        header="smooth",
    ),
    formats=("compressed-tensors", "mlscale"),
)
PER_TENSOR = Scheme(
    name="per-tensor",
    description="w8a8 with one static, calibrated scale per activation tensor",
    bits=8,
    input_scale="tensor",
    calibration="maxima",
    probe="full",
)
HADAMARD = Scheme(
    name="hadamard",
    description="w8a8 after a Hadamard rotation that spreads outliers across features",
    bits=8,
    input_scale="token",
    rotates=True,
    probe="full",
)
FP8 = Scheme(
    name="fp8",
    description="FP8 (e4m3) weights and activations, with the same scale granularity as w8a8",
    bits=8,
    input_scale="token",
    is_float=True,
    probe="full",
    formats=("compressed-tensors", "mlscale"),
)
W4_COLUMN = Scheme(
    name="w4-column",
    description="int4 weights with per-channel scales",
    bits=4,
    input_scale=None,
    probe="full",
)
W4_GROUP = Scheme(
    name="w4-group",
    description="int4 weights with one scale per group of input features",
    bits=4,
    group_size=DEFAULT_GROUP_SIZE,
    input_scale=None,
    probe="full",
    formats=("compressed-tensors", "gguf", "mlscale"),
    gguf_type="Q4_0",
)
GPTQ = Scheme(
    name="gptq",
    description="w4-group with Hessian-based error compensation",
    bits=4,
    group_size=DEFAULT_GROUP_SIZE,
    input_scale=None,
    calibration="hessians",
    base=W4_GROUP,
    formats=("compressed-tensors", "gguf", "mlscale"),
    gguf_type="Q4_0",
)
_ALL = (
    W8,
    A8,
    W8A8,
    LLM_INT8,
    BITSANDBYTES,
    SMOOTHQUANT,
    PER_TENSOR,
    HADAMARD,
    FP8,
    W4_COLUMN,
    W4_GROUP,
    GPTQ,
)
SCHEMES = {scheme.name: scheme for scheme in _ALL}
"""Every scheme by name, in the order of the probe's tables."""

PRIMARY_SCHEME = W8A8.name
"""Scheme of the probe's verdict, sensitivity prediction, `--sweep` and `--target-kl`."""
PRIMARY_WEIGHT_SCHEME = W8.name
"""Scheme by which the probe ranks weights if it cannot run the model."""
DEFAULT_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.probe == "default")
FULL_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.probe)
END_TO_END_SCHEMES = tuple(name for name in DEFAULT_SCHEMES if SCHEMES[name].computes_in_int8)
"""Schemes that a probe without `--full` also measures with all layers quantized."""
REMEDIES = {scheme.name: scheme.remedy for scheme in _ALL if scheme.remedy}
REMEDY_SCHEMES = tuple(sorted(REMEDIES, key=lambda name: REMEDIES[name].cost))
"""The probe's alternatives to the primary scheme, cheapest first."""

EXPORT_SCHEMES: dict[str, Scheme] = {name: SCHEMES[name] for name in get_args(SchemeName)}
_EXPORTS = tuple(EXPORT_SCHEMES.values())
INT8_MATMUL_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.computes_in_int8)
FOUR_BIT_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.bits == 4)
CALIBRATED_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.calibration)
MAXIMA_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.calibration == "maxima")
HESSIAN_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.calibration == "hessians")
RUNTIME_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if scheme.name not in HESSIAN_SCHEMES)
"""Schemes that round to nearest, which `make_quantized_linear` implements."""
EIGHT_BIT_TARGET_SCHEMES = tuple(
    scheme.name for scheme in _EXPORTS if scheme.bits == 8 and not scheme.calibration
)
"""Schemes that a size or KL target can use for its 8-bit layers."""
PROXY_SCHEMES: dict[str, str] = {
    scheme.name: scheme.uncalibrated_name if scheme.name in HESSIAN_SCHEMES else scheme.name
    for scheme in _EXPORTS
}
"""The round-to-nearest scheme that stands in for each one. GPTQ has less error than its proxy."""
GGUF_SCHEMES = tuple(scheme.name for scheme in _EXPORTS if "gguf" in scheme.formats)
GGUF_TENSOR_TYPES: dict[str, str] = {
    name: EXPORT_SCHEMES[name].gguf_type for name in GGUF_SCHEMES if name in RUNTIME_SCHEMES
}
"""The GGUF type of each scheme that the `gguf` package encodes."""
