"""Shared types for inferring a model config from tensor names, shapes and a few hints.

Shape letters: V vocabulary; D hidden size; F feed-forward size; P positions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from mlscale.quant.loading.configs import ArchitectureHints

TensorShape = tuple[int, ...]
MASKED_LM_HEAD_TENSORS = (
    "cls.predictions.bias",
    "lm_head.dense.weight",
    "predictions.bias",
    "vocab_transform.weight",
)
"""Tensors that identify the masked LM heads of BERT, RoBERTa, ALBERT and DistilBERT."""


class ConfigInferenceError(Exception):
    """The config cannot be inferred from tensor names and shapes. The message is one line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelTensors:
    """A model's tensors under their Transformers names, with known hyperparameters.

    Args:
        state: Backbone tensors, without the backbone prefix.
        heads: Tensors outside the backbone, such as `lm_head.weight`.
        constants: Masks and rotary frequencies from older checkpoints, named as in `state`.
        is_bare: Whether the checkpoint contains only the backbone.
        tied: Whether the LM head is tied to the embeddings.
        known: Hyperparameters from the checkpoint or the user.
    """

    state: Mapping[str, Tensor]
    heads: Mapping[str, Tensor]
    constants: Mapping[str, Tensor]
    is_bare: bool
    tied: bool
    known: ArchitectureHints

    def has(self, name: str) -> bool:
        """Return whether the backbone has a tensor with this name."""
        return name in self.state

    def shape(self, name: str) -> TensorShape:
        """Return the shape of a backbone tensor.

        Raises:
            ConfigInferenceError: The tensor is missing.
        """
        if name not in self.state:
            raise ConfigInferenceError(
                f"the tensor names resemble a known architecture, but {name} is missing"
            )
        return tuple(self.state[name].shape)

    def size(self, name: str, axis: int) -> int:
        """Return the size of a backbone tensor along one axis.

        Raises:
            ConfigInferenceError: The tensor is missing or has too few dimensions.
        """
        shape = self.shape(name)
        if axis >= len(shape):
            raise ConfigInferenceError(
                f"the tensor {name} has shape {list(shape)}, expected at least {axis + 1} "
                "dimensions"
            )
        return shape[axis]

    def num_layers(self, prefix: str) -> int:
        """Count the layers whose tensor names start with `prefix`, an index and a dot.

        Raises:
            ConfigInferenceError: The layer indices are not consecutive.
        """
        pattern = re.compile(re.escape(prefix) + r"(\d+)\.")
        indices = {int(match[1]) for name in self.state if (match := pattern.match(name))}
        if indices != set(range(len(indices))):
            raise ConfigInferenceError(
                f"layers are missing from the checkpoint: found {len(indices)} of "
                f"{max(indices) + 1}"
            )
        return len(indices)

    def num_heads(self, width: int) -> int:
        """Return the known number of attention heads, which must divide the query size `width`.

        Raises:
            ConfigInferenceError: The head count is unknown or does not divide `width`.
        """
        heads = self.known.heads
        if heads is None:
            raise ConfigInferenceError(
                "the checkpoint does not store the number of attention heads: pass --num-heads N "
                "or --model-config FILE"
            )
        if width % heads:
            raise ConfigInferenceError(
                f"{heads} attention heads do not divide the hidden size {width}"
            )
        return heads

    @property
    def encoder_head(self) -> str:
        """Class name suffix for the task head of a BERT-style encoder, e.g. "ForMaskedLM"."""
        heads = self.heads
        if not heads.keys().isdisjoint(MASKED_LM_HEAD_TENSORS):
            return "ForMaskedLM"
        if "qa_outputs.weight" in heads:
            return "ForQuestionAnswering"
        if "classifier.dense.weight" in heads or "pre_classifier.weight" in heads:
            return "ForSequenceClassification"
        if "classifier.weight" in heads:
            has_pooler = self.has("pooler.dense.weight") or self.has("pooler.weight")
            return "ForSequenceClassification" if has_pooler else "ForTokenClassification"
        return "Model"

    @property
    def labels(self) -> dict[str, int]:
        """The `num_labels` config entry for a classification head; empty if there is none."""
        for name in ("classifier.weight", "classifier.out_proj.weight"):
            if name in self.heads:
                return {"num_labels": self.heads[name].shape[0]}
        return {}


@dataclass(frozen=True, slots=True, kw_only=True)
class InferredConfig:
    """A model config inferred from tensor names and shapes.

    Args:
        config: Transformers config values, including `model_type` and `architectures`.
        assumed: Descriptions of the defaults used for values that shapes do not determine.
        layout: Name of the checkpoint's tensor layout; "" for the Transformers layout.
        convert: Converts the full state dict, including prefixes and heads, to the Transformers
            layout.
    """

    config: dict[str, Any]
    assumed: tuple[str, ...] = ()
    layout: str = ""
    convert: Callable[[Mapping[str, Tensor]], dict[str, Tensor]] = dict


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFamily:
    """Rules for recognizing an architecture by its tensor names.

    Args:
        name: Transformers model type.
        title: Display name.
        base: Prefix of the backbone in a model with a head.
        anchors: Tensors that every model of the family has and that distinguish it from others.
        heads: Name patterns of tensors outside the backbone.
        outputs: Possible names of the LM head weight.
        embedding: Backbone name of the embedding table that the LM head may be tied to.
        infer_config: Infers the config. Raises `ConfigInferenceError` if the head count is unknown
            or the
            tensors do not match.
        unused_tensor_pattern: Name pattern of tensors that the model class may leave unused.
        always_output: Whether a bare backbone is also loaded with a tied LM head.
    """

    name: str
    title: str
    base: str
    anchors: tuple[str, ...]
    infer_config: Callable[[ModelTensors], InferredConfig]
    heads: tuple[str, ...] = (r"lm_head\.weight",)
    outputs: tuple[str, ...] = ("lm_head.weight",)
    embedding: str = ""
    unused_tensor_pattern: str = ""
    always_output: bool = False


def use_hint_or_default(
    hint: float | str | None, default: Any, label: str, assumed: list[str]
) -> Any:
    """Return `hint` if it is known; otherwise record the assumption and return `default`.

    Args:
        hint: The known value, or None.
        default: The default value.
        label: Name of the hyperparameter, for the note.
        assumed: List to which the note is appended.
    """
    if hint is not None:
        return hint
    assumed.append(f"{label} {default}")
    return default
