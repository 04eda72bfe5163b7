"""Backward-compatible import paths for `mlscale.tokenize.evaluation`."""
