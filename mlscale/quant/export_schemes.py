"""The schemes that `quant quantize` can export. Imported by `--help`, so it must stay lightweight.

Other modules ask for a scheme's properties instead of comparing its name.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

SchemeName = Literal["w8a8", "llm-int8", "smoothquant", "w4-group", "gptq", "fp8"]
FormatName = Literal["compressed-tensors", "gguf", "mlscale", "onnx"]
DEFAULT_GROUP_SIZE = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportScheme:
    """How a linear layer is quantized and stored.

    Args:
        name: Value of `--scheme`.
        description: One phrase for the help and the probe's report.
        bits: Bits per weight, without the scales.
        group_size: Maximum number of input features that share a scale; None for a whole row.
        calibration: What it needs from calibration data: the maximum of each input feature, the
            Hessians of GPTQ, or nothing.
        formats: The formats that can store it. All schemes need "mlscale", the fallback of `auto`.
        limitation: Why compressed-tensors cannot store it, as a phrase that follows its name.
        gguf_type: The type of its matrices in a GGUF file, if `formats` has "gguf".
        smooths: Whether it divides the inputs by SmoothQuant's scales.
        keeps_outliers: Whether outlier features are multiplied in 16 bits.
        is_float: Whether its values are floating-point numbers instead of integers.
        base: The scheme with the same storage and no calibration, if that is another one.
    """

    name: SchemeName
    description: str
    bits: int
    group_size: int | None = None
    calibration: Literal["maxima", "hessians"] | None = None
    formats: tuple[FormatName, ...]
    limitation: str = ""
    gguf_type: str = ""
    smooths: bool = False
    keeps_outliers: bool = False
    is_float: bool = False
    base: ExportScheme | None = None

    @property
    def uncalibrated_name(self) -> SchemeName:
        """The name of `base`, or else the scheme's own."""
        return self.base.name if self.base else self.name


W8A8 = ExportScheme(
    name="w8a8",
    description="int8 weights (per-channel scales) and int8 activations (per-token scales)",
    bits=8,
    formats=("compressed-tensors", "gguf", "mlscale", "onnx"),
    gguf_type="Q8_0",
)
LLM_INT8 = ExportScheme(
    name="llm-int8",
    description="w8a8 with outlier input features kept in 16-bit precision",
    bits=8,
    calibration="maxima",
    formats=("mlscale",),
    limitation="keeps outlier features in 16 bits",
    keeps_outliers=True,
)
SMOOTHQUANT = ExportScheme(
    name="smoothquant",
    description="w8a8 after migrating activation outliers into the weights",
    bits=8,
    calibration="maxima",
    formats=("compressed-tensors", "mlscale"),
    smooths=True,
    base=W8A8,
)
W4_GROUP = ExportScheme(
    name="w4-group",
    description="int4 weights with one scale per group of input features",
    bits=4,
    group_size=DEFAULT_GROUP_SIZE,
    formats=("compressed-tensors", "gguf", "mlscale"),
    gguf_type="Q4_0",
)
GPTQ = ExportScheme(
    name="gptq",
    description="w4-group with Hessian-based error compensation",
    bits=4,
    group_size=DEFAULT_GROUP_SIZE,
    calibration="hessians",
    formats=("compressed-tensors", "gguf", "mlscale"),
    gguf_type="Q4_0",
    base=W4_GROUP,
)
FP8 = ExportScheme(
    name="fp8",
    description="FP8 (e4m3) weights and activations, with the same scale granularity as w8a8",
    bits=8,
    formats=("compressed-tensors", "mlscale"),
    is_float=True,
)
_ALL = (W8A8, LLM_INT8, SMOOTHQUANT, W4_GROUP, GPTQ, FP8)

EXPORT_SCHEMES: dict[str, ExportScheme] = {scheme.name: scheme for scheme in _ALL}
FOUR_BIT_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.bits == 4)
CALIBRATED_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.calibration)
MAXIMA_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.calibration == "maxima")
HESSIAN_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.calibration == "hessians")
RUNTIME_SCHEMES = tuple(scheme.name for scheme in _ALL if scheme.name not in HESSIAN_SCHEMES)
"""Schemes that round to nearest, which `make_quantized_linear` implements."""
EIGHT_BIT_TARGET_SCHEMES = (W8A8.name, FP8.name)
"""Schemes that a size or KL target can use for its 8-bit layers."""
PROXY_SCHEMES: dict[str, str] = {
    scheme.name: scheme.uncalibrated_name if scheme.name in HESSIAN_SCHEMES else scheme.name
    for scheme in _ALL
}
"""The round-to-nearest scheme that stands in for each one. GPTQ has less error than its proxy."""
GGUF_SCHEMES = tuple(scheme.name for scheme in _ALL if "gguf" in scheme.formats)
GGUF_TENSOR_TYPES: dict[str, str] = {
    name: EXPORT_SCHEMES[name].gguf_type for name in GGUF_SCHEMES if name in RUNTIME_SCHEMES
}
"""The GGUF type of each scheme that the `gguf` package encodes."""
