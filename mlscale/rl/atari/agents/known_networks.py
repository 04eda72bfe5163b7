"""The two networks that most Atari policies are, put together from the weights of a file.

Letters: O outputs and I inputs of a layer, H height, W width; N frames, A actions, Z atoms.

Sources: Mnih et al. 2015 (three convolutions); Espeholt et al. 2018, IMPALA (residual stages).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import nn

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

NATURE_STRIDES = (4, 2, 1)
POOL, POOL_STRIDE = 3, 2


class Layer(NamedTuple):
    """The weights of one layer.

    Attributes:
        weight: (O, I) of a linear layer, (O, I, H, W) of a convolution.
        bias: (O,).
    """

    weight: Tensor
    bias: Tensor


class Stage(NamedTuple):
    """The convolutions of a residual stage: the first, and two of each of two blocks."""

    first: Layer
    blocks: tuple[tuple[Layer, Layer], tuple[Layer, Layer]]


def nature(convolutions: Sequence[Layer], linear: Sequence[Layer]) -> nn.Sequential:
    """Return the network of three convolutions and then linear layers, ReLU between them.

    Raises:
        ValueError: There are not three convolutions.
    """
    parts: list[nn.Module] = []
    for layer, stride in zip(convolutions, NATURE_STRIDES, strict=True):
        parts += [_convolution(layer, stride), nn.ReLU()]
    return nn.Sequential(*parts, nn.Flatten(), *_linear(linear))


def impala(stages: Sequence[Stage], linear: Sequence[Layer], *, pads_late: bool) -> nn.Sequential:
    """Return the network of residual stages and then linear layers.

    Args:
        stages: Usually three.
        linear: The layers after them, ReLU before each.
        pads_late: Whether pooling pads below and to the right first, as JAX does, not all around.
    """
    parts = [_Residual(stage, pads_late=pads_late) for stage in stages]
    return nn.Sequential(*parts, nn.Flatten(), nn.ReLU(), *_linear(linear))


class MeanOfAtoms(nn.Module):
    """Action values from distributions over returns.

    Args:
        network: From frames to (N, A * Z) logits of the Z atoms of each action's distribution.
        low: Return that the first atom stands for.
        high: Return that the last one stands for.
        num_atoms: Z.

    Source: Bellemare et al. 2017 (C51).
    """

    def __init__(self, network: nn.Module, low: float, high: float, num_atoms: int) -> None:
        super().__init__()
        self._network = network
        self._atoms_Z: Tensor
        self.register_buffer("_atoms_Z", torch.linspace(low, high, num_atoms))

    def forward(self, frames: Tensor) -> Tensor:
        """Return (N, A) values."""
        logits_NAZ = self._network(frames).unflatten(1, (-1, len(self._atoms_Z)))
        values_NA: Tensor = logits_NAZ.softmax(dim=2) @ self._atoms_Z
        return values_NA


def _linear(layers: Sequence[Layer]) -> list[nn.Module]:
    parts: list[nn.Module] = []
    for layer in layers:
        num_outputs, num_inputs = layer.weight.shape
        parts += [_filled(nn.Linear(num_inputs, num_outputs), layer), nn.ReLU()]
    return parts[:-1]


def _convolution(layer: Layer, stride: int = 1, padding: int = 0) -> nn.Module:
    num_outputs, num_inputs, size, _ = layer.weight.shape
    return _filled(nn.Conv2d(num_inputs, num_outputs, size, stride, padding), layer)


def _filled(module: nn.Module, layer: Layer) -> nn.Module:
    module.load_state_dict({"weight": layer.weight, "bias": layer.bias})
    return module


class _Residual(nn.Module):
    """A convolution, a pooling by two, two residual blocks."""

    def __init__(self, stage: Stage, *, pads_late: bool) -> None:
        super().__init__()
        self._pads_late = pads_late
        self._first = _convolution(stage.first, padding=1)
        self._blocks = nn.ModuleList(
            nn.Sequential(
                nn.ReLU(), _convolution(one, padding=1), nn.ReLU(), _convolution(two, padding=1)
            )
            for one, two in stage.blocks
        )

    def forward(self, frames: Tensor) -> Tensor:
        features = self._pooled(self._first(frames))
        for block in self._blocks:
            features = features + block(features)
        return features

    def _pooled(self, features: Tensor) -> Tensor:
        pads: list[int] = []
        for size in (features.shape[-1], features.shape[-2]):
            missing = (-(-size // POOL_STRIDE) - 1) * POOL_STRIDE + POOL - size
            pads += [missing // 2, missing - missing // 2] if self._pads_late else [1, 1]
        padded = nn.functional.pad(features, pads, value=-math.inf)
        return nn.functional.max_pool2d(padded, POOL, POOL_STRIDE)
