"""Former location of `mlscale.tokenize.evaluation.run`."""

from mlscale.tokenize.evaluation.run import run

__all__ = ["run"]
