"""Which models, layers and schemes Transformers can load from the compressed-tensors format."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.streaming.tensor import defer_operations
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.quant.analysis.forward import make_forward
from mlscale.quant.analysis.prober import Prober
from mlscale.quant.equivalence import EQUIVALENCE_TOLERANCE
from mlscale.quant.quantize.config import QuantizeConfig
from mlscale.quant.quantize.transforms import ReferenceOutput
from mlscale.quant.runtime.compressed import COMPRESSED_TENSORS
from mlscale.quant.runtime.convert import choose_scheme_group_size
from mlscale.quant.runtime.experts import ExpertLinear, find_expert_layouts, find_expert_slices
from mlscale.quant.runtime.gpt2 import (
    can_export_as_opt,
    map_gpt2_to_opt_names,
    to_opt_config,
    to_opt_state_dict,
)
from mlscale.quant.runtime.save import bypasses_forward_hooks
from mlscale.quant.schemes.declarations import EXPORT_SCHEMES, FOUR_BIT_SCHEMES
from mlscale.quant.structure.linears import LinearRef
from mlscale.quant.structure.multimodal import find_vision_prefixes

UNSUPPORTED_LAYER_LABELS = {
    "conv1d": "Conv1D",
    "custom": "linear layers of other classes than nn.Linear",
    "conv2d": "convolutions",
    "conv3d": "convolutions",
    "temporal": "convolutions",
}
"""Layer kinds that compressed-tensors does not support. GPT-2 avoids `Conv1D` by export as OPT."""

MIN_COMMON_GROUP_SIZE = 16
"""In smaller groups, the float32 scales would take more than 2 bits per weight."""
MAX_UNSUPPORTED_WEIGHT_FRACTION = 0.1
"""Up to this fraction of weights stays in 16 bits if that makes compressed-tensors usable."""


def find_layers_to_exclude(model: Any, layers: Sequence[LinearRef], scheme: str) -> list[str]:
    """Return the few unsupported layers that stay in 16 bits so that compressed-tensors is usable.

    For example, ViT has one patch-embedding convolution, and all its other layers are `nn.Linear`.
    The list is empty if they have too many weights, or if the format is unusable in any case.
    """
    unsupported = [layer for layer in layers if layer.kind in UNSUPPORTED_LAYER_LABELS]
    if not unsupported or _find_model_incompatibility(model, scheme):
        return []
    num_unsupported = sum(layer.num_weights for layer in unsupported)
    num_weights = sum(layer.num_weights for layer in layers)
    if num_unsupported / num_weights > MAX_UNSUPPORTED_WEIGHT_FRACTION:
        return []
    return [layer.name for layer in unsupported]


def find_unloadable_experts(model: Any, layers: Sequence[LinearRef], scheme: str) -> list[str]:
    """Return the experts that stay in 16 bits so that compressed-tensors is usable.

    The list is empty if no other layer would be quantized, or if the format is unusable anyway.
    """
    if _find_model_incompatibility(model, scheme):
        return []
    slices = find_expert_slices(model)
    layouts = find_expert_layouts(model)
    unloadable = {name for name, location in slices.items() if location.module not in layouts}
    names = [layer.name for layer in layers if layer.name in unloadable]
    return names if len(names) < len(layers) else []


def find_incompatibility(
    config: QuantizeConfig, prober: Prober, schemes: Mapping[str, str], reference: ReferenceOutput
) -> str:
    """Return why compressed-tensors does not support the model with these layer schemes, or "".

    Args:
        config: Quantization config.
        prober: Holds the model, still unmodified.
        schemes: Scheme by name for each layer that will be quantized.
        reference: Output of the unmodified model.
    """
    model = prober.model
    layers = [prober.linears[name] for name in schemes]
    return (
        _find_model_incompatibility(model, config.main_scheme)
        or _find_unsupported_layers(model, layers, reference)
        or _find_expert_incompatibility(config, model, layers, schemes)
        or _find_packing_incompatibility(model, layers, schemes)
    )


def _find_model_incompatibility(model: Any, scheme: str) -> str:
    """Return why compressed-tensors does not support this scheme or architecture, or ""."""
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.quantizers import base as quantizers_base

    if COMPRESSED_TENSORS not in EXPORT_SCHEMES[scheme].formats:
        return f"{scheme} {EXPORT_SCHEMES[scheme].limitation}"
    # transformers splits some weights while loading (e.g. DINOv2), which fails for quantized ones
    if any(
        len(conversion.target_patterns) > 1 for conversion in get_model_conversion_mapping(model)
    ):
        return f"transformers cannot load a quantized {type(model).__name__}"
    # transformers replaces Llama 4's fused experts with modules whose weights are not exported
    patched = getattr(quantizers_base, "MODULES_TO_PATCH_FOR_QUANTIZATION", {})
    for name in dict.fromkeys(type(module).__name__ for module in model.modules()):
        if name in patched and COMPRESSED_TENSORS in patched[name]["quantization_methods"]:
            return f"transformers expects another weight layout for {name}"
    return ""


def _find_unsupported_layers(
    model: Any, layers: Sequence[LinearRef], reference: ReferenceOutput
) -> str:
    name = type(model).__name__
    if can_export_as_opt(model):
        is_same = (
            reference.measure_error(lambda x: make_forward(_convert_gpt2_to_opt(model))(x))
            <= EQUIVALENCE_TOLERANCE
        )
        return "" if is_same else f"this {name} computes a different function when written as OPT"
    kinds = describe_unsupported_kinds(layers)
    return f"{name} has {kinds}" if kinds else ""


def describe_unsupported_kinds(layers: Sequence[LinearRef]) -> str:
    """Name the kinds among some layers that compressed-tensors does not support, or return ""."""
    kinds = {layer.kind for layer in layers} & UNSUPPORTED_LAYER_LABELS.keys()
    return " and ".join(sorted({UNSUPPORTED_LAYER_LABELS[kind] for kind in kinds}))


def _convert_gpt2_to_opt(model: Any) -> Any:
    """Return a float GPT-2 converted to OPT as the export converts it, sharing its memory."""
    import transformers

    config_dict = model.config.to_dict() | {"architectures": [type(model).__name__]}
    with defer_operations():
        tensors = to_opt_state_dict(model.state_dict(), map_gpt2_to_opt_names(config_dict))
    config_dict = to_opt_config(config_dict)
    with disable_hub_kernels(), quiet_transformers(), torch.device("meta"):
        config = transformers.OPTConfig.from_dict(config_dict)
        opt_model = getattr(transformers, config_dict["architectures"][0])(config)
    opt_model.load_state_dict(tensors, assign=True)
    return opt_model.eval()


def _list_group_sizes(layers: Sequence[LinearRef], schemes: Mapping[str, str]) -> set[int]:
    return {
        choose_scheme_group_size(schemes[linear.name], linear.weight.shape[1]) for linear in layers
    }


def _find_expert_incompatibility(
    config: QuantizeConfig, model: Any, layers: Sequence[LinearRef], schemes: Mapping[str, str]
) -> str:
    """Return why Transformers cannot load these quantized experts, or ""."""
    slices = find_expert_slices(model)
    layouts = find_expert_layouts(model)
    experts = [linear for linear in layers if linear.name in slices]
    if any(slices[linear.name].module not in layouts for linear in experts):
        return f"transformers cannot load quantized experts into {type(model).__name__}"
    used_schemes = {schemes[linear.name] for linear in experts}
    if len(used_schemes) > 1:
        return "transformers needs one bit width for the experts of all layers"
    sizes = _list_group_sizes(experts, schemes)
    is_four_bit = not used_schemes.isdisjoint(FOUR_BIT_SCHEMES)
    # A common group size needs more scales, which a size target does not allow for
    can_repeat_scales = not config.has_size_target and math.gcd(*sizes) >= MIN_COMMON_GROUP_SIZE
    if is_four_bit and len(sizes) > 1 and not can_repeat_scales:
        return "transformers needs one group size for all projections of the experts"
    return ""


def _find_packing_incompatibility(
    model: Any, layers: Sequence[LinearRef], schemes: Mapping[str, str]
) -> str:
    """Return why Transformers cannot load this mix of layer formats, or "".

    With more than one format, transformers keeps 4-bit layers packed while it loads, so they have
    no `weight`. It then runs the model's initialization code, which in T5 and others reads it.
    """
    layers = [linear for linear in layers if not isinstance(linear.module, ExpertLinear)]
    packed = [linear for linear in layers if schemes[linear.name] in FOUR_BIT_SCHEMES]
    group_sizes = _list_group_sizes(packed, schemes)
    is_uniform = len(packed) == len(layers) and len(group_sizes) == 1
    if not packed or is_uniform or can_export_as_opt(model):
        return ""
    vision_prefixes = find_vision_prefixes(model)
    if any(f"{linear.name}.".startswith(vision_prefixes) for linear in layers):
        return "transformers cannot run a quantized vision tower with mixed bit widths or groups"
    if bypasses_forward_hooks(model):
        return (
            f"transformers cannot dequantize {type(model).__name__} with mixed bit widths or group "
            "sizes before its first call"
        )
    with disable_hub_kernels(), quiet_transformers(), torch.device("meta"):
        skeleton = type(model)(copy.deepcopy(model.config))
    for module in skeleton.modules():
        module._is_hf_initialized = False
    for linear in packed:
        del skeleton.get_submodule(linear.module_name).weight
    try:
        skeleton.initialize_weights()
    except AttributeError:
        return (
            f"transformers cannot load {type(model).__name__} with mixed bit widths or group sizes"
        )
    return ""
