"""Encoders whose input can also say where words begin.

This file needs torch and transformers alone: it is saved with the models that use it, so that
`from_pretrained(FOLDER, trust_remote_code=True)` of transformers' Auto classes loads them anywhere.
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
    """Adds a vector to each token's embedding, chosen by `boundary_ids` (B, T).

    To be named before a model class of transformers whose configuration has `boundary_rows`.
    Without `boundary_ids` the model is the plain one. The vectors begin as zeros.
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
        """Return what the plain model returns."""
        model: Any = super()
        if boundary_ids is not None:
            if inputs_embeds is None:
                inputs_embeds = self.get_input_embeddings()(input_ids)  # type: ignore[attr-defined]
            inputs_embeds = inputs_embeds + self.boundary_embeddings(boundary_ids)
            input_ids = None
        return model.forward(input_ids=input_ids, inputs_embeds=inputs_embeds, **options)


class BoundaryRobertaForMaskedLM(BoundaryInputs, RobertaForMaskedLM):  # type: ignore[no-untyped-call]
    """RoBERTa with boundary inputs."""


class BoundaryModernBertForMaskedLM(BoundaryInputs, ModernBertForMaskedLM):  # type: ignore[no-untyped-call]
    """ModernBERT with boundary inputs."""


class BoundaryRobertaForSequenceClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, RobertaForSequenceClassification
):
    """RoBERTa with boundary inputs, for classes or numbers of texts."""


class BoundaryModernBertForSequenceClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, ModernBertForSequenceClassification
):
    """ModernBERT with boundary inputs, for classes or numbers of texts."""


class BoundaryRobertaForTokenClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, RobertaForTokenClassification
):
    """RoBERTa with boundary inputs, for tags of words."""


class BoundaryModernBertForTokenClassification(  # type: ignore[no-untyped-call]
    BoundaryInputs, ModernBertForTokenClassification
):
    """ModernBERT with boundary inputs, for tags of words."""
