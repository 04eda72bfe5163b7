"""Former location of `mlscale.tokenize.tokenizer.export`."""

from mlscale.tokenize.tokenizer.export import run

__all__ = ["run"]
