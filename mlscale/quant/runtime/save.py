"""Save a quantized model: safetensors weights, `config.json` and quantization metadata.

The compressed-tensors format is loaded natively by Transformers. The mlscale format covers the
models that it does not support, and is loaded through remote code saved with the weights. Its
weight files deliberately have nonstandard names: otherwise, without that code, Transformers would
only warn and initialize the quantized layers randomly.

Float tensors are saved in 16 bits when that is lossless. Unquantized matrices were already rounded
to 16 bits, and norm gains often come from a 16-bit checkpoint.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from mlscale.core.streaming.files import write_safetensors
from mlscale.core.streaming.shards import write_shards
from mlscale.core.streaming.tensor import defer_operations, to_lazy
from mlscale.core.system.files import to_json, translate_write_errors, write_atomic
from mlscale.core.system.signatures import read_signature
from mlscale.quant.loading.checkpoint import is_backbone, takes_text
from mlscale.quant.runtime import standalone
from mlscale.quant.runtime.base import FP8_FORMAT, QuantizedLinear
from mlscale.quant.runtime.compressed import (
    COMPRESSED_TENSORS,
    build_quantization_config,
    to_compressed_tensors,
)
from mlscale.quant.runtime.convert import is_lossless_in
from mlscale.quant.runtime.experts import (
    ExpertsLayout,
    describe_unfused_experts,
    find_expert_layouts,
    find_expert_slices,
    find_stored_experts_kind,
    iter_stored_layer_names,
    to_stored_experts,
)
from mlscale.quant.runtime.gpt2 import (
    can_export_as_opt,
    map_gpt2_to_opt_names,
    to_opt_config,
    to_opt_state_dict,
)
from mlscale.quant.runtime.kept_experts import (
    find_kept_expert_layouts,
    list_kept_weights,
    split_kept_experts,
)
from mlscale.quant.runtime.names import (
    UNCHANGED_NAMES,
    StoredNames,
    get_stored_module,
    plan_stored_names,
    to_stored_tensors,
)
from mlscale.quant.runtime.standalone import QuantisedModel
from mlscale.quant.structure.experts import find_routers, has_fused_experts
from mlscale.quant.structure.multimodal import find_vision_prefixes

FORMAT_VERSIONS = {"mlscale": "mlscale.quantised/1", COMPRESSED_TENSORS: "mlscale.quantised/2"}
"""Value of "format" in the metadata file, by export format."""
QUANT_METADATA_FILE = "mlscale_quant.json"
WEIGHT_FILE_STEMS = {"mlscale": "quantised", COMPRESSED_TENSORS: "model"}
"""Stem of the weight file names, by export format."""
REMOTE_CODE_MODULE = "modeling_quantised"
"""Module name under which `standalone.py` is copied into a model directory."""
SENTENCE_MODULES_ATTRIBUTE = "has_sentence_modules"
"""Set on a model that is exported with the modules of sentence-transformers."""


def save_quantized(
    directory: Path,
    model: Any,
    metadata: Mapping[str, Any],
    *,
    shard_bytes: int,
    export_format: str = "mlscale",
    source: Mapping[str, Tensor] | None = None,
) -> list[str]:
    """Save a quantized model. The metadata file is written last and marks the save as complete.

    Args:
        directory: Output directory, created if missing. Earlier metadata and weights are deleted
            first.
        model: A Transformers model with quantized layers.
        metadata: JSON-serializable metadata. The fields needed for loading are added to it.
            Transformers loads a compressed-tensors export in its "dtype".
        shard_bytes: Maximum shard size, unless a single tensor is larger.
        export_format: "mlscale", or "compressed-tensors" if that supports all layers.
        source: The checkpoint's tensors, whose names a compressed-tensors export keeps. Default:
            the names in `metadata`, or else those of the model.

    Returns:
        The names of the files written.

    Raises:
        WorkFailed: The disk is full.
        UserError: The directory is not writable.
    """
    with translate_write_errors(directory):
        directory.mkdir(parents=True, exist_ok=True)
        (directory / QUANT_METADATA_FILE).unlink(missing_ok=True)
        for stem in WEIGHT_FILE_STEMS.values():
            for pattern in (".safetensors", ".safetensors.index.json", "-*-of-*.safetensors"):
                for old in directory.glob(stem + pattern):
                    old.unlink()
    tensors, tied = deduplicate_state_dict(model)
    layers = dict(iter_quantized_layers(model))
    model_config = json.loads(model.config.to_json_string(use_diff=False))
    for source_key in ("auto_map", "quantization_config"):
        model_config.pop(source_key, None)
    model_config["architectures"] = [type(model).__name__]
    layouts = find_expert_layouts(model) if export_format == COMPRESSED_TENSORS else {}
    kept_layouts = find_kept_expert_layouts(model) if export_format == COMPRESSED_TENSORS else {}
    stored_names = metadata.get("stored_names") or UNCHANGED_NAMES
    if export_format == COMPRESSED_TENSORS:
        dtype = metadata.get("dtype", "float32")
        slices = find_expert_slices(model)
        dense = {name: layer for name, layer in layers.items() if name not in slices}
        with defer_operations():
            tensors = to_stored_experts(_rename_quantized_tensors(tensors, dense), layouts, model)
            tensors = split_kept_experts(tensors, kept_layouts, getattr(torch, dtype))
            if source is not None and not can_export_as_opt(model):
                stored_names = plan_stored_names(model, tensors, tied, source)
            tensors, model_config = _convert_to_compressed_format(
                model, dense, {**layouts, **kept_layouts}, stored_names, tensors, model_config
            )
        _set_dtype(model_config, dtype)
    else:
        loader = f"{REMOTE_CODE_MODULE}.{QuantisedModel.__name__}"
        model_config["auto_map"] = dict.fromkeys(find_auto_classes(type(model).__name__), loader)
        if getattr(model, SENTENCE_MODULES_ATTRIBUTE, False):  # it may load only the backbone
            loader = f"{REMOTE_CODE_MODULE}.{standalone.QuantizedBackbone.__name__}"
            model_config["auto_map"].setdefault("AutoModel", loader)
    unchanged = {stored_names["renamed"].get(key, key) for key in list_kept_weights(kept_layouts)}
    stem = WEIGHT_FILE_STEMS[export_format]
    names = write_weights(directory, stem, tensors, shard_bytes, unchanged=unchanged)
    if export_format != COMPRESSED_TENSORS:
        names.append(f"{REMOTE_CODE_MODULE}.py")
        write_atomic(directory / names[-1], Path(standalone.__file__).read_text(encoding="utf-8"))
    write_atomic(directory / "config.json", to_json(model_config) + "\n")
    full_metadata = {
        "format": FORMAT_VERSIONS[export_format],
        "class": type(model).__name__,
        "has_pooler": getattr(model, "pooler", None) is not None,
        **metadata,
        "layers": {name: module.describe() for name, module in layers.items()},
        "tied": tied,
        "experts": describe_unfused_experts(model),
        "stored_experts": layouts,
        "kept_experts": kept_layouts,
        "stored_names": stored_names,
    }
    write_atomic(directory / QUANT_METADATA_FILE, to_json(full_metadata) + "\n")
    return [*names, "config.json", QUANT_METADATA_FILE]


def _set_dtype(model_config: dict[str, Any], dtype: str) -> None:
    """Set the dtype of a config and of its sub-configs, e.g. that of a vision tower."""
    model_config["dtype"] = dtype
    for value in model_config.values():
        if isinstance(value, dict) and "dtype" in value:
            _set_dtype(value, dtype)


@functools.cache
def find_auto_classes(class_name: str) -> tuple[str, ...]:
    """Return the names of the AutoModel classes that can load a given Transformers model class."""
    import transformers

    model_class = getattr(transformers, class_name, None)
    if model_class is None:
        return ()
    names = []
    for name in dir(transformers):
        if name.startswith("AutoModel"):
            mapping = getattr(getattr(transformers, name), "_model_mapping", {})
            model_classes = mapping.get(model_class.config_class, ())
            if model_class in (
                model_classes if isinstance(model_classes, tuple) else (model_classes,)
            ):
                names.append(name)
    return tuple(names)


def _convert_to_compressed_format(
    model: nn.Module,
    layers: Mapping[str, QuantizedLinear],
    layouts: Mapping[str, ExpertsLayout],
    stored_names: StoredNames,
    tensors: Mapping[str, Tensor],
    model_config: dict[str, Any],
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Give the tensors their names in the file, and add `quantization_config` to the config."""
    from transformers.pytorch_utils import Conv1D

    tensors = to_stored_tensors(tensors, stored_names)
    float_layers = [
        name for name, module in model.named_modules() if isinstance(module, (nn.Linear, Conv1D))
    ]
    float_layers = list(
        dict.fromkeys([*float_layers, *_list_float_moe_layers(model, layouts, stored_names)])
    )
    has_optional_pooler = "add_pooling_layer" in read_signature(type(model)).parameters
    if has_optional_pooler and getattr(model, "pooler", None) is None:
        float_layers.append(
            r"re:pooler\b"
        )  # `from_pretrained` adds one, and cannot initialize int8
    opt_names: dict[str, list[str]] = {}
    if can_export_as_opt(model):
        opt_names = map_gpt2_to_opt_names(model_config)
        tensors = to_opt_state_dict(tensors, opt_names)
        model_config = to_opt_config(model_config)

    def list_names(layer: str) -> list[str]:
        """Return the names by which loaders match a layer: in Transformers, and in the file."""
        return opt_names.get(layer) or [
            *dict.fromkeys([layer, get_stored_module(layer, stored_names)])
        ]

    experts_kind = find_stored_experts_kind(model)
    if layouts and experts_kind is None:  # all are kept; see `kept_experts.py`
        experts_kind = (FP8_FORMAT, None)
    model_config["quantization_config"] = build_quantization_config(
        {name: layer for key, layer in layers.items() for name in list_names(key)},
        list(dict.fromkeys(name for key in float_layers for name in list_names(key))),
        experts_kind,
    )
    # Otherwise, a hook decompresses the weights when the model is first called. `generate` runs an
    # encoder or a vision tower before that, and sentence-transformers calls `forward` directly.
    quantization = model_config["quantization_config"]
    vision_prefixes = find_vision_prefixes(model)
    is_encoder = bypasses_forward_hooks(model) and len(quantization["config_groups"]) == 1
    if is_encoder or any(f"{name}.".startswith(vision_prefixes) for name in layers):
        quantization["dequantize"] = True
    return tensors, model_config


def bypasses_forward_hooks(model: Any) -> bool:
    """Return whether the usual first call of a model can reach a layer without `model(...)`."""
    is_encoder_decoder = getattr(model.config, "is_encoder_decoder", False)
    # CLIP has `get_image_features`, and sentence-transformers drops a masked LM's head.
    has_towers = hasattr(model, "get_text_features")
    is_masked_lm = type(model).__name__.endswith("ForMaskedLM")
    return bool(is_encoder_decoder or has_towers or is_masked_lm or is_sentence_model(model))


def is_sentence_model(model: Any) -> bool:
    """Return whether a model could be a sentence-transformers embedding model or reranker."""
    is_reranker = type(model).__name__.endswith("ForSequenceClassification")
    has_modules = getattr(model, SENTENCE_MODULES_ATTRIBUTE, False)
    return takes_text(model) and (is_backbone(model) or is_reranker or has_modules)


def _list_float_moe_layers(
    model: nn.Module, layouts: Mapping[str, ExpertsLayout], stored_names: StoredNames
) -> list[str]:
    """List the routers and unquantized fused experts, which vLLM treats as linear layers."""
    names = list(find_routers(model))
    for name, module in model.named_modules():
        if has_fused_experts(module):
            # The attribute name of the MoE block differs between Transformers and vLLM
            stored_name = get_stored_module(name, stored_names, "down_proj")
            if name in layouts:
                first = next(iter_stored_layer_names(layouts[name], "down_proj", 0))
                stored_name = get_stored_module(first, stored_names).rsplit(".", 2)[0]
            layers = (re.escape(item.rsplit(".", 2)[0]) for item in (name, stored_name))
            names += [rf"re:{layer}\.(.+\.)?experts(\.\d+\..+)?$" for layer in layers]
    stored = (key for layout in layouts.values() for key in layout["renamed"].values())
    return [*names, *(key.removesuffix(".weight") for key in stored if key.endswith(".weight"))]


def _rename_quantized_tensors(
    tensors: Mapping[str, Tensor], layers: Mapping[str, QuantizedLinear]
) -> dict[str, Tensor]:
    """Convert the quantized layers of a state dict to compressed-tensors names and shapes."""
    tensors_by_layer: dict[str, dict[str, Tensor]] = {}
    renamed: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if owner in layers:
            tensors_by_layer.setdefault(owner, {})[part] = tensor
        else:
            renamed[name] = tensor
    for owner, layer_tensors in tensors_by_layer.items():
        converted = to_compressed_tensors(layers[owner], layer_tensors)
        renamed |= {f"{owner}.{part}": tensor for part, tensor in converted.items()}
    return renamed


def iter_quantized_layers(model: nn.Module) -> Iterator[tuple[str, QuantizedLinear]]:
    """Yield (name, quantized layer) pairs. A shared layer is yielded under each of its names."""
    for name, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, QuantizedLinear):
            yield name, module


def deduplicate_state_dict(model: nn.Module) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the unique tensors by name, and a map from each tied name to the stored name."""
    tensors: dict[str, Tensor] = {}
    tied: dict[str, str] = {}
    first: dict[tuple[int, int, tuple[int, ...]], str] = {}
    for name, tensor in model.state_dict().items():
        identity = (tensor.data_ptr(), tensor.storage_offset(), tuple(tensor.shape))
        if tensor.numel() and identity in first:
            tied[name] = first[identity]
            continue
        first[identity] = name
        tensors[name] = tensor
    return tensors, tied


def write_weights(
    directory: Path,
    stem: str,
    tensors: Mapping[str, Tensor],
    shard_bytes: int,
    *,
    unchanged: Container[str] = (),
) -> list[str]:
    """Write tensors as one safetensors file, or as shards with an index. Return the file names.

    Those that are not named in `unchanged` are stored in 16 bits if that is lossless.
    """
    write_shard = functools.partial(_write_shard, unchanged=unchanged)
    return write_shards(directory, stem, tensors, shard_bytes, write_shard)


def _write_shard(path: Path, tensors: Mapping[str, Tensor], unchanged: Container[str]) -> None:
    compact = {
        name: tensor if name in unchanged else _downcast_if_lossless(tensor)
        for name, tensor in tensors.items()
    }
    write_safetensors(path, compact, {"format": "pt"})  # Transformers requires this metadata


def _downcast_if_lossless(tensor: Tensor) -> Tensor:
    """Return a tensor in bfloat16 or float16 if that is lossless. It is converted on writing."""
    if tensor.dtype == torch.float32:
        for dtype in (torch.bfloat16, torch.float16):
            if is_lossless_in(tensor, dtype):
                return to_lazy(tensor).to(dtype)
    return tensor
