"""Loading of the model that a `--model` run has saved, without its data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError
from mlscale.supervised.tasks.pretrained.causal_models import needs_whole_class
from mlscale.supervised.tasks.pretrained.classifier_adapters import add_classifier_adapter
from mlscale.supervised.tasks.pretrained.lora import add_adapter
from mlscale.supervised.tasks.pretrained.models import (
    AUTO_CLASS_NAMES,
    PretrainedModel,
    open_pretrained_model,
)
from mlscale.supervised.tasks.pretrained.saved_adapter import resize_embeddings


def load_finetuned_model(directory: Path, settings: Mapping[str, Any]) -> nn.Module:
    """Load a saved model, or a saved adapter on its base model as it was during training.

    Args:
        directory: The run's `model` directory.
        settings: The run's configuration.

    Raises:
        UserError: The files are unreadable, or the adapter's base model is unavailable or has
            changed.
    """
    with quiet_transformers():
        checkpoint = open_pretrained_model(str(directory))
        objective = checkpoint.adapter_objective or _find_objective(checkpoint)
        if objective == "causal-lm" and needs_whole_class(checkpoint):
            checkpoint = replace(checkpoint, prefers_whole_class=True)
        if checkpoint.adapter is None:
            return checkpoint.build(objective)
        if objective != "causal-lm":
            loaded = checkpoint.load_weights(objective, dtype=torch.float32)
            return add_classifier_adapter(loaded, checkpoint, objective)
        base = checkpoint.load_weights(
            objective,
            dtype=getattr(torch, settings.get("dtype", "float32")),
            in_4bit=settings.get("load_in_4bit", False),
        ).model
        if saved := checkpoint.saved_adapter:
            resize_embeddings(base, saved.choose_vocab_size(len(checkpoint.load_tokenizer())))
        return add_adapter(base, checkpoint.base_name, checkpoint.adapter, None)


def _find_objective(checkpoint: PretrainedModel) -> str:
    """Return the objective of the class that saved a checkpoint."""
    for objective in checkpoint.objectives:
        mapping = getattr(transformers, AUTO_CLASS_NAMES[objective][1])
        classes = mapping.get(type(checkpoint.config), ())
        names = {cls.__name__ for cls in (classes if isinstance(classes, tuple) else [classes])}
        if names.intersection(checkpoint.config.architectures or ()):
            return objective
    if "causal-lm" in checkpoint.objectives:  # saved in the class that has its towers
        return "causal-lm"
    raise UserError(f"the config.json of {checkpoint.name} names no supported architecture")
