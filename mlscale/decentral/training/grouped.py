"""Many replicas of a built-in image model as one wide network, which launches the kernels of one.

The replicas' feature maps are concatenated along the channels. Each convolution then has a group
per replica, while batch norm, pooling and ReLU treat channels separately anyway. vmap makes the
same convolutions, but splits batch norm into several passes over the activations.

Shape letters: N replicas; B batch size; C channels; H, W height and width; I, O input and output
features; K classes.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional as F

from mlscale.supervised.tasks.image_models import BasicBlock, Bottleneck, ConvBatchNorm


class _GroupedConv2d(nn.Conv2d):
    def forward(self, x: Tensor) -> Tensor:
        groups = self.groups * x.shape[1] // self.in_channels
        return F.conv2d(x, self.weight, self.bias, self.stride, self.padding, self.dilation, groups)


class _GroupedLinear(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        x_NBI = torch.unflatten(x, 1, (-1, self.in_features)).transpose(0, 1)
        weight_NIO = torch.unflatten(self.weight, 0, (-1, self.out_features)).mT
        y_NBO = torch.baddbmm(self.bias.view(-1, 1, self.out_features), x_NBI, weight_NIO)
        return y_NBO.transpose(0, 1).flatten(1)


class _GroupedBasicBlock(BasicBlock):
    def pad_channels(self, x: Tensor) -> Tensor:
        if not self.num_new:
            return x
        x_BNCHW = torch.unflatten(x, 1, (-1, self.in_channels))
        return super().pad_channels(x_BNCHW).flatten(1, 2)


GROUPED_TYPES: dict[type[nn.Module], type[nn.Module]] = {
    nn.Conv2d: _GroupedConv2d,
    nn.Linear: _GroupedLinear,
    BasicBlock: _GroupedBasicBlock,
}
CHANNELWISE_TYPES = frozenset(
    {
        nn.AdaptiveAvgPool2d,
        nn.BatchNorm2d,
        nn.Flatten,
        nn.Identity,
        nn.MaxPool2d,
        nn.ReLU,
        nn.Sequential,
        Bottleneck,
        ConvBatchNorm,
    }
)
"""The modules that never mix channels themselves, so they run on the wide network unchanged."""


def can_group(model: nn.Module) -> bool:
    """Return whether a built-in model consists of the layers that `GroupedModel` supports."""
    return {type(module) for module in model.modules()} <= {*GROUPED_TYPES, *CHANNELWISE_TYPES}


class GroupedModel:
    """The forward pass of any number of replicas of a model, in training mode."""

    def __init__(self, model: nn.Module) -> None:
        self._model = copy.deepcopy(model).train()
        for module in self._model.modules():
            module.__class__ = GROUPED_TYPES.get(type(module), type(module))

    def __call__(self, state: Mapping[str, Tensor], x_NBCHW: Tensor) -> Tensor:
        """Compute the logits (N, B, K) of each replica on its own batch.

        Args:
            state: The parameters and buffers by name, each of shape (N, ...). The buffers must be
                contiguous, and are updated in place.
            x_NBCHW: (N, B, C, H, W) images.
        """
        wide = {name: value.flatten(0, min(1, value.ndim - 1)) for name, value in state.items()}
        logits: Tensor = functional_call(self._model, wide, x_NBCHW.transpose(0, 1).flatten(1, 2))
        return torch.unflatten(logits, 1, (len(x_NBCHW), -1)).transpose(0, 1)
