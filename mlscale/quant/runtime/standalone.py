"""Remote code that loads the quantized model in this directory into Transformers, without mlscale.

It runs through `AutoModelFor...from_pretrained(DIRECTORY, trust_remote_code=True)`. Weights stay
quantized in memory and are dequantized on every call. The results match those of mlscale's own
layers, which are faster.

This file is copied verbatim into model directories, so it must not import mlscale.

Shape letters: O output and I input features; P bytes per row of a packed 4-bit weight; T tokens;
H hidden size; E experts; K experts per token; R tokens routed to one expert.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import json
import warnings
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

BATCHED_EXPERTS_CLASS = "Llama4TextExperts"
"""Experts that receive every token, multiplied by a routing weight that is zero for most."""


class QuantizedLayer(nn.Module):
    """A linear layer or convolution with quantized weights.

    Args:
        about: The layer's entry in `mlscale_quant.json`.
        tensors: The layer's tensors by name.
        convolution: The convolution to replace, or None for a linear layer.
    """

    def __init__(
        self, metadata: dict[str, Any], tensors: dict[str, Tensor], convolution: Any = None
    ) -> None:
        super().__init__()
        self.metadata = metadata
        for name, tensor in ({"bias": None} | tensors).items():
            self.register_buffer(name, tensor)
        self.kernel = () if convolution is None else convolution.kernel_size
        names = ("stride", "padding", "dilation") if self.kernel else ()
        self.options = {name: getattr(convolution, name) for name in names}
        self.stride = self.options.get("stride")  # Whisper reads this attribute

    @property
    def weight(self) -> Tensor:
        """The dequantized float32 weight, computed on each access."""
        buffers: Any = self
        weight = self._dequantize_codes()
        if "divisor" in self._buffers:
            weight = weight / buffers.divisor.float()
        if "kept" in self._buffers:
            weight = weight.index_copy(1, buffers.kept, buffers.kept_weight.float())
        return weight.view(len(weight), -1, *self.kernel) if self.kernel else weight

    def forward(self, x: Tensor) -> Tensor:
        """Return the layer's outputs in the input dtype."""
        buffers: Any = self
        inputs = x.float()
        bias = None if buffers.bias is None else buffers.bias.float()
        fake_quantize = fake_quantize_fp8 if self.metadata["kind"] == "fp8" else fake_quantize_rows
        rounds_inputs = "codes" in self._buffers and self.metadata["kind"] != "int8 weight-only"
        if self.kernel:
            if rounds_inputs:  # one activation scale per sample
                inputs = fake_quantize(inputs.flatten(1)).view(x.shape)
            convolve = {1: F.conv1d, 2: F.conv2d, 3: F.conv3d}[len(self.kernel)]
            return convolve(inputs, self.weight, bias, **self.options).to(x.dtype)
        if not rounds_inputs:
            return F.linear(inputs, self.weight, bias).to(x.dtype)
        if "divisor" in self._buffers:
            inputs = inputs / buffers.divisor.float()
        if "kept" not in self._buffers or not inputs.numel():
            return F.linear(fake_quantize(inputs), self._dequantize_codes(), bias).to(x.dtype)

        # LLM.int8(): multiply outlier features separately, in float16 unless they overflow it
        is_outlier_I = inputs.flatten(0, -2).abs().amax(0) >= self.metadata["threshold"]
        outliers = inputs[..., is_outlier_I]
        half_outliers = inputs[..., is_outlier_I].half().float()
        outlier_output = F.linear(
            torch.where(half_outliers.isinf(), outliers, half_outliers),
            self.weight[:, is_outlier_I],
            bias,
        )
        inliers = fake_quantize_rows(inputs.masked_fill(is_outlier_I, 0.0))
        return (F.linear(inliers, self._dequantize_codes()) + outlier_output).to(x.dtype)

    def _dequantize_codes(self) -> Tensor:
        """Dequantize the stored values to a float32 weight (O, I)."""
        buffers: Any = self
        if "codes" in self._buffers:
            is_fp8 = self.metadata["kind"] == "fp8"
            codes_OI = buffers.codes.view(torch.float8_e4m3fn) if is_fp8 else buffers.codes
            scaled_OI: Tensor = codes_OI.float() * buffers.scale.float()[:, None]
            return scaled_OI
        num_in = self.metadata["in"]
        both_OP2 = torch.stack(
            (buffers.pairs & 15, buffers.pairs >> 4), dim=2
        )  # two values per byte
        scale_OI = buffers.scale.float().repeat_interleave(self.metadata["group"], dim=1)[
            :, :num_in
        ]
        weight_OI: Tensor = (both_OP2.flatten(1)[:, :num_in].float() - 8) * scale_OI
        return weight_OI


def compute_row_scales(x: Tensor, max_level: int) -> Tensor:
    """Return the scale that maps the largest magnitude of each row to the highest level."""
    # CUDA multiplies by the inverse of a Python number, which rounds differently from the CPU.
    scale = x.abs().amax(-1, keepdim=True) / x.new_full((), max_level)
    return scale.clamp_min(torch.finfo(torch.float32).tiny)


def fake_quantize_rows(x: Tensor) -> Tensor:
    """Quantize each row to int8 with its own scale, and dequantize it."""
    if not x.numel():
        return x
    scale = compute_row_scales(x, 127)
    return (x / scale).round() * scale


def fake_quantize_fp8(x: Tensor) -> Tensor:
    """Quantize each row to FP8 (E4M3) with its own scale, and dequantize it."""
    if not x.numel():
        return x
    scale = compute_row_scales(x, 448)
    return (x / scale).to(torch.float8_e4m3fn).float() * scale


def install_expert_layers(experts: Any, layers: dict[str, list[Any]]) -> None:
    """Replace the fused 3-D parameters of an experts module with one layer per expert."""
    for name, modules in layers.items():
        delattr(experts, name)
        setattr(experts, name, nn.ModuleList(modules))
    experts.forward = functools.partial(run_experts, experts)


def run_experts(experts: Any, *args: Tensor, **kwargs: Tensor) -> Tensor:
    """Compute the output (T, H) of an experts module after `install_expert_layers`.

    The arguments are those of the module's own `forward`: the hidden states (T, H), and for each
    token the indices and weights (T, K) of its experts.
    """
    if kwargs:
        args = inspect.signature(type(experts).forward).bind(experts, *args, **kwargs).args[1:]
    x_TH = args[0]
    y_TH = torch.zeros_like(x_TH)
    if type(experts).__name__ == BATCHED_EXPERTS_CLASS:
        is_routed_ET = x_TH.ne(0).any(dim=-1).view(len(experts.down_proj), -1)
        for index in is_routed_ET.any(dim=1).nonzero().flatten().tolist():
            token_R = is_routed_ET[index].nonzero().flatten() + index * is_routed_ET.shape[1]
            y_TH.index_add_(0, token_R, run_expert(experts, index, x_TH[token_R]).to(y_TH.dtype))
        return y_TH
    _, index_TK, weight_TK = args
    for index in index_TK.unique().tolist():  # type: ignore[no-untyped-call]
        token_R, slot_R = torch.where(index_TK == index)
        y_RH = run_expert(experts, index, x_TH[token_R]) * weight_TK[token_R, slot_R, None]
        y_TH.index_add_(0, token_R, y_RH.to(y_TH.dtype))
    return y_TH


def run_expert(experts: Any, index: int, x_RH: Tensor) -> Tensor:
    """Compute the output (R, H) of one expert, without its routing weights."""

    def project(name: str, x: Tensor) -> Any:
        y = getattr(experts, name)[index](x)
        biases = getattr(experts, f"{name}_bias", None)
        return y if biases is None else y + biases[index]

    if not hasattr(experts, "gate_up_proj"):
        hidden = experts.act_fn(project("up_proj", x_RH))
    elif hasattr(experts, "_apply_gate"):
        hidden = experts._apply_gate(project("gate_up_proj", x_RH))
    else:
        gate, up = project("gate_up_proj", x_RH).chunk(2, dim=-1)
        hidden = experts.act_fn(gate) * up
    y_RH: Tensor = project("down_proj", hidden)
    if getattr(experts, "has_post_expert_norm", False):
        y_RH = experts.post_expert_norm(y_RH)
    return y_RH


def install_expert_placeholders(model: nn.Module, metadata: dict[str, Any]) -> None:
    """Unfuse the experts that the metadata lists, with placeholders for their quantized layers."""
    for name, experts in metadata.get("experts", {}).items():
        layers = {
            parameter: [nn.Module() for _ in range(experts["num_experts"])]
            for parameter in experts["parameters"]
        }
        install_expert_layers(model.get_submodule(name), layers)


def replace_modules(model: nn.Module, replacements: dict[nn.Module, nn.Module]) -> None:
    """Apply a mapping from old to new submodules in place, including shared references."""
    modules = dict(model.named_modules(remove_duplicate=False))
    for path, module in modules.items():
        if path and module in replacements:
            parent, _, name = path.rpartition(".")
            setattr(modules[parent], name, replacements[module])


def skip_initialization() -> Any:
    """Return a context manager that skips weight initialization, saving time and memory."""
    try:
        from transformers.initialization import no_init_weights
    except ImportError:  # another version of transformers
        return contextlib.nullcontext()
    return no_init_weights()


def load_generation_config(model: Any, directory: Path) -> None:
    """Give a model the generation settings and stop tokens in a directory, if there are any."""
    import transformers

    if model.can_generate() and (directory / "generation_config.json").is_file():
        try:
            model.generation_config = transformers.GenerationConfig.from_pretrained(directory)
        except (OSError, TypeError, ValueError) as error:
            warnings.warn(f"generation_config.json is not used: {error}", stacklevel=2)


# The `auto_map` of saved models refers to this class by name, so its spelling must not change.
class QuantisedModel:
    """The `trust_remote_code` entry point, which loads an instance of the original model class."""

    @staticmethod
    def register_for_auto_class(auto_class: Any = None) -> None:
        """Do nothing: Transformers calls this hook, but a re-saved model cannot use this loader."""

    @classmethod
    def from_pretrained(cls, folder: str, *_: Any, config: Any = None, **options: Any) -> Any:
        """Load a quantized model from a local directory, with unquantized weights in float32.

        Args:
            folder: The directory that contains this file.
            config: The model config as read by Transformers.
            options: Other `from_pretrained` arguments, which are ignored.
        """
        import transformers

        directory = Path(folder)
        metadata = json.loads((directory / "mlscale_quant.json").read_text(encoding="utf-8"))
        tensors = {
            name: tensor
            for file in sorted(directory.glob("quantised*.safetensors"))
            for name, tensor in load_file(file).items()
        }
        tensors |= {
            name: tensors[source] for name, source in metadata["tied"].items() if source in tensors
        }

        # Build an uninitialized model and install the quantized layers
        model_class = getattr(transformers, metadata["class"])
        config = config or transformers.AutoConfig.from_pretrained(folder)
        has_optional_pooler = "add_pooling_layer" in inspect.signature(model_class).parameters
        extra = {"add_pooling_layer": metadata["has_pooler"]} if has_optional_pooler else {}
        with skip_initialization():
            model = model_class(config, **extra)
        install_expert_placeholders(model, metadata)
        tensors_by_module: dict[str, dict[str, Tensor]] = {}
        for name, tensor in tensors.items():
            owner, _dot, key = name.rpartition(".")
            tensors_by_module.setdefault(owner, {})[key] = tensor
        replacements: dict[nn.Module, nn.Module] = {}
        for name, layer in metadata["layers"].items():
            module = model.get_submodule(name.removesuffix(".matrix"))
            is_convolution = isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d)
            replacements[module] = QuantizedLayer(
                layer, tensors_by_module[name], module if is_convolution else None
            )
        replace_modules(model, replacements)

        # Load the remaining tensors as float32
        for name, tensor in tensors.items():
            tensors[name] = tensor.float() if tensor.is_floating_point() else tensor
        missing, _ = model.load_state_dict(tensors, strict=False)
        quantized_prefixes = tuple(
            f"{name.removesuffix('.matrix')}." for name in metadata["layers"]
        )
        if absent := [name for name in missing if not name.startswith(quantized_prefixes)]:
            raise OSError(f"the quantized model in {folder} is incomplete: {absent[0]} is missing")
        load_generation_config(model, directory)
        return model.eval()


class QuantizedBackbone(QuantisedModel):
    """The entry point of `AutoModel` for a model with a head."""

    @classmethod
    def from_pretrained(cls, folder: str, *_: Any, config: Any = None, **options: Any) -> Any:
        """Load the model, and return it without its head."""
        return super().from_pretrained(folder, config=config, **options).base_model
