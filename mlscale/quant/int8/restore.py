"""Former location of `mlscale.quant.runtime.restore`."""

from mlscale.quant.runtime.restore import load_quantized

__all__ = ["load_quantized"]
