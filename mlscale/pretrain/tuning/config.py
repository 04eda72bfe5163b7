"""Former location of `mlscale.pretrain.finetune.config`."""

from mlscale.pretrain.finetune.config import FinetuneConfig

__all__ = ["FinetuneConfig"]
