"""Convolutions with quantized kernels, stored as linear layers over unfolded patches.

The kernels are dequantized to float32 on every call, which saves memory but not time. So they have
the scheme w8 by default. With 8-bit activations, each input sample has one scale.

Shape letters: B batch size; O output and C input channels; H, W spatial size; I = C * kernel size.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.schemes.fp8 import fake_quantize_fp8
from mlscale.quant.schemes.quantizers import fake_quantize_rows
from mlscale.quant.structure.linears import Convolution

if TYPE_CHECKING:
    from mlscale.quant.runtime.base import InputRounding, QuantizedLinear

CONV_INNER_LAYER = "matrix"
"""Name of the submodule that stores a quantized convolution's weight."""
CONVOLUTION_FUNCTIONS = {1: F.conv1d, 2: F.conv2d, 3: F.conv3d}
"""By the number of spatial dimensions."""


ROUND_SAMPLES: dict[InputRounding, Callable[[Tensor], Tensor]] = {
    "int8": lambda x_BCHW: fake_quantize_rows(x_BCHW.flatten(1)).view(x_BCHW.shape),
    "fp8": lambda x_BCHW: fake_quantize_fp8(x_BCHW.flatten(1)).view(x_BCHW.shape),
    "none": lambda x_BCHW: x_BCHW,
}


class QuantizedConv(nn.Module):
    """An ungrouped 1-D, 2-D or 3-D convolution with a quantized kernel.

    Args:
        matrix: Quantized linear layer that stores the flattened kernels (O, I) and the bias.
        kernel: Kernel size.
        options: Stride, padding and dilation.
    """

    def __init__(
        self, matrix: QuantizedLinear, kernel: tuple[int, ...], options: dict[str, Any]
    ) -> None:
        super().__init__()
        self.matrix = matrix
        self.kernel = kernel
        self._options = options
        self.stride = options["stride"]  # Whisper reads this attribute

    @classmethod
    def from_conv(cls, module: Any, matrix: QuantizedLinear) -> QuantizedConv:
        """Build a quantized convolution with the geometry of a `Convolution`."""
        options = {name: getattr(module, name) for name in ("stride", "padding", "dilation")}
        return cls(matrix, module.kernel_size, options)

    @property
    def weight(self) -> Tensor:
        """The dequantized float32 kernels (O, C, H, W), computed on each access."""
        weight_OI = self.matrix.weight
        assert isinstance(weight_OI, Tensor)  # noqa: S101 - every quantized layer has a weight
        return weight_OI.view(len(weight_OI), -1, *self.kernel)

    @property
    def out_channels(self) -> int:
        """The number of output channels, which a model's own code may read."""
        return self.matrix.out_features

    @property
    def bias(self) -> Tensor | None:
        """The bias (O,), or None."""
        return self.matrix.bias

    def forward(self, x_BCHW: Tensor) -> Tensor:
        """Return the outputs (B, O, H, W) in the input dtype."""
        if x_BCHW.dim() == len(self.kernel) + 1:  # one sample, without a batch dimension
            return self.forward(x_BCHW[None])[0]
        x = ROUND_SAMPLES[self.matrix.input_rounding](x_BCHW.detach().float())
        return self.convolve(x).to(x_BCHW.dtype)

    def convolve(self, x_BCHW: Tensor) -> Tensor:
        """Convolve float32 inputs with the dequantized kernels, without rounding the inputs."""
        convolve = CONVOLUTION_FUNCTIONS[len(self.kernel)]
        return convolve(x_BCHW, self.weight, self.bias, **self._options)


def make_replacement(module: nn.Module, layer: QuantizedLinear) -> nn.Module:
    """Return the replacement for a module, given the quantized layer with its weight and bias."""
    return QuantizedConv.from_conv(module, layer) if isinstance(module, Convolution) else layer
