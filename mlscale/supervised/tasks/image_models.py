"""Image classifiers: an MLP, a small CNN and ResNets.

The MLP and the CNN have no batch norm, so they work with `torch.func.vmap`.

Shape letters: B images; C channels; H, W height and width; K classes.

Source: the ResNets follow He et al. 2016 (arXiv 1512.03385), sections 3.3 and 4.2.
"""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn import functional as F

BOTTLENECK_EXPANSION = 4
"""Ratio of a bottleneck block's output channels to its inner channels."""


def make_mlp(num_values: int, num_hidden: int, num_classes: int) -> nn.Module:
    """Build an MLP with one hidden ReLU layer for images flattened to `num_values` inputs."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(num_values, num_hidden),
        nn.ReLU(),
        nn.Linear(num_hidden, num_classes),
    )


def make_cnn(num_channels: int, size: int, num_classes: int) -> nn.Module:
    """Build a CNN with two 3 x 3 convolutions (16 and 32 channels) and a linear classifier.

    Each convolution is followed by ReLU and 2 x 2 max pooling, so the image `size` must be a
    multiple of 4.
    """
    return nn.Sequential(
        nn.Conv2d(num_channels, 16, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * (size // 4) ** 2, num_classes),
    )


def make_cifar_resnet(num_blocks: int, num_channels: int, num_classes: int) -> nn.Module:
    """Build a CIFAR ResNet with 6n + 2 layers that maps images (B, C, H, W) to logits (B, K).

    The stages have 16, 32 and 64 channels and parameter-free shortcuts (option A). `num_blocks` is
    n, the number of blocks per stage: 1 gives ResNet-8 and 3 gives ResNet-20.
    """
    layers: list[nn.Module] = [ConvBatchNorm(num_channels, 16, 3), nn.ReLU()]
    width_in = 16
    for width in (16, 32, 64):
        for _ in range(num_blocks):
            layers.append(BasicBlock(width_in, width))
            width_in = width
    return _init_weights(nn.Sequential(*layers, *_make_classifier_head(64, num_classes)))


def make_resnet50(num_classes: int, *, large_batch_init: bool = False) -> nn.Module:
    """Build a ResNet-50 that maps images (B, 3, H, W) to logits (B, K).

    As in most libraries (ResNet v1.5), the stride is in the 3 x 3 convolution. The paper puts it in
    the preceding 1 x 1 convolution.

    With `large_batch_init`, each block starts as its shortcut, and the classifier's weights have a
    standard deviation of 0.01 (Goyal et al. 2017, arXiv 1706.02677, section 5.1).
    """
    layers: list[nn.Module] = [
        ConvBatchNorm(3, 64, 7, stride=2),
        nn.ReLU(),
        nn.MaxPool2d(3, stride=2, padding=1),
    ]
    width_in = 64
    for width, num_blocks, first_stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for block in range(num_blocks):
            layers.append(Bottleneck(width_in, width, first_stride if block == 0 else 1))
            width_in = BOTTLENECK_EXPANSION * width
    network = _init_weights(nn.Sequential(*layers, *_make_classifier_head(width_in, num_classes)))
    if large_batch_init:
        for layer in layers:
            if isinstance(layer, Bottleneck):
                nn.init.zeros_(layer.layers[-1].get_parameter("1.weight"))
        nn.init.normal_(network[-1].get_parameter("weight"), std=0.01)
    return network


class ConvBatchNorm(nn.Sequential):
    """A bias-free convolution with "same" padding and an odd kernel, followed by batch norm."""

    def __init__(
        self, in_channels: int, out_channels: int, kernel_size: int, stride: int = 1
    ) -> None:
        super().__init__(
            nn.Conv2d(
                in_channels,
                out_channels,
                kernel_size,
                stride=stride,
                padding=kernel_size // 2,
                bias=False,
            ),
            nn.BatchNorm2d(out_channels),
        )


class BasicBlock(nn.Module):
    """A ResNet basic block of two 3 x 3 convolutions, with stride 2 if the channels increase.

    The shortcut has no parameters: it subsamples the input and zero-pads the new channels.
    """

    def __init__(self, in_channels: int, out_channels: int) -> None:
        super().__init__()
        self.in_channels = in_channels
        self.stride = 1 if in_channels == out_channels else 2
        self.num_new = out_channels - in_channels
        self.first = ConvBatchNorm(in_channels, out_channels, 3, self.stride)
        self.second = ConvBatchNorm(out_channels, out_channels, 3)

    def forward(self, x_BCHW: Tensor) -> Tensor:
        """Apply the residual block to feature maps of shape (B, C, H, W)."""
        shortcut = self.pad_channels(x_BCHW[:, :, :: self.stride, :: self.stride])
        return F.relu(self.second(F.relu(self.first(x_BCHW))) + shortcut)

    def pad_channels(self, x: Tensor) -> Tensor:
        """Append the new channels, as zeros, to feature maps of shape (..., C, H, W)."""
        return F.pad(x, (0, 0, 0, 0, 0, self.num_new))


class Bottleneck(nn.Module):
    """A ResNet bottleneck block: 1 x 1, strided 3 x 3 and 1 x 1 convolutions.

    The shortcut is a 1 x 1 projection if the shape changes, and the identity otherwise.
    """

    def __init__(self, in_channels: int, inner_channels: int, stride: int) -> None:
        super().__init__()
        out_channels = BOTTLENECK_EXPANSION * inner_channels
        changes_shape = stride != 1 or in_channels != out_channels
        self.shortcut = (
            ConvBatchNorm(in_channels, out_channels, 1, stride) if changes_shape else nn.Identity()
        )
        self.layers = nn.Sequential(
            ConvBatchNorm(in_channels, inner_channels, 1),
            nn.ReLU(),
            ConvBatchNorm(inner_channels, inner_channels, 3, stride),
            nn.ReLU(),
            ConvBatchNorm(inner_channels, out_channels, 1),
        )

    def forward(self, x_BCHW: Tensor) -> Tensor:
        """Apply the bottleneck block to feature maps of shape (B, C, H, W)."""
        return F.relu(self.layers(x_BCHW) + self.shortcut(x_BCHW))


def _make_classifier_head(num_in: int, num_classes: int) -> list[nn.Module]:
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(num_in, num_classes)]


def _init_weights(network: nn.Sequential) -> nn.Sequential:
    """Apply Kaiming initialization in fan-out mode to all convolutions (He et al. 2015)."""
    for module in network.modules():
        if isinstance(module, nn.Conv2d):
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
    return network
