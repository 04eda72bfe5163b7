"""Backward-compatible import paths for `mlscale.pretrain.finetune`."""
