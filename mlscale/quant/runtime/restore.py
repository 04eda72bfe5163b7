"""From the folder of a quantized model back to the model, ready to run on the CPU."""

from __future__ import annotations

import inspect
import json
import types
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.initialization import no_init_weights

from mlscale.core.allocator import keep_freed_memory
from mlscale.core.errors import UserError, one_line
from mlscale.core.transformers_models import quiet_transformers
from mlscale.quant.loading.build import NoClassError, make_config
from mlscale.quant.loading.shards import read_index, read_safetensors
from mlscale.quant.loading.words import listed, printable
from mlscale.quant.runtime.compressed import in_our_names
from mlscale.quant.runtime.convert import replace
from mlscale.quant.runtime.convolution import MATRIX, IntegerConvolution
from mlscale.quant.runtime.gpt2 import from_twin, is_twin, twin_names
from mlscale.quant.runtime.layers import Int4Linear, Int8Linear, MixedInt8Linear, SmoothedInt8Linear
from mlscale.quant.runtime.stored import DESCRIPTION, FORMATS, LAYERS, NAMES, save_quantised

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

SUBFOLDER = "model"
"""Where a run of `mlscale quant quantize` puts the model."""
SHARD_BYTES = 4 * 10**9
AGAIN = "quantise the checkpoint again"


def load_quantized(folder: Path | str) -> PreTrainedModel:
    """Return the model of integer layers that `mlscale quant quantize` wrote.

    It runs as transformers' own do, `generate` included. Nothing that the folder names is run.
    From now on this process keeps up to 1 GiB that it freed: rounding takes new memory for every
    layer, and page faults for it would cost a tenth of the time.

    Args:
        folder: The model's folder, or that of the run which has it in `model/`.

    Raises:
        UserError: There is none, or its files do not go together.
    """
    folder = quantised_folder(Path(folder))
    description = read_description(folder)
    tensors = read_tensors(folder, description)
    for name, same in description["tied"].items():
        if same in tensors:
            tensors[name] = tensors[same]
    model = _empty_model(folder, description)
    try:
        for name, layer in description["layers"].items():
            _put(model, name, _make_layer(layer, name, tensors))
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise _damaged(folder, printable(one_line(error))) from None
    own = model.state_dict()
    rest = {name: _widened(tensor) for name, tensor in tensors.items() if name in own}
    layers = tuple(f"{name}." for name in description["layers"])
    absent = [name for name in own if name not in rest and not name.startswith(layers)]
    odd = [name for name in rest if rest[name].shape != own[name].shape]
    if absent or odd:
        raise _damaged(folder, f"{listed(absent or odd)} missing or of another shape")
    model.load_state_dict(rest, strict=False, assign=True)
    model.train(False)
    keep_freed_memory()
    model.save_pretrained = types.MethodType(_saver(description), model)  # type: ignore[method-assign]
    return model


def _put(model: nn.Module, name: str, layer: nn.Module) -> None:
    """Put a layer into its place, or into a convolution that takes that."""
    owner = model.get_submodule(name.removesuffix(f".{MATRIX}"))
    is_convolution = isinstance(owner, nn.Conv1d | nn.Conv2d)
    replace(model, owner, IntegerConvolution.like(owner, layer) if is_convolution else layer)


def _saver(description: Mapping[str, Any]) -> Callable[..., None]:
    """Return what is to save the model in place of transformers' way.

    That would call the weights `model.safetensors`, and `AutoModel` take random matrices for those
    it does not find among the integers.
    """

    def save_pretrained(self: Any, save_directory: Path | str, **options: Any) -> None:
        """Write the model for `load_quantized`, as `mlscale quant quantize` does.

        Raises:
            UserError: It is to be pushed to the hub, or the folder cannot be written.
        """
        if options.get("push_to_hub"):
            raise UserError(
                "a quantised model cannot be pushed to the hub", "save it, then upload the folder"
            )
        form = next(one for one, text in FORMATS.items() if text == description["format"])
        save_quantised(Path(save_directory), self, description, shard_bytes=SHARD_BYTES, form=form)
        if self.can_generate():
            self.generation_config.save_pretrained(save_directory)

    return save_pretrained


def quantised_folder(path: Path) -> Path:
    """Return the folder that holds the model's files: `path`, or `model` in it.

    Raises:
        UserError: Neither does.
    """
    for folder in (path, path / SUBFOLDER):
        if (folder / DESCRIPTION).is_file():
            return folder
    raise UserError(
        f"{path} holds no model that mlscale quantised: it has no {DESCRIPTION}",
        "`mlscale quant quantize` writes it last: was that interrupted?",
    )


def is_quantised(path: Path) -> bool:
    """Return whether a path is the folder of a quantized model, or of the run that made it."""
    return any((folder / DESCRIPTION).is_file() for folder in (path, path / SUBFOLDER))


def read_description(folder: Path) -> dict[str, Any]:
    """Return what was done to a model.

    Raises:
        UserError: The file cannot be read, or is of another version.
    """
    description = _read_object(folder / DESCRIPTION)
    if description.get("format") not in FORMATS.values():
        raise UserError(
            f"{folder / DESCRIPTION} is of the format "
            f"{printable(str(description.get('format')))!r}, not {' or '.join(FORMATS.values())}",
            AGAIN,
        )
    if not all(isinstance(description.get(key), dict) for key in ("layers", "tied")):
        raise _damaged(folder, f"{DESCRIPTION} lacks layers or tied")
    return description


def read_tensors(folder: Path, description: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return all tensors by the names of our own layers, mapped from their files.

    Args:
        folder: Of the model.
        description: What `read_description` returned of it.

    Raises:
        UserError: A file is missing or damaged.
    """
    for stem in NAMES.values():
        weights, index = folder / f"{stem}.safetensors", folder / f"{stem}.safetensors.index.json"
        if not (index.is_file() or weights.is_file()):
            continue
        is_index = index.is_file()
        found = read_index(index, trust=False).state if is_index else read_safetensors(weights)
        settings = _read_object(folder / "config.json")
        try:
            if is_twin(description, settings):
                found = from_twin(found, twin_names(settings))
        except (KeyError, RuntimeError, TypeError, ValueError) as error:
            raise _damaged(folder, printable(one_line(error))) from None
        return in_our_names(found)
    raise _damaged(folder, f"{NAMES['mlscale']}.safetensors is missing")


def layer_weight(layer: Mapping[str, Any], name: str, tensors: Mapping[str, Tensor]) -> Tensor:
    """Return the weight (O, I) float32 that an integer layer stands for.

    Args:
        layer: Of the description.
        name: Of the layer.
        tensors: All of the model's.
    """
    weight = _make_layer(layer, name, tensors).weight
    assert isinstance(weight, Tensor)  # noqa: S101 - all layers of integers have one
    return weight


def _make_layer(layer: Mapping[str, Any], name: str, tensors: Mapping[str, Tensor]) -> nn.Module:
    def take(part: str) -> Tensor:
        return tensors[f"{name}.{part}"]

    bias = tensors.get(f"{name}.bias")
    bias = None if bias is None else _widened(bias)
    kind = {text: cls for cls, text in LAYERS.items()}[layer["kind"]]
    scale = _widened(take("scale"))
    if kind is Int4Linear:
        return Int4Linear(take("pairs"), scale, int(layer["in"]), int(layer["group"]), bias)
    codes = take("codes")
    if kind is SmoothedInt8Linear:
        return SmoothedInt8Linear(codes, scale, _widened(take("divisor")), bias)
    if kind is MixedInt8Linear:
        kept = take("kept_weight")
        return MixedInt8Linear(codes, scale, take("kept"), kept, bias, float(layer["threshold"]))
    return Int8Linear(codes, scale, bias)


def _empty_model(folder: Path, description: Mapping[str, Any]) -> PreTrainedModel:
    """Return the model with memory that was never written to, and so takes none."""
    settings = _read_object(folder / "config.json")
    settings.pop("quantization_config", None)
    if is_twin(description, settings):
        settings["model_type"] = "gpt2"
    cls = getattr(transformers, str(description.get("class")), None)
    if not (isinstance(cls, type) and issubclass(cls, PreTrainedModel)):
        name = printable(str(description.get("class")))
        raise UserError(f"transformers {transformers.__version__} has no model {name!r}")
    has_choice = "add_pooling_layer" in inspect.signature(cls.__init__).parameters
    options = {"add_pooling_layer": bool(description["has_pooler"])} if has_choice else {}
    try:
        config = make_config(settings)
        with quiet_transformers(), no_init_weights(), torch.no_grad():
            return cls(config, **options)
    except (KeyError, NoClassError) as error:
        raise _damaged(folder, str(error)) from None
    except Exception as error:  # noqa: BLE001 - settings may be anything
        raise _damaged(folder, printable(one_line(error))) from None


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.is_floating_point() else tensor


def _read_object(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise UserError(f"{path} cannot be read: {printable(one_line(error))}", AGAIN) from None
    if not isinstance(content, dict):
        raise UserError(f"{path} is damaged: not a JSON object", AGAIN)
    return content


def _damaged(folder: Path, why: str) -> UserError:
    return UserError(f"{folder} does not hold a whole quantised model: {why}", AGAIN)
