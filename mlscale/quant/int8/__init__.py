"""Backward-compatible import paths for `mlscale.quant.runtime`."""
