"""Former location of `mlscale.tokenize.tokenizer.export_config`."""

from mlscale.tokenize.tokenizer.export_config import ExportConfig

__all__ = ["ExportConfig"]
