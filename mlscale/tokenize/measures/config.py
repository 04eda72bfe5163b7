"""Former location of `mlscale.tokenize.evaluation.config`."""

from mlscale.tokenize.evaluation.config import EvalConfig

__all__ = ["EvalConfig"]
