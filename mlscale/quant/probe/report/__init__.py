"""HTML report of `mlscale quant probe`."""
