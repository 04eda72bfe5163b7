"""Account for every tensor of a template and every parameter of its model, block by block.

In block 0 of a Llama template, `MatrixMatcher` finds the rows of seven matrices, such as
`blk.0.attn_q.weight`, in the linear layers of `model.layers.0`. `match_parameters` then pairs the
two norms. Anything that remains on either side is an error, with these exceptions:

    Only in the template   RoPE factors (Gemma 4), a score head (Qwen3 rerankers), multi-token
                           prediction (Qwen3.5), and saved tensors that the model ignores (the key
                           projections of Gemma 4's blocks that share another block's)
    Only in the model      A vision tower (Gemma 3), zero biases (Cohere 2), scalars that become
                           metadata (Apertus's xIELU), and a head equal to the embedding (Mamba)
"""

from __future__ import annotations

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.streaming.files import iter_chunks
from mlscale.quant.formatting import format_name_list
from mlscale.quant.loading.gguf_header import BLOCK_NAME_PATTERN
from mlscale.quant.quantize.gguf.activity import is_multi_token_prediction
from mlscale.quant.quantize.gguf.architecture import USE_OTHER_FORMAT_HINT
from mlscale.quant.quantize.gguf.contents import GgufContents
from mlscale.quant.quantize.gguf.matrices import Matrix
from mlscale.quant.quantize.gguf.template.files import (
    TEMPLATE_DTYPES,
    Template,
    make_mismatch_error,
)
from mlscale.quant.quantize.gguf.template.matrices import MatrixMatcher
from mlscale.quant.quantize.gguf.template.metadata import copy_metadata
from mlscale.quant.quantize.gguf.template.parameters import list_scale_factors, match_parameters
from mlscale.quant.quantize.gguf.template.reranker import SCORE_HEAD, lacks_lm_head
from mlscale.quant.quantize.gguf.tensors import GgufTensor
from mlscale.quant.quantize.gguf.weights import list_weights
from mlscale.quant.quantize.unfuse import unfuse_experts
from mlscale.quant.structure.experts import has_fused_experts
from mlscale.quant.structure.multimodal import find_vision_prefixes

LAYER_NAME_PATTERN = re.compile(r"(?:.*?\.)?(?:layers?|h|blocks?)\.(\d+)\.")
UNQUANTIZED_PATTERN = re.compile(
    r"_norm\.|ffn_gate_inp|ffn_router|position_embd|token_types|conv1d|[._]conv\.|altup|laurel"
    r"|per_layer_model_proj|indexer|(^|\.)hc_|attn_rel_b"
)
"""Matrices that llama.cpp leaves unquantized, because they are small or need a float type."""
TABLE_ROLES = {"token_embd.weight": ("embedding", "tied embedding"), "output.weight": ("head",)}
UNQUANTIZED_REASON = "never quantized by llama.cpp"
NOT_LINEAR_REASON = "not the weight of a linear layer that the model uses"
ROPE_REASON = "computed from the config by the converter"
SCORE_HEAD_REASON = "the rows of the LM head with which a reranker scores"
PREDICTION_REASON = "not verified, since Transformers omits multi-token prediction"


def match_template(
    template: Template,
    model: Any,
    saved: Mapping[str, Tensor],
    on_progress: Callable[[int, int, str], None],
) -> GgufContents:
    """Find each tensor of a template in a model on the CPU, reading one chunk at a time.

    The model's experts are unfused, and its head is tied or untied as it is in the template.

    Args:
        template: The template.
        model: The unquantized model.
        saved: The tensors of the checkpoint's files. The converter also writes those that the model
            ignores, such as the keys of blocks that share another block's.
        on_progress: Called with the number of finished blocks, their total and a label.

    Raises:
        UserError: A tensor or a parameter has no counterpart with the same values.
    """
    omitted = find_vision_prefixes(model)
    _unfuse_experts(model)
    if lacks_lm_head(template, model):
        head = model.get_output_embeddings()
        omitted += tuple(f"{name}." for name, module in model.named_modules() if module is head)
    else:
        _tie_like_template(model, has_head="output.weight" in template.tensors)
    copied = _find_foreign_tensors(template)
    shared = {name: tensor for name, tensor in template.tensors.items() if name not in copied}
    stored = _group_by_block(shared, BLOCK_NAME_PATTERN)
    weights = _group_by_block(list_weights(model), LAYER_NAME_PATTERN)
    state = {key: value for key, value in model.state_dict().items() if not key.startswith(omitted)}
    parameters = _group_by_block(state, LAYER_NAME_PATTERN)
    saved_by_block = _group_by_block(saved, LAYER_NAME_PATTERN)
    if stored.keys() != parameters.keys():
        raise make_mismatch_error(
            f"it has {len(stored) - 1} blocks, and the checkpoint has {len(parameters) - 1}"
        )
    factors_F = _list_folded_factors(template, model)
    matrices: dict[str, Matrix] = {}
    for number, block in enumerate(sorted(stored)):
        on_progress(number, len(stored), "matching the template")
        matcher = MatrixMatcher(list(weights[block].values()), factors_F)
        used = {LAYER_NAME_PATTERN.sub("", name, 1) for name in parameters[block]}
        ignored = [
            tensor
            for name, tensor in saved_by_block[block].items()
            if LAYER_NAME_PATTERN.sub("", name, 1) not in used
        ]
        others = {}
        for name, tensor in stored[block].items():
            if not _may_be_quantized(name, tensor):
                others[name] = tensor
                copied[name] = UNQUANTIZED_REASON
            elif matrix := _match_matrix(matcher, name, tensor):
                matrices[name] = matrix
            elif name in TABLE_ROLES:
                raise _make_values_error([name])
            else:  # e.g. Gemma 4's unused key projections, which must be among `ignored`
                others[name] = tensor
                copied[name] = NOT_LINEAR_REASON
        extra, missing = _match_others(model, others, parameters[block], matcher, factors_F)
        if extra := [name for name in extra if not _is_among(others[name], ignored)]:
            raise _make_values_error(extra)
        if missing := [name for name in missing if not _is_implied(template, name, state[name])]:
            raise make_mismatch_error(f"it lacks {format_name_list(missing)}")
    type_names = {dtype: name for name, dtype in TEMPLATE_DTYPES.items()}
    return GgufContents(
        metadata=copy_metadata(template.header),
        tensors=[
            matrices.get(name) or GgufTensor(name, tensor.float(), type_names[tensor.dtype])
            for name, tensor in template.tensors.items()
        ],
        num_weights=sum(tensor.numel() for tensor in template.tensors.values()),
        copied=copied,
        omitted=[name for name in model.state_dict() if name not in state],
    )


def find_omitted_tensors(
    template: Template, contents: GgufContents, unused: Mapping[str, Tensor]
) -> list[str]:
    """Return the names of the tensors that neither the model uses nor the template has."""
    copied = [template.tensors[name] for name in contents.copied]
    has_prediction = PREDICTION_REASON in contents.copied.values()
    num_blocks = template.header.get_number("block_count")
    first_prediction = num_blocks - template.header.get_number("nextn_predict_layers")

    def is_copied(name: str) -> bool:
        # The converter changes the values of some tensors for multi-token prediction.
        block = LAYER_NAME_PATTERN.match(name)
        if has_prediction and ("mtp" in name or (block and int(block[1]) >= first_prediction)):
            return True
        return any(_is_among(stored, [unused[name]]) for stored in copied)

    return [name for name in unused if not is_copied(name)]


def _unfuse_experts(model: Any) -> None:
    unfuse_experts(model)
    vision = find_vision_prefixes(model)
    for name, module in model.named_modules():
        if "expert" in name and has_fused_experts(module) and not name.startswith(vision):
            raise UserError(
                f"GGUF export cannot separate the experts of {type(module).__name__}",
                USE_OTHER_FORMAT_HINT,
            )


def _tie_like_template(model: Any, *, has_head: bool) -> None:
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if head is None:  # a backbone
        return
    if has_head and head.weight is embedding.weight:
        # Qwen3-0.6B saves its tied head too, so the template has two tensors to quantize.
        head.weight = copy.deepcopy(embedding.weight)
    elif not has_head and head.weight is not embedding.weight:
        if not torch.equal(head.weight, embedding.weight):
            raise make_mismatch_error("its head is tied to the embedding, unlike the checkpoint's")
        head.weight = embedding.weight


def _list_folded_factors(template: Template, model: Any) -> Tensor:
    """Return the factors that rows may have. Granite's multipliers are metadata instead."""
    is_in_metadata = bool(template.header.get_number("embedding_scale"))
    return torch.ones(1) if is_in_metadata else list_scale_factors(model.config)


def _find_foreign_tensors(template: Template) -> dict[str, str]:
    """Return the tensors that no Transformers model has, each with the reason to copy it."""
    reasons = {}
    for name in template.tensors:
        if name.startswith("rope_"):
            reasons[name] = ROPE_REASON
        elif name == SCORE_HEAD:
            reasons[name] = SCORE_HEAD_REASON
        elif is_multi_token_prediction(template.header, name):
            reasons[name] = PREDICTION_REASON
    return reasons


def _group_by_block[T](items: Mapping[str, T], pattern: re.Pattern[str]) -> dict[int, dict[str, T]]:
    """Group by the block index in each name, with -1 for the names outside the blocks."""
    groups: dict[int, dict[str, T]] = defaultdict(dict)
    for name, item in items.items():
        groups[int(match[1]) if (match := pattern.match(name)) else -1][name] = item
    return groups


def _may_be_quantized(name: str, tensor: Tensor) -> bool:
    return tensor.dim() > 1 and name.endswith(".weight") and not UNQUANTIZED_PATTERN.search(name)


def _match_matrix(matcher: MatrixMatcher, name: str, tensor: Tensor) -> Matrix | None:
    for weight, is_free in matcher.is_free.items():
        is_candidate = weight.role in TABLE_ROLES.get(name, ("table",)) and is_free.all()
        if is_candidate and (matrix := matcher.match_table(name, tensor, weight)):
            return matrix
    return None if name in TABLE_ROLES else matcher.match(name, tensor)


def _match_others(
    model: Any,
    stored: Mapping[str, Tensor],
    parameters: Mapping[str, Tensor],
    matcher: MatrixMatcher,
    factors_F: Tensor,
) -> tuple[list[str], list[str]]:
    """Pair the copied tensors of a block with its remaining parameters; see `match_parameters`."""
    assigned = [weight for weight, is_free in matcher.is_free.items() if not is_free.any()]
    done = {f"{name}.weight" for weight in assigned for name in weight.modules}
    remaining = {name: tensor for name, tensor in parameters.items() if name not in done}
    # Matrices are large, so those that could only belong to a linear layer are not read again
    searched = {f"{weight.name}.weight" for weight in matcher.is_free}
    sizes = {tensor.numel() for name, tensor in remaining.items() if name not in searched}
    possible = {
        name: tensor
        for name, tensor in stored.items()
        if tensor.numel() in sizes or not _may_be_quantized(name, tensor)
    }
    extra, missing = match_parameters(model, possible, remaining, factors_F)
    return [name for name in stored if name in extra or name not in possible], missing


def _is_among(stored: Tensor, candidates: Iterable[Tensor]) -> bool:
    same_shape = (tensor for tensor in candidates if tensor.shape == stored.shape)
    return any(torch.equal(tensor.to(stored.dtype), stored) for tensor in same_shape)


def _is_implied(template: Template, name: str, tensor: Tensor) -> bool:
    """Return whether a parameter needs no tensor: a zero bias, or a block's scalar setting."""
    if tensor.numel() == 1 and (block := LAYER_NAME_PATTERN.match(name)):
        suffix = f".{name.rpartition('.')[2]}"
        index = int(block[1])
        arrays = (values for key, values in template.header.arrays.items() if key.endswith(suffix))
        return any(values[index : index + 1] == [float(tensor)] for values in arrays)
    return name.endswith("bias") and not any(chunk.any() for chunk in iter_chunks(tensor))


def _make_values_error(names: Iterable[str]) -> UserError:
    return make_mismatch_error(f"the values of {format_name_list(names)} are not in the checkpoint")
