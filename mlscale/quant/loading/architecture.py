"""Determine a Transformers architecture from a config, or from tensor names and shapes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from mlscale.core.report.numbers import format_count
from mlscale.core.runs.reporter import InfoNote
from mlscale.quant.formatting import format_name_list, sanitize_for_display
from mlscale.quant.loading.configs import (
    ArchitectureHints,
    ModelConfigInfo,
    parse_architecture_hints,
)
from mlscale.quant.loading.families.albert import ALBERT_FAMILY
from mlscale.quant.loading.families.base import ConfigInferenceError, ModelFamily, ModelTensors
from mlscale.quant.loading.families.bert import BERT_FAMILY, ROBERTA_FAMILY
from mlscale.quant.loading.families.bloom import BLOOM_FAMILY
from mlscale.quant.loading.families.distilbert import DISTILBERT_FAMILY
from mlscale.quant.loading.families.falcon import FALCON_FAMILY
from mlscale.quant.loading.families.gpt2 import GPT2_FAMILY
from mlscale.quant.loading.families.gpt_neox import GPT_NEOX_FAMILY
from mlscale.quant.loading.families.llama import LLAMA_FAMILY
from mlscale.quant.loading.families.llama_meta import META_LLAMA_FAMILY
from mlscale.quant.loading.families.opt import OPT_FAMILY

if TYPE_CHECKING:
    from mlscale.quant.loading.checks import PartitionedTensors


UNKNOWN_ARCHITECTURE_REASON = (
    "the tensor names match no known architecture; pass --base-model HUB_ID_OR_DIR for a "
    "Transformers model, or --model-factory FILE.py:FUNCTION for any other module"
)
UNKNOWN_ENCODER_DECODER_REASON = (
    "the checkpoint is an encoder-decoder that matches no known base model; pass --base-model "
    "HUB_ID_OR_DIR"
)
LM_HEAD_CLASS_SUFFIXES = ("ForCausalLM", "LMHeadModel", "ForMaskedLM")
CROSS_ATTENTION_PATTERN = re.compile(
    r"(?:.*\.)?decoder\..*(?:encoder_attn|crossattention|EncDecAttention)\..*"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Architecture:
    """A model architecture to build, or the reason why none could be determined.

    Args:
        config: Transformers config values, including `model_type`; None if unknown.
        family: Transformers model type, if known.
        tensors: Weights, renamed to the Transformers convention where possible.
        source: Description of where the config came from.
        is_inferred: Whether the config was inferred from names and shapes. If so, every tensor must
            match.
        unused_tensor_pattern: Pattern of tensor names that the model may leave unused.
        unused_tensors: Names of the checkpoint's weights that are not among `tensors`.
        layout: The codebase whose tensor layout the file has, e.g. "nanoGPT"; "" for Transformers.
        constants: The integer tensors and other buffers, of which the model may need some.
        failure_reason: Why there is no config; "" if there is one.
        notes: Assumptions to report to the user.
    """

    config: Mapping[str, Any] | None
    family: str | None
    tensors: Mapping[str, Tensor]
    source: str
    is_inferred: bool = False
    unused_tensor_pattern: str = ""
    unused_tensors: tuple[str, ...] = ()
    layout: str = ""
    constants: Mapping[str, Tensor] = field(default_factory=dict)
    failure_reason: str = ""
    notes: tuple[str, ...] = ()


def find_architecture(
    config_info: ModelConfigInfo, tensors: PartitionedTensors, heads: int | None
) -> Architecture:
    """Determine the architecture of a checkpoint's tensors, preferring its config if it has one."""
    hints = _drop_unknown_activation(parse_architecture_hints(config_info.settings, heads))
    notes = [*config_info.notes]
    if config_info.declares_quantization:
        notes.append(
            f"{config_info.source} declares quantized weights, but they are floating point"
        )
    match, why_not = _try_match_family(tensors, hints)
    if config_info.model_type:
        notes.append(InfoNote(f"architecture from {config_info.source}"))
        weights, layout = _convert_layout(match, config_info.model_type, tensors.weights)
        return Architecture(
            config=config_info.settings,
            family=config_info.model_type,
            tensors=weights,
            source=config_info.source,
            layout=layout,
            constants={**tensors.buffers, **tensors.integers},
            notes=tuple(notes),
        )
    if any(CROSS_ATTENTION_PATTERN.fullmatch(name) for name in tensors.weights):
        match = None
        why_not = UNKNOWN_ENCODER_DECODER_REASON
    if match is None:
        return _make_unknown_architecture(
            None, tensors.weights, why_not or UNKNOWN_ARCHITECTURE_REASON, notes
        )
    return _infer_architecture(config_info, match, tensors.weights, heads, notes)


def _try_match_family(
    tensors: PartitionedTensors, hints: ArchitectureHints
) -> tuple[FamilyMatch | None, str]:
    try:
        return match_family(tensors.weights, tensors.buffers, hints), ""
    except ConfigInferenceError as error:
        return None, str(error)


def _convert_layout(
    match: FamilyMatch | None, model_type: str, weights: Mapping[str, Tensor]
) -> tuple[Mapping[str, Tensor], str]:
    """Return the weights in the Transformers layout, and the file's layout if that differs."""
    if match is None or match.family.name != model_type:
        return weights, ""
    try:
        inferred = match.family.infer_config(match.parts)
    except ConfigInferenceError:
        return weights, ""
    if not inferred.layout:
        return weights, ""
    unused = {name: weights[name] for name in match.unused}
    return {**inferred.convert(match.get_named_tensors()), **unused}, inferred.layout


def _infer_architecture(
    config_info: ModelConfigInfo,
    match: FamilyMatch,
    weights: Mapping[str, Tensor],
    heads: int | None,
    notes: list[str],
) -> Architecture:
    try:
        inferred = match.family.infer_config(match.parts)
        tensors = inferred.convert(match.get_named_tensors())
    except ConfigInferenceError as error:
        return _make_unknown_architecture(match.family.name, weights, str(error), notes)
    explicit = {
        key: value
        for key, value in config_info.settings.items()
        if config_info.is_config
        and value is not None
        and key not in ("architectures", "model_type")
    }
    config = {**inferred.config, **explicit}
    source = "the tensor names and shapes"
    layout = f", in {inferred.layout}'s layout" if inferred.layout else ""
    notes.append(f"architecture from {source}: {config['architectures'][0]}{layout}")
    if not heads and parse_architecture_hints(config_info.settings, None) != ArchitectureHints():
        notes.append(
            f"hyperparameters that tensor shapes do not determine are from {config_info.source}"
        )
    if inferred.assumed:
        notes.append(
            "assumed defaults for values that the checkpoint does not store: "
            f"{', '.join(inferred.assumed)}"
        )
    if not match.has_lm_head and config["architectures"][0].endswith(LM_HEAD_CLASS_SUFFIXES):
        notes.append("the checkpoint has no LM head weight, so it is tied to the input embeddings")
    if match.unused:
        unused = sanitize_for_display(format_name_list(match.unused), 400)
        notes.append(f"{format_count(len(match.unused), 'tensor')} not part of the model: {unused}")
    return Architecture(
        config=config,
        family=config["model_type"],
        tensors=tensors,
        source=config_info.source if explicit else source,
        is_inferred=not explicit,
        unused_tensor_pattern=match.family.unused_tensor_pattern,
        unused_tensors=match.unused,
        layout=inferred.layout,
        notes=tuple(notes),
    )


def _make_unknown_architecture(
    family: str | None, weights: Mapping[str, Tensor], why_not: str, notes: list[str]
) -> Architecture:
    return Architecture(
        config=None,
        family=family,
        tensors=weights,
        source="",
        failure_reason=why_not,
        notes=tuple(notes),
    )


def _drop_unknown_activation(hints: ArchitectureHints) -> ArchitectureHints:
    """Clear the activation hint if Transformers does not support that activation."""
    if hints.activation is None:
        return hints
    from transformers.activations import ACT2FN

    return hints if hints.activation in ACT2FN else replace(hints, activation=None)


PREFIX_IDENTIFIED_FAMILIES = ("roberta",)
"""Model families that differ from another family only in their tensor name prefix."""
SCORE_HEAD_WEIGHT = "score.weight"
"""Weight of a decoder's classification head. A model that has it has no LM head."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FamilyMatch:
    """A model family whose tensor names match a checkpoint.

    Args:
        family: The matching family.
        parts: The tensors that belong to the model.
        unused: Names of the checkpoint's tensors that do not belong to the model.
    """

    family: ModelFamily
    parts: ModelTensors
    unused: tuple[str, ...]

    @property
    def has_lm_head(self) -> bool:
        """Whether the checkpoint contains an LM head weight."""
        return any(name in {**self.parts.state, **self.parts.heads} for name in self.family.outputs)

    def get_named_tensors(self) -> dict[str, Tensor]:
        """Return the backbone and head tensors under their Transformers names."""
        base = "" if self.parts.is_bare else self.family.base
        return {
            **{f"{base}{name}": tensor for name, tensor in self.parts.state.items()},
            **self.parts.heads,
        }


def match_family(
    weights: Mapping[str, Tensor], buffers: Mapping[str, Tensor], hints: ArchitectureHints
) -> FamilyMatch | None:
    """Find the model family that matches the tensor names, or return None.

    Args:
        weights: Weights under their names in the checkpoint.
        buffers: Constant tensors, which may reveal further hyperparameters.
        hints: Hyperparameters from the checkpoint or the user.

    Raises:
        ConfigInferenceError: The checkpoint contains several models.
    """
    for family in MODEL_FAMILIES:
        prefixes = _find_model_prefixes(family, weights)
        if family.name in PREFIX_IDENTIFIED_FAMILIES:
            prefixes = [prefix for prefix in prefixes if _split_base_prefix(family, prefix)[1]]
        if not prefixes:
            continue
        if len(prefixes) > 1:
            shown = format_name_list(prefix or "no prefix" for prefix in prefixes)
            raise ConfigInferenceError(f"the checkpoint contains several models: {shown}")
        return _build_match(family, prefixes[0], weights, buffers, hints)
    return None


def _find_model_prefixes(family: ModelFamily, weights: Mapping[str, Tensor]) -> list[str]:
    """Return the prefixes under which all of a family's anchor tensors exist, shortest first."""
    first = family.anchors[0]
    candidates = {name[: -len(first)] for name in weights if name.endswith(first)}
    return sorted(
        (
            prefix
            for prefix in candidates
            if (not prefix or prefix.endswith("."))
            and all(f"{prefix}{anchor}" in weights for anchor in family.anchors)
        ),
        key=len,
    )


def _split_base_prefix(family: ModelFamily, prefix: str) -> tuple[str, bool]:
    """Return the prefix of the whole model, and whether it was followed by the backbone prefix."""
    if family.base and (f".{prefix}").endswith(f".{family.base}"):
        return prefix[: -len(family.base)], True
    return prefix, False


def _build_match(
    family: ModelFamily,
    prefix: str,
    weights: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor],
    hints: ArchitectureHints,
) -> FamilyMatch:
    outer, has_base = _split_base_prefix(family, prefix)
    pattern = re.compile("|".join(family.heads) or "(?!)")
    state = {}
    heads = {}
    unused = []
    for name, tensor in weights.items():
        inner = name.removeprefix(outer) if name.startswith(outer) else ""
        if inner and pattern.fullmatch(inner):
            heads[inner] = tensor
        elif name.startswith(prefix):
            state[name[len(prefix) :]] = tensor
        else:
            unused.append(name)
    tied = _is_tied(family, {**state, **heads})
    _check_no_unknown_lm_head(family, {**state, **heads}, {name: weights[name] for name in unused})
    is_backbone_only = not has_base and not heads and bool(family.base) and not family.always_output
    parts = ModelTensors(
        state=state,
        heads=heads,
        constants={
            name[len(prefix) :]: tensor
            for name, tensor in buffers.items()
            if name.startswith(prefix)
        },
        is_bare=is_backbone_only or (not heads and f"{outer}{SCORE_HEAD_WEIGHT}" in unused),
        tied=tied,
        known=hints,
    )
    return FamilyMatch(family=family, parts=parts, unused=tuple(unused))


def _check_no_unknown_lm_head(
    family: ModelFamily, tensors: Mapping[str, Tensor], unused: Mapping[str, Tensor]
) -> None:
    """Avoid assuming a tied LM head when an unused tensor could be that head.

    Raises:
        ConfigInferenceError: An unused tensor has the shape of the embedding table.
    """
    embedding = tensors.get(family.embedding)
    if embedding is None or any(name in tensors for name in family.outputs):
        return
    for name, tensor in unused.items():
        if tensor.shape == embedding.shape:
            raise ConfigInferenceError(
                f"{name} may be the LM head of a {family.title} model under an unrecognized name"
            )


def _is_tied(family: ModelFamily, tensors: Mapping[str, Tensor]) -> bool:
    """Return whether the LM head is tied: absent from the file, or equal to the embeddings."""
    outputs = [tensors[name] for name in family.outputs if name in tensors]
    embedding = tensors.get(family.embedding)
    if not outputs or embedding is None:
        return not outputs
    return outputs[0].shape == embedding.shape and torch.equal(outputs[0], embedding)


MODEL_FAMILIES = (
    LLAMA_FAMILY,
    META_LLAMA_FAMILY,
    OPT_FAMILY,
    GPT2_FAMILY,
    GPT_NEOX_FAMILY,
    BLOOM_FAMILY,
    FALCON_FAMILY,
    ROBERTA_FAMILY,
    BERT_FAMILY,
    DISTILBERT_FAMILY,
    ALBERT_FAMILY,
)
"""In match order: BLOOM also has Falcon's anchors, and RoBERTa has BERT's."""
