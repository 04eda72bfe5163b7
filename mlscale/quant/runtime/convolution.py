"""Convolutions whose kernels are integers, as matrices over unfolded patches.

The kernels are made anew in float32 at every call: that saves memory, not time. Where tokens would
be rounded to 8 bit, images are, with one scale each.

Shape letters: B images; O output and C input channels; H, W sides; I = C times a kernel's size.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from mlscale.quant.runtime.layers import Int8Linear
from mlscale.quant.schemes.quantizers import round_trip_rows

MATRIX = "matrix"
"""What a convolution calls its layer of integers."""


class IntegerConvolution(nn.Module):
    """A convolution without groups, over images or over time.

    Args:
        matrix: A layer of integers of the kernels (O, I), with the bias.
        kernel: Sides of a kernel.
        options: Stride, padding and dilation.
    """

    def __init__(self, matrix: nn.Module, kernel: tuple[int, ...], options: dict[str, Any]) -> None:
        super().__init__()
        self.matrix, self.kernel, self._options = matrix, kernel, options
        self.stride = options["stride"]  # Whisper asks for it

    @classmethod
    def like(cls, module: Any, matrix: nn.Module) -> IntegerConvolution:
        """Return the convolution that takes the place of an `nn.Conv1d` or `nn.Conv2d`."""
        options = {name: getattr(module, name) for name in ("stride", "padding", "dilation")}
        return cls(matrix, module.kernel_size, options)

    @property
    def weight(self) -> Tensor:
        """The kernels (O, C, H, W) float32, made anew."""
        weight_OI = self.matrix.weight
        assert isinstance(weight_OI, Tensor)  # noqa: S101 - all layers of integers have one
        return weight_OI.view(len(weight_OI), -1, *self.kernel)

    @property
    def bias(self) -> Tensor | None:
        """The bias (O,), or None."""
        bias: Any = self.matrix.bias
        return bias if isinstance(bias, Tensor) else None

    def forward(self, x_BCHW: Tensor) -> Tensor:
        """Return the outputs (B, O, H, W), in the type of the inputs."""
        x = x_BCHW.detach().float()
        if isinstance(self.matrix, Int8Linear):
            x = round_trip_rows(x.flatten(1)).view(x.shape)
        return self.convolve(x).to(x_BCHW.dtype)

    def convolve(self, x_BCHW: Tensor) -> Tensor:
        """Convolve float32 inputs with the dequantized kernels, without rounding the inputs."""
        convolve = F.conv1d if len(self.kernel) == 1 else F.conv2d
        return convolve(x_BCHW, self.weight, self.bias, **self._options)
