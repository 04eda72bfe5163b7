"""Models of integer layers on disk: safetensors, what the model is, and what was done to it.

Where the format of compressed-tensors has a place for all layers, it is written, and transformers
loads the folder. Our own format is for the others; transformers loads it with the code beside it.
Its files are not called as transformers expects weights to be: without that code it would load the
model with random matrices in place of those that are integers, and only warn.

Numbers that are not integers are stored in 16 bit where that loses nothing: tables and matrices
were rounded to it, and gains may have come in it.
"""

from __future__ import annotations

import functools
import inspect
import json
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers
from torch import nn
from transformers.pytorch_utils import Conv1D

from mlscale.core.files import to_json, write_atomic, writing
from mlscale.quant.runtime import standalone
from mlscale.quant.runtime.compressed import METHOD, in_their_names, settings_of
from mlscale.quant.runtime.gpt2 import as_twin, has_twin, twin_names, twin_settings
from mlscale.quant.runtime.layers import Int4Linear, Int8Linear, MixedInt8Linear, SmoothedInt8Linear
from mlscale.quant.runtime.standalone import QuantisedModel

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from torch import Tensor

FORMATS = {"mlscale": "mlscale.quantised/1", METHOD: "mlscale.quantised/2"}
"""What the description says of itself, by how tensors are called."""
DESCRIPTION = "mlscale_quant.json"
NAMES = {"mlscale": "quantised", METHOD: "model"}
"""What files of weights are called."""
CODE = "modeling_quantised"
"""What `standalone` is called in a folder."""
LAYERS: dict[type[nn.Module], str] = {
    Int8Linear: "int8",
    SmoothedInt8Linear: "int8 smoothed",
    MixedInt8Linear: "int8 mixed",
    Int4Linear: "int4 grouped",
}
"""Kinds of layers by what the description calls them."""
BESIDE = (
    "tokenizer.json", "tokenizer_config.json", "tokenizer.model", "special_tokens_map.json",
    "added_tokens.json", "vocab.json", "vocab.txt", "merges.txt", "spiece.model",
    "sentencepiece.bpe.model", "tekken.json", "chat_template.jinja", "generation_config.json",
    "preprocessor_config.json", "processor_config.json",
)  # fmt: skip
"""Files that are copied as they are."""


def save_quantised(
    folder: Path,
    model: Any,
    description: Mapping[str, Any],
    *,
    shard_bytes: int,
    form: str = "mlscale",
) -> list[str]:
    """Write a model of integer layers; the description comes last, so that it says all is there.

    Args:
        folder: Created when missing; a description from before is removed first.
        model: Of transformers, with integer layers.
        description: What was done, JSON-ready; what is needed to load the model is added.
        shard_bytes: Size that a file of weights stays below, unless one tensor is larger.
        form: "mlscale", or "compressed-tensors" where all layers fit into that.

    Returns:
        The names of the files.

    Raises:
        WorkFailed: The disk is full.
        UserError: The folder cannot be written.
    """
    with writing(folder):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / DESCRIPTION).unlink(missing_ok=True)
        for stem in NAMES.values():
            for old in folder.glob(f"{stem}*.safetensors*"):
                old.unlink()
    tensors, tied = _tensors_of(model)
    layers = dict(_integer_layers(model))
    settings = json.loads(model.config.to_json_string(use_diff=False))
    for of_source in ("auto_map", "quantization_config"):
        settings.pop(of_source, None)
    settings["architectures"] = [type(model).__name__]
    if form == METHOD:
        tensors, settings = _for_others(model, layers, tensors, settings)
    else:
        loader = f"{CODE}.{QuantisedModel.__name__}"
        settings["auto_map"] = dict.fromkeys(find_auto_classes(type(model).__name__), loader)
    names = _write_weights(folder, NAMES[form], tensors, shard_bytes)
    if form != METHOD:
        names.append(f"{CODE}.py")
        write_atomic(folder / names[-1], Path(standalone.__file__).read_text(encoding="utf-8"))
    write_atomic(folder / "config.json", to_json(settings) + "\n")
    full = {
        "format": FORMATS[form],
        "class": type(model).__name__,
        "has_pooler": getattr(model, "pooler", None) is not None,
        **description,
        "layers": {name: _layer(module) for name, module in layers.items()},
        "tied": tied,
    }
    write_atomic(folder / DESCRIPTION, to_json(full) + "\n")
    return [*names, "config.json", DESCRIPTION]


@functools.cache
def find_auto_classes(class_name: str) -> tuple[str, ...]:
    """Return the names of the AutoModel classes that load a model class of transformers."""
    model_class = getattr(transformers, class_name, None)
    if model_class is None:
        return ()
    found = []
    for name in dir(transformers):
        if name.startswith("AutoModel"):
            mapping = getattr(getattr(transformers, name), "_model_mapping", {})
            known = mapping.get(model_class.config_class, ())
            if model_class in (known if isinstance(known, tuple) else (known,)):
                found.append(name)
    return tuple(found)


def _for_others(
    model: nn.Module,
    layers: Mapping[str, nn.Module],
    tensors: Mapping[str, Tensor],
    settings: dict[str, Any],
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return tensors and the content of `config.json` as transformers and vLLM expect them."""
    tensors = _renamed(tensors, layers)
    floats = [name for name, one in model.named_modules() if isinstance(one, (nn.Linear, Conv1D))]
    has_optional_pooler = "add_pooling_layer" in inspect.signature(type(model)).parameters
    if has_optional_pooler and getattr(model, "pooler", None) is None:
        floats.append(r"re:pooler\b")  # `from_pretrained` adds one, and cannot initialize int8
    new: dict[str, list[str]] = {}
    if has_twin(model):
        new = twin_names(settings)
        tensors, settings = as_twin(tensors, new), twin_settings(settings)
    settings["dtype"] = "float32"  # what is stored in 16 bit is computed as it was here
    settings["quantization_config"] = settings_of(
        {one: layer for name, layer in layers.items() for one in new.get(name, [name])},
        [one for name in floats for one in new.get(name, [name])],
    )
    return tensors, settings


def _renamed(tensors: Mapping[str, Tensor], layers: Mapping[str, nn.Module]) -> dict[str, Tensor]:
    """Return tensors, those of layers of integers as compressed-tensors has them."""
    parts: dict[str, dict[str, Tensor]] = {}
    found: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        owner, _, part = name.rpartition(".")
        if owner in layers:
            parts.setdefault(owner, {})[part] = tensor
        else:
            found[name] = tensor
    for owner, own in parts.items():
        theirs = in_their_names(layers[owner], own)
        found |= {f"{owner}.{part}": tensor for part, tensor in theirs.items()}
    return found


def copy_beside(source: Path, folder: Path) -> list[str]:
    """Copy the tokenizer and what else belongs to a checkpoint, and return the files' names."""
    found = [name for name in BESIDE if (source / name).is_file()]
    for name in found:
        with writing(folder / name):
            shutil.copyfile(source / name, folder / name)
    return found


def _integer_layers(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield them by name, one that is held in several places each time."""
    for name, module in model.named_modules(remove_duplicate=False):
        if type(module) in LAYERS:
            yield name, module


def _layer(module: Any) -> dict[str, Any]:
    """Return what a layer is beside its tensors."""
    described: dict[str, Any] = {
        "kind": LAYERS[type(module)],
        "in": module.in_features,
        "out": module.out_features,
    }
    if isinstance(module, MixedInt8Linear):
        described |= {"threshold": module.threshold, "kept_features": module.kept.tolist()}
    if isinstance(module, Int4Linear):
        described["group"] = module.group
    return described


def _tensors_of(model: nn.Module) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors by name, and which others are the same as one of them."""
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


def _write_weights(
    folder: Path, stem: str, tensors: Mapping[str, Tensor], shard_bytes: int
) -> list[str]:
    shards = _shards(tensors, shard_bytes)
    if len(shards) == 1:
        file = f"{stem}.safetensors"
        _write_shard(folder / file, {name: tensors[name] for name in shards[0]})
        return [file]
    places: dict[str, str] = {}
    files = []
    for number, names in enumerate(shards, start=1):
        file = f"{stem}-{number:05}-of-{len(shards):05}.safetensors"
        _write_shard(folder / file, {name: tensors[name] for name in names})
        places |= dict.fromkeys(names, file)
        files.append(file)
    index = f"{stem}.safetensors.index.json"
    write_atomic(folder / index, to_json({"metadata": {}, "weight_map": places}) + "\n")
    return [*files, index]


def _shards(tensors: Mapping[str, Tensor], shard_bytes: int) -> list[list[str]]:
    """Return names in groups whose tensors together stay below a size."""
    shards: list[list[str]] = [[]]
    size = 0
    for name, tensor in tensors.items():
        own = tensor.numel() * tensor.element_size()
        if shards[-1] and size + own > shard_bytes:
            shards.append([])
            size = 0
        shards[-1].append(name)
        size += own
    return shards


def _write_shard(path: Path, tensors: Mapping[str, Tensor]) -> None:
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    temporary = path.with_name(f".{path.name}.tmp")
    narrow = {name: _narrowed(one) for name, one in tensors.items()}
    with writing(path):
        try:
            temporary.touch()
            mode = temporary.stat().st_mode  # others may serve it; safetensors keeps them out
            save_file(narrow, temporary, metadata={"format": "pt"})  # transformers asks for it
            temporary.chmod(mode)
            temporary.replace(path)
        except SafetensorError as error:
            temporary.unlink(missing_ok=True)
            raise _of_system(error) from None
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise


def _of_system(error: Exception) -> OSError:
    """Return the error of the operating system that safetensors puts into words of its own."""
    found = re.search(r"(\w[^:(]*) \(os error (\d+)\)", str(error))
    return OSError(int(found[2]), found[1]) if found else OSError(str(error))


def _narrowed(tensor: Tensor) -> Tensor:
    """Return the values in 16 bit where all have them, in memory of their own otherwise."""
    tensor = tensor.detach()
    if tensor.dtype == torch.float32:
        for kind in (torch.bfloat16, torch.float16):
            narrow = tensor.to(kind)
            if torch.equal(narrow.float(), tensor):
                return narrow.contiguous()
    return tensor.clone(memory_format=torch.contiguous_format)
