"""Former location of `mlscale.pretrain.finetune.predictions`."""

from mlscale.pretrain.finetune.predictions import unpack

__all__ = ["unpack"]
