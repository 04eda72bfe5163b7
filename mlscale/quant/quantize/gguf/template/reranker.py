"""The classification head that llama.cpp's converter gives a Qwen3 reranker.

The model answers "yes" or "no". The converter copies those two rows of the LM head to
`cls.output.weight`, and omits the LM head if it is not tied, as in Qwen3-Reranker-8B. The score is
the softmax of the two logits at the last token.

Shape letters: P prompts; L labels; I hidden features.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from mlscale.core.streaming.files import iter_chunks
from mlscale.core.streaming.tensor import materialize
from mlscale.quant.quantize.gguf.logits import compute_model_logits
from mlscale.quant.quantize.gguf.template.files import Template, make_mismatch_error

SCORE_HEAD = "cls.output.weight"
MIN_PROBABILITY = 1e-4
"""llama.cpp prints seven decimals, which leaves few digits of a smaller probability."""


def lacks_lm_head(template: Template, model: Any) -> bool:
    """Return whether a template is that of a reranker, and omits its untied LM head."""
    if SCORE_HEAD not in template.tensors or "output.weight" in template.tensors:
        return False
    return model.get_output_embeddings().weight is not model.get_input_embeddings().weight


def list_score_labels(template: Template) -> list[str]:
    """Return the label of each row of a reranker's classification head."""
    header = template.header
    return list(map(str, header.arrays.get(f"{header.architecture}.classifier.output_labels", ())))


def check_score_head(template: Template, model: Any, tokenizer: Any | None) -> None:
    """Check that each row of the template's classification head is its label's in the LM head.

    Raises:
        UserError: A row is not, or is in no row at all if its label is not a token.
    """
    if model.get_output_embeddings() is None:
        raise make_mismatch_error(f"the checkpoint has no LM head for its {SCORE_HEAD}")
    stored_LI = materialize(template.tensors[SCORE_HEAD])
    head = model.get_output_embeddings().weight
    vocabulary = tokenizer.get_vocab() if tokenizer else {}
    labels = dict(enumerate(list_score_labels(template)))
    if stored_LI.shape[1:] != head.shape[1:]:
        raise make_mismatch_error(f"its reranker head {SCORE_HEAD} has another width")
    for index, row_I in enumerate(stored_LI):
        token_id = vocabulary.get(labels.get(index))
        rows = head.detach() if token_id is None else head.detach()[token_id : token_id + 1]
        if not any((chunk.to(row_I.dtype) == row_I).all(1).any() for chunk in iter_chunks(rows)):
            raise make_mismatch_error(
                f"row {index} of its reranker head {SCORE_HEAD} is not that of the LM head"
            )


def compute_scores(template: Template, model: Any, prompts: Sequence[list[int]]) -> Tensor:
    """Return the probabilities (P, L) that the model gives the labels after each prompt."""
    states: list[Tensor] = []
    with model.get_output_embeddings().register_forward_pre_hook(
        lambda _, inputs: states.append(inputs[0][0].float().cpu())
    ):
        # The model is causal, so one pass also covers all prompts that are its prefixes
        longest = max(prompts, key=len)
        compute_model_logits(model, torch.tensor(longest))
        last_states = []
        for token_ids in prompts:
            if token_ids == longest[: len(token_ids)]:
                last_states.append(states[0][len(token_ids) - 1])
            else:
                compute_model_logits(model, torch.tensor(token_ids))
                last_states.append(states[-1][-1])
    head_LI = materialize(template.tensors[SCORE_HEAD]).float()
    return (torch.stack(last_states) @ head_LI.T).softmax(-1)


def to_logits(probabilities_PL: Tensor) -> Tensor:
    """Return the logarithms of the probabilities, as far as llama.cpp prints them."""
    return probabilities_PL.clamp_min(MIN_PROBABILITY).log()
