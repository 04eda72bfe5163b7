"""Downstream loaders used to verify an export, and vLLM compatibility checks.

For a model that is streamed or on a GPU, the loaders get lazy tensors of the written files. Their
own code then decompresses each layer when it is used, on the model's device.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import io
import itertools
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn
from torch.overrides import TorchFunctionMode

from mlscale.core.data.transformers_models import (
    quiet_transformers,
    quiet_transformers_if_imported,
    select_eager_experts,
)
from mlscale.core.streaming.sources import ZeroSource
from mlscale.core.streaming.tensor import LazyTensor, defer_operations, has_lazy_tensors
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.core.system.shell import format_install_command
from mlscale.quant.planning.placement import move_model, stream_to_device
from mlscale.quant.runtime.gpt2 import GPT2_TO_OPT_CLASSES, can_export_as_opt
from mlscale.quant.runtime.restore import (
    load_quantized,
    read_stored_tensors,
    restore_quantized_model,
)
from mlscale.quant.runtime.save import find_auto_classes, iter_quantized_layers
from mlscale.quant.runtime.standalone import load_generation_config
from mlscale.quant.structure.experts import has_fused_experts

VLLM_ARCHITECTURES = frozenset(
    {
        "CohereForCausalLM",
        "FalconForCausalLM",
        "GemmaForCausalLM",
        "Gemma2ForCausalLM",
        "Gemma3ForCausalLM",
        "GraniteForCausalLM",
        "LlamaForCausalLM",
        "MistralForCausalLM",
        "Olmo2ForCausalLM",
        "OPTForCausalLM",
        "Phi3ForCausalLM",
        "Qwen2ForCausalLM",
        "Qwen3ForCausalLM",
    }
)
"""Dense models in the registry of vLLM 0.35 whose exports were checked with its layer matching."""
VLLM_GROUP_SIZES = (32, 64, 128)
"""Group sizes that vLLM's Marlin kernels support for 4-bit weights."""


@dataclass(frozen=True, slots=True)
class ExportLoader:
    """A named function that loads an exported model.

    Args:
        name: Name shown to the user.
        load: Returns the model in a directory.
        unavailable: Why the loader cannot be used here; empty if it can.
    """

    name: str
    load: Callable[[Path], nn.Module]
    unavailable: str = ""


def find_device(model: nn.Module) -> torch.device:
    """Return the device of a model, which may have only the buffers of quantized layers."""
    return next(itertools.chain(model.parameters(), model.buffers())).device


def get_compressed_loaders(model: nn.Module) -> list[ExportLoader]:
    """Return the loaders of a compressed-tensors export."""
    missing = f"compressed-tensors is not installed ({format_install_command('compressed')})"
    unavailable = "" if _has_compressed_tensors() else missing
    stream = functools.partial(_stream_compressed, device=find_device(model))
    load = stream if _is_reloaded_lazily(model) else _load_compressed
    return [ExportLoader("transformers", load, unavailable), _get_own_loader(model)]


def get_mlscale_loaders(model: nn.Module) -> list[ExportLoader]:
    """Return the loaders of an export in the mlscale format."""
    unavailable = ""
    if not find_auto_classes(type(model).__name__):
        unavailable = f"no AutoModel class loads {type(model).__name__}"
    elif has_lazy_tensors(model):
        unavailable = "it would load the whole model into memory"
    load = functools.partial(_load_remote_code, device=find_device(model))
    remote_code = ExportLoader("transformers (remote code)", load, unavailable)
    return [remote_code, _get_own_loader(model)]


def _get_own_loader(model: nn.Module) -> ExportLoader:
    """Return `load_quantized`. It makes the allocator keep freed memory, so it goes last."""
    stream = functools.partial(_stream_quantized, device=find_device(model))
    return ExportLoader("load_quantized", stream if _is_reloaded_lazily(model) else load_quantized)


def _is_reloaded_lazily(model: nn.Module) -> bool:
    return has_lazy_tensors(model) or find_device(model).type != "cpu"


def find_vllm_incompatibility(model: nn.Module) -> str:
    """Return why vLLM is not expected to load a model's compressed-tensors export, or "".

    Fused groups are not checked here: layers are selected by whole groups.
    """
    name = type(model).__name__
    if (GPT2_TO_OPT_CLASSES[name] if can_export_as_opt(model) else name) not in VLLM_ARCHITECTURES:
        return f"{name} was not checked against vLLM's layer matching"
    sizes = {layer.group for _, layer in iter_quantized_layers(model) if layer.group}
    if unsupported := sorted(sizes.difference(VLLM_GROUP_SIZES)):
        return f"vLLM's default 4-bit kernels do not support group size {unsupported[0]}"
    return ""


@contextlib.contextmanager
def silence_loaders() -> Iterator[None]:
    """Hide the progress bars and logs of transformers and compressed-tensors."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(quiet_transformers_if_imported())
        stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        # compressed-tensors logs to stdout, which must hold nothing but the result
        logger = getattr(sys.modules.get("compressed_tensors"), "logger", None)
        if logger is not None:
            logger.disable("compressed_tensors")
            stack.callback(logger.enable, "compressed_tensors")
        yield


def _has_compressed_tensors() -> bool:
    from transformers.utils.import_utils import is_compressed_tensors_available

    try:
        with quiet_transformers():
            importlib.import_module("compressed_tensors")
    except ImportError:
        return False
    return bool(is_compressed_tensors_available())


def _get_loading_class(directory: Path) -> Any:
    """Return the AutoModel class for the export, or its model class if there is none."""
    import transformers

    model_config = json.loads((directory / "config.json").read_text(encoding="utf-8"))
    class_name = model_config["architectures"][0]
    return getattr(transformers, (*find_auto_classes(class_name), class_name)[0])


@disable_hub_kernels()
def _load_compressed(directory: Path) -> nn.Module:
    model: nn.Module = _get_loading_class(directory).from_pretrained(
        directory, local_files_only=True, trust_remote_code=False, dtype=torch.float32
    )
    _upcast_experts(model)
    return model


def _upcast_experts(model: nn.Module) -> None:
    """Convert the unquantized experts that Transformers has loaded in the dtype of the file."""
    for module in filter(has_fused_experts, model.modules()):
        for name, weight in list(module.named_parameters(recurse=False)):
            if weight.dtype != torch.float32:
                setattr(module, name, nn.Parameter(weight.detach().float(), requires_grad=False))


class _LazyExpertBuffers(TorchFunctionMode):
    """Makes the 3-D buffers lazy into which Transformers copies the dequantized experts."""

    def __torch_function__(
        self,
        func: Any,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Run a PyTorch call, replacing the result of `torch.empty` if it is such a buffer."""
        result = func(*args, **(kwargs or {}))
        if func is torch.empty and result.dim() == 3 and result.is_cpu:
            return LazyTensor.from_source(ZeroSource(result.dtype), result.shape)
        return result


@disable_hub_kernels()
def _stream_compressed(directory: Path, device: torch.device) -> nn.Module:
    """Load an export with Transformers from lazy tensors, which decompress on every use."""
    import transformers

    for path in directory.glob("*.safetensors"):
        with safe_open(path, "numpy"):  # the consumers' parser must accept the header too
            pass
    config = transformers.AutoConfig.from_pretrained(directory, trust_remote_code=False)
    with defer_operations(), _LazyExpertBuffers():
        model: Any = getattr(transformers, config.architectures[0]).from_pretrained(
            None,
            config=config,
            state_dict=read_stored_tensors(directory, lazy=True),
            dtype=torch.float32,
        )
        _upcast_experts(model)
    if quantizer := getattr(model, "hf_quantizer", None):  # None if it dequantized on loading
        # A hook calls this method when the model first runs.
        compressor = quantizer.compressor
        compressor.decompress_model = defer_operations()(compressor.decompress_model)
    move_model(model, str(device))
    load_generation_config(model, directory)
    select_eager_experts(model)
    reloaded: nn.Module = model
    return reloaded


def _stream_quantized(directory: Path, device: torch.device) -> nn.Module:
    model = restore_quantized_model(directory, lazy=True)
    move_model(model, str(device))
    select_eager_experts(model)
    return model


@disable_hub_kernels()
def _load_remote_code(directory: Path, device: torch.device) -> nn.Module:
    """Load an export with `trust_remote_code`; the code is the copy that mlscale just wrote."""
    with temporary_module_cache():
        model: nn.Module = _get_loading_class(directory).from_pretrained(
            str(directory), local_files_only=True, trust_remote_code=True
        )
    stream_to_device(model, device)
    return model


def load_parameters_onto(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """Return a context in which each parameter moves to a device as soon as a loader sets it."""

    def move(module: nn.Module, name: str, param: nn.Parameter) -> None:
        if not param.is_meta:
            param.data = param.data.to(device)

    return nn.modules.module.register_module_parameter_registration_hook(move)


@contextlib.contextmanager
def temporary_module_cache() -> Iterator[None]:
    """Keep transformers from copying remote code into the user's Hugging Face cache."""
    from transformers import dynamic_module_utils

    module_utils: Any = dynamic_module_utils
    original = module_utils.HF_MODULES_CACHE
    path = list(sys.path)
    modules = set(sys.modules)
    with tempfile.TemporaryDirectory() as cache:
        module_utils.HF_MODULES_CACHE = cache
        try:
            yield
        finally:
            module_utils.HF_MODULES_CACHE = original
            sys.path[:] = path
            for name in sys.modules.keys() - modules:
                if name.startswith(module_utils.TRANSFORMERS_DYNAMIC_MODULE_NAME):
                    del sys.modules[name]
