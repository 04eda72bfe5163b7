"""What the rest of the study knows of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

VOCABULARY_KEYS = ("vocab_size", "n_vocab", "vocabulary_size")
EMBEDDINGS = (
    "embed_tokens.weight",
    "wte.weight",
    "embed_in.weight",
    "word_embeddings.weight",
    "tok_embeddings.weight",
    "shared.weight",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Identification:
    """Where a checkpoint's config and tokenizer came from; stored in `result.json`.

    Args:
        base_model: Hub ID or directory of the base model, if one was matched or given.
        base_model_method: How the base model was determined.
        config_source: Where the config came from.
        tokenizer_source: Where the tokenizer or preprocessor came from; None without one.
        confirmed_by: "loss" or "embeddings" if that check confirmed the tokenizer.
        loss: Language modeling loss on a short English text, in nats per token.
        num_heads: Number of attention heads, if it had to be inferred.
        heads_method: "loss", "weights", or "assumed" if neither was conclusive.
    """

    base_model: str | None = None
    base_model_method: str | None = None
    config_source: str | None = None
    tokenizer_source: str | None = None
    confirmed_by: str | None = None
    loss: float | None = None
    num_heads: int | None = None
    heads_method: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """A checkpoint as it was read.

    Args:
        path: The file or folder, as it was given.
        kind: "huggingface folder", "safetensors", "sharded safetensors", "state dict",
            "lightning", "training dict" or "gguf".
        family: What transformers calls the architecture, as in "llama"; None when not known.
        model: The transformers model in float32, in evaluation mode, on the CPU; None when only
            weights are known. Its parameters share memory with `state` where the file holds
            float32: change one in place and the other changes too, but never the file.
        state: Tensors by the file's names, prefixes taken off, of tied ones the first; mapped from
            the file where its format allows that, so that they take memory when they are used.
        config: Architecture settings; where they are from is said in `notes`.
        tokenizer: The transformers tokenizer found beside it, or None.
        why_no_model: "" when there is a model, otherwise one line that says why not.
        weights_note: What was done to the weights before they got here, as when a GGUF file was
            dequantized; "" otherwise.
        notes: What was assumed, defaulted or left out, in plain words, each said once.
        identification: Where the config and the tokenizer came from.
        preprocessing_folder: Directory with the tokenizer or preprocessor files, if they are not
            next to the weights.
        has_foreign_config: Whether the config file next to the weights belongs to another model.
    """

    path: Path
    kind: str
    family: str | None
    model: nn.Module | None
    state: Mapping[str, Tensor]
    config: Mapping[str, Any] | None
    tokenizer: Any | None
    why_no_model: str
    weights_note: str
    notes: tuple[str, ...]
    identification: Identification = Identification()
    preprocessing_folder: Path | None = None
    has_foreign_config: bool = False

    @property
    def folder(self) -> Path:
        """Directory with the tokenizer or preprocessor files."""
        return self.preprocessing_folder or (self.path if self.path.is_dir() else self.path.parent)

    def with_notes(self, *notes: str) -> Checkpoint:
        """Return a copy with additional notes."""
        return replace(self, notes=(*self.notes, *notes))

    def identified(self, **fields: Any) -> Checkpoint:
        """Return a copy with the given fields of `identification` updated."""
        return replace(self, identification=replace(self.identification, **fields))


def takes_text(model: Any) -> bool:
    """Return whether there is a model and its main input is token IDs."""
    return getattr(model, "main_input_name", None) == "input_ids"


def vocabulary_size(checkpoint: Checkpoint) -> int | None:
    """Return the number of rows of a checkpoint's embedding table, if known."""
    for key in VOCABULARY_KEYS:
        value = (checkpoint.config or {}).get(key)
        if isinstance(value, int) and not isinstance(value, bool) and value > 0:
            return value
    table = find_embedding_table(checkpoint.state)
    return None if table is None else len(table)


def find_embedding_table(state: Mapping[str, Tensor]) -> Tensor | None:
    """Return the token embedding table of a state dict, or None if it is absent or ambiguous."""
    tables = [
        tensor for name, tensor in state.items() if name.endswith(EMBEDDINGS) and tensor.dim() == 2
    ]
    return tables[0] if len({len(table) for table in tables}) == 1 else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Weights:
    """What a reader of one format found in a file.

    Args:
        kind: As in `Checkpoint`.
        state: Tensors by name.
        settings: Architecture or training settings that lie beside the tensors, {} without any.
        notes: As in `Checkpoint`.
    """

    kind: str
    state: Mapping[str, Tensor]
    settings: Mapping[str, Any]
    notes: tuple[str, ...] = ()
