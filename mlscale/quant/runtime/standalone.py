"""Loads the quantized model beside this file into transformers, without mlscale.

`AutoModelFor...from_pretrained(FOLDER, trust_remote_code=True)` runs it. Weights stay integers in
memory and are made floats anew at every call: what it computes is what mlscale's own layers do, but
those are faster.

This file is copied into folders as it is, and so imports nothing of mlscale.

Shape letters: O output and I input features; G groups of a row; P pairs of a row.
"""

from __future__ import annotations

import contextlib
import inspect
import json
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F


class Matrix(nn.Module):
    """A linear layer, or the kernels of a convolution, kept as integers.

    Args:
        about: What the description says of the layer.
        tensors: Its own, by name.
        convolution: The one whose kernels they are, None for a linear layer.
    """

    def __init__(
        self, about: dict[str, Any], tensors: dict[str, Tensor], convolution: Any = None
    ) -> None:
        super().__init__()
        self.about = about
        for name, tensor in ({"bias": None} | tensors).items():
            self.register_buffer(name, tensor)
        self.kernel = () if convolution is None else convolution.kernel_size
        names = ("stride", "padding", "dilation") if self.kernel else ()
        self.options = {name: getattr(convolution, name) for name in names}
        self.stride = self.options.get("stride")  # Whisper asks for it

    @property
    def weight(self) -> Tensor:
        """What inputs that are not rounded are multiplied by, float32, made anew."""
        own: Any = self
        weight = self._of_codes()
        if "divisor" in self._buffers:
            weight = weight / own.divisor.float()
        if "kept" in self._buffers:
            weight = weight.index_copy(1, own.kept, own.kept_weight.float())
        return weight.view(len(weight), -1, *self.kernel) if self.kernel else weight

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs, in the type of the inputs."""
        own: Any = self
        given, bias = x.float(), None if own.bias is None else own.bias.float()
        if self.kernel:
            if "codes" in self._buffers:  # an image has one scale
                given = rounded(given.flatten(1)).view(x.shape)
            convolve = F.conv1d if len(self.kernel) == 1 else F.conv2d
            return convolve(given, self.weight, bias, **self.options).to(x.dtype)
        if "codes" not in self._buffers:
            return F.linear(given, self.weight, bias).to(x.dtype)
        if "divisor" in self._buffers:
            given = given / own.divisor.float()
        if "kept" not in self._buffers or not given.numel():
            return F.linear(rounded(given), self._of_codes(), bias).to(x.dtype)

        # Features with a large value stay apart, in float16 where that holds them
        large_I = given.flatten(0, -2).abs().amax(0) >= self.about["threshold"]
        large, halved = given[..., large_I], given[..., large_I].half().float()
        apart = F.linear(torch.where(halved.isinf(), large, halved), self.weight[:, large_I], bias)
        rest = rounded(given.masked_fill(large_I, 0.0))
        return (F.linear(rest, self._of_codes()) + apart).to(x.dtype)

    def _of_codes(self) -> Tensor:
        """Return what the integers stand for (O, I) float32."""
        own: Any = self
        weight_OI: Tensor
        if "codes" in self._buffers:
            weight_OI = own.codes.float() * own.scale.float()[:, None]
            return weight_OI
        num_in = self.about["in"]
        both_OP2 = torch.stack((own.pairs & 15, own.pairs >> 4), dim=2)  # two to a byte
        scale_OI = own.scale.float().repeat_interleave(self.about["group"], dim=1)[:, :num_in]
        weight_OI = (both_OP2.flatten(1)[:, :num_in].float() - 8) * scale_OI
        return weight_OI


def rounded(x: Tensor) -> Tensor:
    """Return rows as 8 bit and a scale each leave them."""
    if not x.numel():
        return x
    step = (x.abs().amax(-1, keepdim=True) / 127).clamp_min(torch.finfo(torch.float32).tiny)
    return (x / step).round() * step


def skip_initialization() -> Any:
    """Return a context in which new weights are not written to, and so take no time or memory."""
    try:
        from transformers.initialization import no_init_weights
    except ImportError:  # another version of transformers
        return contextlib.nullcontext()
    return no_init_weights()


class QuantisedModel:
    """What transformers asks for the model; what it gets is of the class that was quantized."""

    @staticmethod
    def register_for_auto_class(auto_class: Any = None) -> None:
        """Do nothing: a saved model would need this file again."""

    @classmethod
    def from_pretrained(cls, folder: str, *_: Any, config: Any = None, **options: Any) -> Any:
        """Return the model of a folder on this machine, in float32 but for its integers.

        Args:
            folder: It holds this file.
            config: The model's, as transformers read it.
            options: Of transformers; none has a meaning here.
        """
        here = Path(folder)
        about = json.loads((here / "mlscale_quant.json").read_text(encoding="utf-8"))
        tensors = {
            name: tensor
            for file in sorted(here.glob("quantised*.safetensors"))
            for name, tensor in load_file(file).items()
        }
        tensors |= {name: tensors[same] for name, same in about["tied"].items() if same in tensors}

        # The model without its weights, and integers in place of its matrices
        base = getattr(transformers, about["class"])
        config = config or transformers.AutoConfig.from_pretrained(folder)
        has_choice = "add_pooling_layer" in inspect.signature(base).parameters
        extra = {"add_pooling_layer": about["has_pooler"]} if has_choice else {}
        with skip_initialization():
            model = base(config, **extra)
        for name, layer in about["layers"].items():
            own = {
                key.rpartition(".")[2]: tensor
                for key, tensor in tensors.items()
                if key.rpartition(".")[0] == name
            }
            place = name.removesuffix(".matrix")
            module = model.get_submodule(place)
            is_convolution = isinstance(module, nn.Conv1d | nn.Conv2d)
            new = Matrix(layer, own, module if is_convolution else None)
            for parent in list(model.modules()):
                for key, child in list(parent._modules.items()):  # each of several names
                    if child is module:
                        setattr(parent, key, new)

        # All else as floats
        for name, tensor in tensors.items():
            tensors[name] = tensor.float() if tensor.is_floating_point() else tensor
        missing, _ = model.load_state_dict(tensors, strict=False)
        integers = tuple(f"{name.removesuffix('.matrix')}." for name in about["layers"])
        if absent := [name for name in missing if not name.startswith(integers)]:
            raise OSError(f"{folder} is not whole: {absent[0]} is missing")
        return model.eval()
