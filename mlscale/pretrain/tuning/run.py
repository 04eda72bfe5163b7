"""Former location of `mlscale.pretrain.finetune.run`."""

from mlscale.pretrain.finetune.run import run

__all__ = ["run"]
