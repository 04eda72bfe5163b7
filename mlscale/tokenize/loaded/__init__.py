"""Backward-compatible import paths for `mlscale.tokenize.tokenizer`."""
