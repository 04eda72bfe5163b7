"""From settings, names and shapes to an architecture that transformers can build, or why not."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from transformers.activations import ACT2FN

from mlscale.core.report.numbers import counted
from mlscale.quant.loading.configs import Known, known_of
from mlscale.quant.loading.families.albert import ALBERT
from mlscale.quant.loading.families.base import CannotDeduceError, Family, Parts
from mlscale.quant.loading.families.bert import BERT, ROBERTA
from mlscale.quant.loading.families.bloom import BLOOM
from mlscale.quant.loading.families.distilbert import DISTILBERT
from mlscale.quant.loading.families.falcon import FALCON
from mlscale.quant.loading.families.gpt2 import GPT2
from mlscale.quant.loading.families.gpt_neox import GPT_NEOX
from mlscale.quant.loading.families.llama import LLAMA
from mlscale.quant.loading.families.llama_meta import LLAMA_META
from mlscale.quant.loading.families.opt import OPT
from mlscale.quant.loading.words import listed, printable

if TYPE_CHECKING:
    from mlscale.quant.loading.checks import Sorted
    from mlscale.quant.loading.configs import Found


NO_FAMILY = (
    "the tensor names match no known architecture; pass --like HUB_ID_OR_DIR for a Transformers "
    "model, or --model-factory FILE.py:FUNCTION to probe any other module"
)
TWO_SEQUENCES = (
    "it is an encoder-decoder that matches no known base model; pass --like HUB_ID_OR_DIR"
)
WITH_OUTPUT = ("ForCausalLM", "LMHeadModel", "ForMaskedLM")
SEQUENCE_PAIR = re.compile(
    r"(?:.*\.)?decoder\..*(?:encoder_attn|crossattention|EncDecAttention)\..*"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Architecture:
    """What to build.

    Args:
        config: For transformers, with `model_type`; None when it is not known.
        family: What transformers calls it, as far as that is known.
        tensors: The weights by transformers' names, as far as those are known.
        source: Where the config is from, in words.
        is_deduced: Whether it is from names and shapes: then everything must fit.
        spare: Pattern of names that may be left over.
        why_not: Why there is no config, "" when there is one.
        notes: What was assumed.
    """

    config: Mapping[str, Any] | None
    family: str | None
    tensors: Mapping[str, Tensor]
    source: str
    is_deduced: bool = False
    spare: str = ""
    why_not: str = ""
    notes: tuple[str, ...] = ()


def find_architecture(found: Found, tensors: Sorted, heads: int | None) -> Architecture:
    """Return the architecture of weights."""
    known = _usable(known_of(found.settings, heads))
    notes = [*found.notes]
    if found.was_quantised:
        notes.append(f"{found.source} says that the weights are quantised; they are floating point")
    match, why_not = _match(tensors, known)
    if found.model_type:
        notes.append(f"architecture from {found.source}")
        return Architecture(
            config=found.settings,
            family=found.model_type,
            tensors=_by_family(match, found.model_type, tensors.weights),
            source=found.source,
            notes=tuple(notes),
        )
    if any(SEQUENCE_PAIR.fullmatch(name) for name in tensors.weights):
        match, why_not = None, TWO_SEQUENCES
    if match is None:
        return _unknown(None, tensors.weights, why_not or NO_FAMILY, notes)
    return _deduced(found, match, tensors.weights, heads, notes)


def _match(tensors: Sorted, known: Known) -> tuple[Match | None, str]:
    try:
        return match_family(tensors.weights, tensors.buffers, known), ""
    except CannotDeduceError as error:
        return None, str(error)


def _by_family(
    match: Match | None, model_type: str, weights: Mapping[str, Tensor]
) -> Mapping[str, Tensor]:
    """Return the weights as transformers has them, where the file lays them out otherwise."""
    if match is None or match.family.name != model_type:
        return weights
    try:
        deduced = match.family.deduce(match.parts)
    except CannotDeduceError:
        return weights
    if not deduced.layout:
        return weights
    unused = {name: weights[name] for name in match.unused}
    return {**deduced.convert(match.named()), **unused}


def _deduced(
    found: Found,
    match: Match,
    weights: Mapping[str, Tensor],
    heads: int | None,
    notes: list[str],
) -> Architecture:
    try:
        deduced = match.family.deduce(match.parts)
        tensors = deduced.convert(match.named())
    except CannotDeduceError as error:
        return _unknown(match.family.name, weights, str(error), notes)
    told = {
        key: value
        for key, value in found.settings.items()
        if found.is_config and value is not None and key not in ("architectures", "model_type")
    }
    config = {**deduced.config, **told}
    source = "the names and shapes of its tensors"
    layout = f", in {deduced.layout}'s layout" if deduced.layout else ""
    notes.append(f"architecture from {source}: {config['architectures'][0]}{layout}")
    if not heads and known_of(found.settings, None) != Known():
        notes.append(f"what shapes do not tell is from {found.source}")
    if deduced.assumed:
        notes.append(f"not in the file, so the usual is assumed: {', '.join(deduced.assumed)}")
    if not match.has_output and config["architectures"][0].endswith(WITH_OUTPUT):
        notes.append("no output matrix in the file: the embeddings are used for it")
    if match.unused:
        unused = printable(listed(match.unused), 400)
        notes.append(f"{counted(len(match.unused), 'tensor')} not part of the model: {unused}")
    return Architecture(
        config=config,
        family=config["model_type"],
        tensors=tensors,
        source=found.source if told else source,
        is_deduced=not told,
        spare=match.family.spare,
        notes=tuple(notes),
    )


def _unknown(
    family: str | None, weights: Mapping[str, Tensor], why_not: str, notes: list[str]
) -> Architecture:
    return Architecture(
        config=None,
        family=family,
        tensors=weights,
        source="",
        why_not=why_not,
        notes=tuple(notes),
    )


def _usable(known: Known) -> Known:
    """Return what is known without an activation that transformers has not."""
    return known if known.activation in ACT2FN else replace(known, activation=None)


PREFIXED = ("roberta",)
"""Architectures that only their prefix tells from another."""
SCORES = "score.weight"
"""The head of a decoder that classifies: then there is no output over the vocabulary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Match:
    """An architecture that fits, and the tensors by transformers' names.

    Args:
        family: The architecture.
        parts: Its tensors.
        unused: The file's names for those that are no part of it.
    """

    family: Family
    parts: Parts
    unused: tuple[str, ...]

    @property
    def has_output(self) -> bool:
        """Whether the file has a matrix from the last hidden state to the vocabulary."""
        return any(name in {**self.parts.state, **self.parts.heads} for name in self.family.outputs)

    def named(self) -> dict[str, Tensor]:
        """Return the tensors by transformers' names, of the base model and its heads."""
        base = "" if self.parts.is_bare else self.family.base
        return {
            **{f"{base}{name}": each for name, each in self.parts.state.items()},
            **self.parts.heads,
        }


def match_family(
    weights: Mapping[str, Tensor], buffers: Mapping[str, Tensor], known: Known
) -> Match | None:
    """Return the architecture whose names the tensors have, None when there is none.

    Args:
        weights: Tensors by the file's names.
        buffers: Constants beside them, which may tell more.
        known: Settings from the file or the user.

    Raises:
        CannotDeduceError: Several models are in the file.
    """
    for family in FAMILIES:
        prefixes = _prefixes(family, weights)
        if family.name in PREFIXED:
            prefixes = [prefix for prefix in prefixes if _split(family, prefix)[1]]
        if not prefixes:
            continue
        if len(prefixes) > 1:
            shown = listed(prefix or "no prefix" for prefix in prefixes)
            raise CannotDeduceError(f"several models are in the file: {shown}")
        return _taken(family, prefixes[0], weights, buffers, known)
    return None


def _prefixes(family: Family, weights: Mapping[str, Tensor]) -> list[str]:
    """Return what stands before every anchor of a family, shortest first."""
    first = family.anchors[0]
    found = {name[: -len(first)] for name in weights if name.endswith(first)}
    return sorted(
        (
            prefix
            for prefix in found
            if (not prefix or prefix.endswith("."))
            and all(f"{prefix}{anchor}" in weights for anchor in family.anchors)
        ),
        key=len,
    )


def _split(family: Family, prefix: str) -> tuple[str, bool]:
    """Return what stands before the whole model, and whether the base model's prefix is there."""
    if family.base and (f".{prefix}").endswith(f".{family.base}"):
        return prefix[: -len(family.base)], True
    return prefix, False


def _taken(
    family: Family,
    prefix: str,
    weights: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor],
    known: Known,
) -> Match:
    outer, has_base = _split(family, prefix)
    pattern = re.compile("|".join(family.heads) or "(?!)")
    state, heads, unused = {}, {}, []
    for name, tensor in weights.items():
        inner = name.removeprefix(outer) if name.startswith(outer) else ""
        if inner and pattern.fullmatch(inner):
            heads[inner] = tensor
        elif name.startswith(prefix):
            state[name[len(prefix) :]] = tensor
        else:
            unused.append(name)
    tied = _is_tied(family, {**state, **heads})
    _check_outputs(family, {**state, **heads}, {name: weights[name] for name in unused})
    is_alone = not has_base and not heads and bool(family.base) and not family.always_output
    parts = Parts(
        state=state,
        heads=heads,
        constants={
            name[len(prefix) :]: each for name, each in buffers.items() if name.startswith(prefix)
        },
        is_bare=is_alone or (not heads and f"{outer}{SCORES}" in unused),
        tied=tied,
        known=known,
    )
    return Match(family=family, parts=parts, unused=tuple(unused))


def _check_outputs(
    family: Family, tensors: Mapping[str, Tensor], unused: Mapping[str, Tensor]
) -> None:
    """Refuse to take an output for tied when another tensor may well be it.

    Raises:
        CannotDeduceError: One outside the model has the shape of the embeddings.
    """
    embedding = tensors.get(family.embedding)
    if embedding is None or any(name in tensors for name in family.outputs):
        return
    for name, tensor in unused.items():
        if tensor.shape == embedding.shape:
            raise CannotDeduceError(
                f"{name} may be the output of a {family.title} model, by a name that is not known"
            )


def _is_tied(family: Family, tensors: Mapping[str, Tensor]) -> bool:
    """Return whether the output is the embeddings: saved once, or twice with the same numbers."""
    outputs = [tensors[name] for name in family.outputs if name in tensors]
    embedding = tensors.get(family.embedding)
    if not outputs or embedding is None:
        return not outputs
    return outputs[0].shape == embedding.shape and torch.equal(outputs[0], embedding)


FAMILIES = (
    LLAMA,
    LLAMA_META,
    OPT,
    GPT2,
    GPT_NEOX,
    BLOOM,
    FALCON,
    ROBERTA,
    BERT,
    DISTILBERT,
    ALBERT,
)
"""BLOOM before Falcon, which has all its anchors but one; RoBERTa before BERT, for its prefix."""
