"""What an architecture is known by, and what shapes and a few settings say of it.

Letters in shapes: V vocabulary, D width, F width of the feed-forward part, P positions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from mlscale.quant.loading.configs import Known

Shape = tuple[int, ...]
MASKED_HEADS = (
    "cls.predictions.bias",
    "lm_head.dense.weight",
    "predictions.bias",
    "vocab_transform.weight",
)
"""Tensors of the heads that fill in masks: of BERT, RoBERTa, ALBERT and DistilBERT."""


class CannotDeduceError(Exception):
    """Names and shapes do not say enough; the message is one plain line for the report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The tensors of a model by transformers' names for them, and what is known beside them.

    Args:
        state: Tensors by name, without the prefix of the base model.
        heads: Those outside the base model, as `lm_head.weight`, by name.
        constants: Masks and frequencies of old files, by name as in `state`.
        is_bare: Whether it is the base model alone.
        tied: Whether the output matrix is the embeddings' own tensor.
        known: Settings from the file or from the user.
    """

    state: Mapping[str, Tensor]
    heads: Mapping[str, Tensor]
    constants: Mapping[str, Tensor]
    is_bare: bool
    tied: bool
    known: Known

    def has(self, name: str) -> bool:
        """Return whether the base model has a tensor."""
        return name in self.state

    def shape(self, name: str) -> Shape:
        """Return the shape of a tensor of the base model.

        Raises:
            CannotDeduceError: There is no such tensor.
        """
        if name not in self.state:
            raise CannotDeduceError(
                f"its names are like those of a known model, but {name} is missing"
            )
        return tuple(self.state[name].shape)

    def size(self, name: str, axis: int) -> int:
        """Return one size of a tensor of the base model.

        Raises:
            CannotDeduceError: There is no such tensor, or no such axis.
        """
        shape = self.shape(name)
        if axis >= len(shape):
            raise CannotDeduceError(f"{name} has the shape {list(shape)}, which no known model has")
        return shape[axis]

    def num_layers(self, before: str) -> int:
        """Return the number of layers, whose names are `before`, a number and a dot.

        Raises:
            CannotDeduceError: Numbers are left out.
        """
        pattern = re.compile(re.escape(before) + r"(\d+)\.")
        numbers = {int(found[1]) for name in self.state if (found := pattern.match(name))}
        if numbers != set(range(len(numbers))):
            raise CannotDeduceError(
                f"layers are missing: of {max(numbers) + 1} there are {len(numbers)}"
            )
        return len(numbers)

    def num_heads(self, width: int) -> int:
        """Return the attention heads, which shapes do not tell.

        Args:
            width: Of the queries of all heads.

        Raises:
            CannotDeduceError: They are not known, or do not divide the width.
        """
        heads = self.known.heads
        if heads is None:
            raise CannotDeduceError(
                "the number of attention heads is not in the file: give --heads N or "
                "--model-config FILE"
            )
        if width % heads:
            raise CannotDeduceError(f"{heads} heads do not divide a width of {width}")
        return heads

    @property
    def encoder_head(self) -> str:
        """What stands on a BERT-like encoder, as the end of the name of its class."""
        heads = self.heads
        if not heads.keys().isdisjoint(MASKED_HEADS):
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
        """The setting of how many labels a classifier has; {} without one."""
        for name in ("classifier.weight", "classifier.out_proj.weight"):
            if name in self.heads:
                return {"num_labels": self.heads[name].shape[0]}
        return {}


@dataclass(frozen=True, slots=True, kw_only=True)
class Deduced:
    """An architecture as deduced.

    Args:
        config: For transformers, with `model_type` and `architectures`.
        assumed: What shapes do not tell and was taken as usual, in plain words.
        layout: Whose names and shapes the file has where they are not transformers' own.
        convert: From the tensors by transformers' names, prefixes and heads included, to what
            transformers' model of them takes.
    """

    config: dict[str, Any]
    assumed: tuple[str, ...] = ()
    layout: str = ""
    convert: Callable[[Mapping[str, Tensor]], dict[str, Tensor]] = dict


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """An architecture.

    Args:
        name: What transformers calls it.
        title: What people call it.
        base: Prefix of the base model within a model with a head.
        anchors: Tensors that every model of it has and that tell it from others.
        heads: Patterns of names of tensors outside the base model.
        outputs: Names of the matrix from the last hidden state to the vocabulary, of which a
            file has one.
        embedding: The embeddings it may be tied to, within the base model.
        deduce: From the parts of a model to its architecture; raises CannotDeduceError where the
            head count is not known, or the tensors are not of this family.
        spare: Pattern of names that are there and that the class with the head does not use.
        always_output: Whether the base model saved alone has an output all the same, tied.
    """

    name: str
    title: str
    base: str
    anchors: tuple[str, ...]
    deduce: Callable[[Parts], Deduced]
    heads: tuple[str, ...] = (r"lm_head\.weight",)
    outputs: tuple[str, ...] = ("lm_head.weight",)
    embedding: str = ""
    spare: str = ""
    always_output: bool = False


def usual(known: float | str | None, otherwise: Any, what: str, assumed: list[str]) -> Any:
    """Return a setting that is known, or what is usual, which is noted.

    Args:
        known: The setting, or None.
        otherwise: What is usual.
        what: Its name in words.
        assumed: Where to note it.
    """
    if known is not None:
        return known
    assumed.append(f"{what} {otherwise}")
    return otherwise
