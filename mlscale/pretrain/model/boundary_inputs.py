"""Encoders with an additional input embedding for word boundaries.

This file depends only on PyTorch and Transformers. It is saved with the models that use it, so that
the Auto classes can load them anywhere with `from_pretrained(path, trust_remote_code=True)`. Saved
configs refer to these classes by name, so do not rename them.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from transformers import (
    ModernBertForMaskedLM,
    ModernBertForSequenceClassification,
    ModernBertForTokenClassification,
    RobertaForMaskedLM,
    RobertaForSequenceClassification,
    RobertaForTokenClassification,
)


class BoundaryInputs:
    """Mixin that adds a boundary embedding, indexed by `boundary_ids` (B, T), to the inputs.

    List it before a Transformers model class whose config has `boundary_rows`. Without
    `boundary_ids`, the model behaves like the base class. The embedding is initialized to zero.
    """

    def __init__(self, config: Any) -> None:
        super().__init__(config)  # type: ignore[call-arg]
        table = nn.Embedding(config.boundary_rows, config.hidden_size)
        nn.init.zeros_(table.weight)
        self.boundary_embeddings = table

    def forward(
        self,
        input_ids: Tensor | None = None,
        boundary_ids: Tensor | None = None,
        inputs_embeds: Tensor | None = None,
        **options: Any,
    ) -> Any:
        """Add the boundary embeddings, if `boundary_ids` is given, and run the base model."""
        model: Any = super()
        if boundary_ids is not None:
            if inputs_embeds is None:
                inputs_embeds = self.get_input_embeddings()(input_ids)  # type: ignore[attr-defined]
            inputs_embeds = inputs_embeds + self.boundary_embeddings(boundary_ids)
            input_ids = None
        return model.forward(input_ids=input_ids, inputs_embeds=inputs_embeds, **options)


class BoundaryRobertaForMaskedLM(BoundaryInputs, RobertaForMaskedLM):  # type: ignore[no-untyped-call]
    """RoBERTa masked language model with word-boundary embeddings."""


class BoundaryModernBertForMaskedLM(BoundaryInputs, ModernBertForMaskedLM):  # type: ignore[no-untyped-call]
    """ModernBERT masked language model with word-boundary embeddings."""


class BoundaryRobertaForSequenceClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, RobertaForSequenceClassification
):
    """RoBERTa with word-boundary embeddings, for sequence classification or regression."""


class BoundaryModernBertForSequenceClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, ModernBertForSequenceClassification
):
    """ModernBERT with word-boundary embeddings, for sequence classification or regression."""


class BoundaryRobertaForTokenClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, RobertaForTokenClassification
):
    """RoBERTa with word-boundary embeddings, for token classification."""


class BoundaryModernBertForTokenClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, ModernBertForTokenClassification
):
    """ModernBERT with word-boundary embeddings, for token classification."""
