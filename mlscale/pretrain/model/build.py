"""An encoder of a scale, its weights drawn from the seed."""

from __future__ import annotations

import copy
import math
from typing import TYPE_CHECKING, Any, Literal

import torch
import transformers
from transformers import ModernBertConfig, RobertaConfig

from mlscale.core.errors import UserError
from mlscale.core.seeding import derive_seed
from mlscale.pretrain.model import boundary_inputs
from mlscale.pretrain.model.attention import NAME
from mlscale.pretrain.training.config import SCALES

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

    from mlscale.pretrain.model.batches import Specials
    from mlscale.pretrain.training.config import ArchitectureName, Scale, ScaleName

WIDE, STD_WHEN_WIDE = 768, 0.02
"""The standard deviation of weights is that of RoBERTa-base at its width and grows as the width's
root falls, so that layers of any width begin with outputs of one size. A `very-low` encoder that
began with 0.02 needed twice the text."""
ALIGNED = 32
"""Features come in multiples of this, which processors multiply fastest."""
MOST_TOKENS = {"roberta": 512, "modernbert": 8_192}
"""Tokens of a sequence that a model can read."""

Head = Literal["MaskedLM", "SequenceClassification", "TokenClassification"]
"""What a model predicts, as transformers names it: masked words, labels of texts, tags of words."""
TUNED_HEADS: tuple[Head, ...] = ("SequenceClassification", "TokenClassification")
_MAPPINGS: dict[Head, str] = {
    "MaskedLM": "MASKED_LM",
    "SequenceClassification": "SEQUENCE_CLASSIFICATION",
    "TokenClassification": "TOKEN_CLASSIFICATION",
}
_FAILS: dict[Head, str] = {
    "MaskedLM": "fills in no masks",
    "SequenceClassification": "predicts no labels of texts",
    "TokenClassification": "predicts no tags of words",
}
_NAMES = {"roberta": "Roberta", "modernbert": "ModernBert"}
WHATEVER_DOCUMENTS = ("intermediate", "output", "mlp")
"""Parts of blocks that do not ask where documents end, so that one program serves all batches."""


def make_model(
    architecture: ArchitectureName,
    scale: ScaleName,
    *,
    vocabulary_size: int,
    specials: Specials,
    table_rows: int | None = None,
    dropout: float = 0.0,
    seed: int = 0,
) -> PreTrainedModel:
    """Return an encoder with a head for masked words, in float32 on the CPU.

    Models of one seed begin with the same weights, with a table and without.

    Args:
        architecture: Its kind.
        scale: Its size.
        vocabulary_size: Rows of the embedding.
        specials: Ids that are no text.
        table_rows: Of the boundary's table; None for none.
        dropout: Share of activations and attention weights that are dropped.
        seed: Of its weights.
    """
    shape = _SHAPES[architecture](SCALES[scale], specials, dropout)
    shape.vocab_size = vocabulary_size
    shape.initializer_range = STD_WHEN_WIDE * math.sqrt(WIDE / shape.hidden_size)
    torch.manual_seed(derive_seed(seed, "weights"))
    model: PreTrainedModel = model_class(shape)(shape)
    if table_rows is not None:
        model = with_table(model, table_rows)
    attend_within_documents(model)
    return model


def model_class(shape: PreTrainedConfig, head: Head = "MaskedLM") -> Any:
    """Return the class of a model, with a boundary's table where its configuration has one.

    Raises:
        KeyError: It is of another architecture.
    """
    name = f"{_NAMES[shape.model_type]}For{head}"
    if hasattr(shape, "boundary_rows"):
        return getattr(boundary_inputs, f"Boundary{name}")
    return getattr(transformers, name)


def library_class(shape: PreTrainedConfig, head: Head) -> Any:
    """Return the class that loads another's model.

    Raises:
        UserError: Models of its architecture have no such head.
    """
    known: Any = getattr(transformers, f"MODEL_FOR_{_MAPPINGS[head]}_MAPPING")
    if type(shape) not in known:
        raise UserError(
            f"a {shape.model_type} model {_FAILS[head]}",
            "encoders such as google-bert/bert-base-uncased are",
        )
    return getattr(transformers, f"AutoModelFor{head}")


def saved_head(shape: PreTrainedConfig) -> Head:
    """Return what a fine-tuned model predicts, by how it was saved.

    Raises:
        UserError: It was not fine-tuned for labels of texts or words.
    """
    saved = (shape.architectures or ["nothing that is known"])[0]
    for head in TUNED_HEADS:
        if saved.endswith(f"For{head}"):
            return head
    raise UserError(
        f"this model is saved as {saved}, which predicts no labels",
        "teach it some with `mlscale pretrain finetune`",
    )


def with_table(model: PreTrainedModel, rows: int) -> PreTrainedModel:
    """Return a plain model with a boundary's table of zeros, which changes nothing yet."""
    shape = copy.deepcopy(model.config)
    shape.boundary_rows = rows
    wider: PreTrainedModel = model_class(shape)(shape)
    wider.load_state_dict(model.state_dict(), strict=False)
    return wider


def attend_within_documents(model: PreTrainedModel) -> None:
    """Let a model take documents side by side: `groups` then says where they are."""
    model.config._attn_implementation = NAME  # which `base_model` shares


def _roberta(scale: Scale, specials: Specials, dropout: float) -> PreTrainedConfig:
    """Return RoBERTa's configuration; it numbers places from one behind the id that fills up."""
    return RobertaConfig(
        hidden_size=scale.width,
        num_hidden_layers=scale.layers,
        num_attention_heads=scale.heads,
        intermediate_size=scale.inner,
        hidden_dropout_prob=dropout,
        attention_probs_dropout_prob=dropout,
        max_position_embeddings=MOST_TOKENS["roberta"] + specials.pad + 1,
        type_vocab_size=1,
        layer_norm_eps=1e-5,
        pad_token_id=specials.pad,
        bos_token_id=specials.begin,
        eos_token_id=specials.end,
    )


def _modernbert(scale: Scale, specials: Specials, dropout: float) -> PreTrainedConfig:
    """Return ModernBERT's configuration, with about as many parameters in a block as RoBERTa's."""
    return ModernBertConfig(
        hidden_size=scale.width,
        num_hidden_layers=scale.layers,
        num_attention_heads=scale.heads,
        intermediate_size=round(2 * scale.inner / 3 / ALIGNED) * ALIGNED,
        embedding_dropout=dropout,
        mlp_dropout=dropout,
        attention_dropout=dropout,
        max_position_embeddings=MOST_TOKENS["modernbert"],
        pad_token_id=specials.pad,
        bos_token_id=specials.begin,
        eos_token_id=specials.end,
        cls_token_id=specials.begin,
        sep_token_id=specials.end,
    )


_SHAPES = {"roberta": _roberta, "modernbert": _modernbert}


def compute_twice(model: PreTrainedModel) -> None:
    """Keep only what goes from block to block, and compute the rest again in the backward pass."""
    any_model: Any = model
    enable = getattr(any_model, "activation_checkpointing_enable", None)  # not in older versions
    (enable or any_model.gradient_checkpointing_enable)({"use_reentrant": False})


def compile_blocks(model: PreTrainedModel) -> None:
    """Let torch compile what blocks do to each token by itself, when it is first called."""
    for name, module in model.base_model.named_modules():
        if name.rpartition(".")[2] in WHATEVER_DOCUMENTS:
            module.compile(dynamic=True)
