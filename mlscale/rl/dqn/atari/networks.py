"""Atari Q-networks: a convolutional encoder of four grayscale frames, followed by a head.

Frames are passed as uint8 and scaled here. `CompactNetwork`, designed for PQN, uses half-resolution
frames with the static background subtracted. In bfloat16 the encoder runs under autocast, which is
about twice as fast on CPUs with native support. The head stays in float32, because Q-values often
differ by less than the resolution of bfloat16.

Shape suffixes: N batch size; F = 4 stacked frames; H = W = 84; C channels; D features; A actions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from mlscale.core.seeding import seed_torch_rngs
from mlscale.rl.atari.agents.architectures import ScaledInputNetwork
from mlscale.rl.atari.agents.incremental import LayerNormWeights, SplitNetwork, wrap_torch_head
from mlscale.rl.atari.agents.split_network import read_conv_block, split_network
from mlscale.rl.dqn.learning.categorical import CategoricalHead
from mlscale.rl.dqn.learning.dueling import DuelingHead, LinearDuelingHead

FRAME_STACK_SIZE = 4
COMPACT_FRAME_SIZE = 42
"""Side length, in pixels, of the compact network's input frames."""
COMPACT_CHANNELS = (32, 32)
COMPACT_WIDE_CHANNELS = (48, 48)
SMALL_CHANNELS = (16, 32, 32)
NATURE_CHANNELS = (32, 64, 64)
IMPALA_CHANNELS = (16, 32, 32)


class AtariQNetwork(nn.Module):
    """Computes Q-values from stacked frames.

    Args:
        encoder: Maps (N, 4, 84, 84) frames in [0, 1] to (N, D) features.
        head: Maps (N, D) features to (N, A) Q-values.
        bfloat16: Whether to run the encoder in bfloat16.
        channels_last: Whether the encoder is faster on CPUs in channels-last memory format.
    """

    def __init__(
        self,
        encoder: nn.Module,
        head: nn.Module,
        *,
        bfloat16: bool = False,
        channels_last: bool = False,
    ) -> None:
        super().__init__()
        self.encoder = encoder
        self.head = head
        self._bfloat16 = bfloat16
        self._channels_last = channels_last

    @property
    def training_head(self) -> nn.Module:
        """The part of the head whose outputs the loss needs: Q-values, or categorical logits."""
        return self.head.logits if isinstance(self.head, CategoricalHead) else self.head

    def preprocess(self, frames_NFHW: Tensor, dtype: torch.dtype) -> Tensor:
        """Scale uint8 frames to [0, 1] and convert them to the encoder's fastest memory format."""
        x_NFHW = frames_NFHW.to(dtype).div_(255)
        # In float32, the first layer's weight gradient is three times faster with channels last.
        # This was measured on CPUs, so other devices keep the default memory format.
        needs_float32_grad = torch.is_grad_enabled() and dtype == torch.float32
        if x_NFHW.device.type == "cpu" and (self._channels_last or needs_float32_grad):
            x_NFHW = x_NFHW.contiguous(memory_format=torch.channels_last)
        return x_NFHW

    def features(self, frames_NFHW: Tensor) -> Tensor:
        """Return the encoder's features (N, D) of uint8 frames, in float32."""
        x_NFHW = self.preprocess(frames_NFHW, torch.bfloat16 if self._bfloat16 else torch.float32)
        with torch.autocast(frames_NFHW.device.type, torch.bfloat16, enabled=self._bfloat16):
            features_ND: Tensor = self.encoder(x_NFHW)
        return features_ND.float()

    def forward(self, frames_NFHW: Tensor) -> Tensor:
        """Compute the Q-values (N, A) of uint8 frames (N, 4, 84, 84)."""
        values_NA: Tensor = self.head(self.features(frames_NFHW))
        return values_NA

    def split_for_incremental_inference(self) -> SplitNetwork | None:
        """Split the network for evaluation; None for an IMPALA or bfloat16 encoder."""
        if self._bfloat16:
            return None
        layers = nn.Sequential(self.encoder, self.head)
        return split_network(ScaledInputNetwork(layers, torch.float32), trace=True)


class CompactNetwork(AtariQNetwork):
    """A Q-network for half-resolution frames with the game's static background subtracted.

    84-pixel frames are average-pooled by 2, which matches downscaling the emulator screen to 42
    pixels. With the background removed, layer normalization makes a one-pixel ball as strong a
    signal as a whole background.

    Attributes:
        background: (42, 42) median frame of the game, set before training.

    Source: Gallici et al. 2024 for layer normalization in place of a target network. The resolution
    and the background subtraction are not from the paper.
    """

    background: Tensor

    def __init__(self, encoder: nn.Module, head: nn.Module, *, bfloat16: bool = False) -> None:
        super().__init__(encoder, head, bfloat16=bfloat16, channels_last=True)
        self.register_buffer("background", torch.zeros(COMPACT_FRAME_SIZE, COMPACT_FRAME_SIZE))

    def preprocess(self, frames_NFHW: Tensor, dtype: torch.dtype) -> Tensor:
        """Downscale uint8 frames to 42 pixels, subtract the background and scale to [-1, 1]."""
        x_NFHW = frames_NFHW.to(torch.float32)  # preserves a channels-last layout
        if x_NFHW.shape[-1] != COMPACT_FRAME_SIZE:
            x_NFHW = nn.functional.avg_pool2d(x_NFHW, 2)
        # Match the frames' memory layout: an add that broadcasts over channels is not vectorized.
        background_1FHW = torch.empty_like(x_NFHW[:1]).copy_(self.background / -255)
        x_NFHW = torch.add(background_1FHW, x_NFHW, alpha=1 / 255)
        return x_NFHW.to(dtype).contiguous(memory_format=torch.channels_last)

    def split_for_incremental_inference(self) -> SplitNetwork | None:
        """Split the network for evaluation on 84-pixel frames; None for a bfloat16 encoder."""
        if self._bfloat16:
            return None
        layers: list[Any] = list(self.encoder.children())
        blocks = [
            read_conv_block(conv)._replace(norm=_read_norm(norm))
            for conv, norm in (layers[0:2], layers[3:5])
        ]
        scaled_weight: NDArray[Any] = blocks[0].weight / (4 * 255)
        blocks[0] = blocks[0]._replace(weight=scaled_weight)
        background_HW = 4 * self.background.numpy()

        def preprocess(frames_NFHW: NDArray[np.uint8]) -> NDArray[np.float32]:
            pairs = frames_NFHW.view(np.uint16)  # of horizontal neighbors
            sums = (pairs & 0xFF) + (pairs >> 8)
            x_NFHW: NDArray[np.float32] = (sums[:, :, ::2] + sums[:, :, 1::2]).astype(np.float32)
            x_NFHW -= background_HW
            return x_NFHW

        linear = layers[7].weight.detach().numpy(), layers[7].bias.detach().numpy()
        if not isinstance(self.head, nn.Linear):
            head = wrap_torch_head(nn.Sequential(*layers[8:], self.head))
            return SplitNetwork(blocks, linear, head, preprocess)
        norm = _read_norm(layers[8])
        weight_DA, bias_A = self.head.weight.detach().numpy().T, self.head.bias.detach().numpy()

        def run_head(x_ND: NDArray[np.float32]) -> NDArray[np.float32]:
            x_ND -= x_ND.sum(axis=1, keepdims=True) / x_ND.shape[1]
            norm.normalize_centered(x_ND)
            values_NA: NDArray[np.float32] = np.maximum(x_ND, 0) @ weight_DA + bias_A
            return values_NA

        return SplitNetwork(blocks, linear, run_head, preprocess)


def _read_norm(norm: nn.LayerNorm) -> LayerNormWeights:
    return LayerNormWeights(norm.weight.detach().numpy(), norm.bias.detach().numpy(), norm.eps)


class ChannelNorm(nn.LayerNorm):
    """Layer normalization over the channels of each position."""

    def forward(self, x_NCHW: Tensor) -> Tensor:
        """Normalize an (N, C, H, W) tensor over its channels."""
        x_NHWC = x_NCHW.permute(0, 2, 3, 1)  # contiguous if the input is channels-last
        return super().forward(x_NHWC).permute(0, 3, 1, 2)


def make_compact_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Create an encoder of two convolutions and a linear layer, each with layer normalization."""
    first, second = channels
    return nn.Sequential(
        nn.Conv2d(FRAME_STACK_SIZE, first, 6, stride=3),
        ChannelNorm(first),
        nn.ReLU(),
        nn.Conv2d(first, second, 3, stride=2),
        ChannelNorm(second),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(second * 6 * 6, num_features),
        nn.LayerNorm(num_features),
        nn.ReLU(),
    )


def make_nature_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Create the Nature DQN encoder: three convolutions and a linear layer.

    Source: Mnih et al. 2015, methods, with 32, 64 and 64 channels and 512 features.
    """
    first, second, third = channels
    return nn.Sequential(
        nn.Conv2d(FRAME_STACK_SIZE, first, 8, stride=4),
        nn.ReLU(),
        nn.Conv2d(first, second, 4, stride=2),
        nn.ReLU(),
        nn.Conv2d(second, third, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(third * 7 * 7, num_features),
        nn.ReLU(),
    )


class SampleNorm(nn.LayerNorm):
    """Layer normalization over a (C, H, W) feature map that keeps the channels-last format."""

    def forward(self, x_NCHW: Tensor) -> Tensor:
        """Normalize each sample of an (N, C, H, W) tensor."""
        weight_HWC, bias_HWC = self.weight.permute(1, 2, 0), self.bias.permute(1, 2, 0)
        x_NHWC = x_NCHW.permute(0, 2, 3, 1)
        y_NHWC = torch.layer_norm(x_NHWC, weight_HWC.shape, weight_HWC, bias_HWC, self.eps)
        return y_NHWC.permute(0, 3, 1, 2)


def make_normalized_nature_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Create the Nature DQN encoder with layer normalization before each ReLU, as in CleanRL."""
    norms: list[nn.Module] = [
        SampleNorm([width, size, size]) for width, size in zip(channels, (20, 9, 7), strict=True)
    ]
    norms.append(nn.LayerNorm(num_features))
    encoder = nn.Sequential()
    for layer in make_nature_encoder(channels, num_features):
        if isinstance(layer, nn.ReLU):
            encoder.append(norms.pop(0))
        encoder.append(layer)
    return encoder


class ResidualBlock(nn.Module):
    """The IMPALA residual block: two convolutions and a skip connection."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1),
        )

    def forward(self, x_NCHW: Tensor) -> Tensor:
        """Apply the residual block, preserving the (N, C, H, W) shape."""
        y_NCHW: Tensor = x_NCHW + self.body(x_NCHW)
        return y_NCHW


def make_impala_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Create the IMPALA encoder: three residual stages with pooling, then a linear layer.

    Source: Espeholt et al. 2018, figure 3, the larger architecture without its LSTM.
    """
    layers: list[nn.Module] = []
    num_in = FRAME_STACK_SIZE
    for num_out in channels:
        layers += [
            nn.Conv2d(num_in, num_out, 3, padding=1),
            nn.MaxPool2d(3, stride=2, padding=1),
            ResidualBlock(num_out),
            ResidualBlock(num_out),
        ]
        num_in = num_out
    size = 11  # 84 halved three times, rounded up
    layers += [nn.ReLU(), nn.Flatten(), nn.Linear(num_in * size * size, num_features), nn.ReLU()]
    return nn.Sequential(*layers)


class EncoderSpec(NamedTuple):
    """The architecture of a named Atari encoder.

    Attributes:
        encoder: Creates the encoder from `channels` and `num_features`.
        channels: Output channels of each stage.
        num_features: Number of output features D.
        channels_last: Whether the encoder is faster on CPUs in channels-last memory format.
    """

    encoder: Callable[[tuple[int, ...], int], nn.Sequential]
    channels: tuple[int, ...]
    num_features: int
    channels_last: bool = False

    @property
    def is_compact(self) -> bool:
        """Whether the encoder belongs to a `CompactNetwork`."""
        return self.encoder is make_compact_encoder

    @property
    def frame_size(self) -> int:
        """Side length, in pixels, of the encoder's input frames."""
        return COMPACT_FRAME_SIZE if self.is_compact else 2 * COMPACT_FRAME_SIZE


ENCODER_SPECS = {
    "compact": EncoderSpec(make_compact_encoder, COMPACT_CHANNELS, 256, channels_last=True),
    "compact_wide": EncoderSpec(
        make_compact_encoder, COMPACT_WIDE_CHANNELS, 256, channels_last=True
    ),
    "small": EncoderSpec(make_nature_encoder, SMALL_CHANNELS, 256),
    "nature": EncoderSpec(make_nature_encoder, NATURE_CHANNELS, 512),
    "nature_norm": EncoderSpec(
        make_normalized_nature_encoder, NATURE_CHANNELS, 512, channels_last=True
    ),
    "impala": EncoderSpec(make_impala_encoder, IMPALA_CHANNELS, 256, channels_last=True),
}


def make_atari_q_network(
    kind: str,
    num_actions: int,
    seed: int = 0,
    *,
    head: str = "plain",
    bfloat16: bool = False,
) -> AtariQNetwork:
    """Create a randomly initialized Atari Q-network.

    Args:
        kind: Encoder name, a key of `ENCODER_SPECS`.
        num_actions: Number of discrete actions A.
        seed: Seed of the initial weights.
        head: "plain", "linear_dueling", "categorical" or "dueling" (streams with a hidden
            layer). The streams start after the encoder's last layer, not before it as in Wang et
            al. 2016, to keep the feature vector small.
        bfloat16: Whether to run the encoder in bfloat16.
    """
    spec = ENCODER_SPECS[kind]
    with seed_torch_rngs(seed):
        encoder = spec.encoder(spec.channels, spec.num_features)
        head_module: nn.Module = nn.Linear(spec.num_features, num_actions)
        if head == "dueling":
            head_module = DuelingHead(spec.num_features, spec.num_features, num_actions)
        elif head == "linear_dueling":
            head_module = LinearDuelingHead(spec.num_features, num_actions)
        elif head == "categorical":
            head_module = CategoricalHead(spec.num_features, num_actions)
        if spec.is_compact:
            _init_kaiming(encoder, head_module)
            return CompactNetwork(encoder, head_module, bfloat16=bfloat16)
    return AtariQNetwork(encoder, head_module, bfloat16=bfloat16, channels_last=spec.channels_last)


def infer_head(parameter_names: Iterable[str]) -> str:
    """Return the `head` argument of `make_atari_q_network` for a network's parameter names."""
    heads = {
        "head.value.": "dueling",
        "head.streams.": "linear_dueling",
        "head.logits.": "categorical",
    }
    matches = (
        head for name in parameter_names for key, head in heads.items() if name.startswith(key)
    )
    return next(matches, "plain")


def _init_kaiming(encoder: nn.Module, head: nn.Module) -> None:
    """Apply Kaiming normal initialization, and shrink the last layer for small initial Q-values.

    Source: He et al. 2015, equation 10.
    """
    layers = [module for module in encoder.modules() if isinstance(module, nn.Conv2d | nn.Linear)]
    layers += [module for module in head.modules() if isinstance(module, nn.Linear)]
    for layer in layers:
        nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
        if layer.bias is not None:
            nn.init.zeros_(layer.bias)
    with torch.no_grad():
        layers[-1].weight.mul_(0.1)


class FeatureExtractor:
    """Computes a Q-network's encoder features in float32, without gradients.

    The novelty estimator uses standardized float32 features, because bfloat16 rounding hides the
    changes caused by small moving objects. With unstandardized bfloat16 features, pure exploration
    with the Gaussian estimator never crossed the road in Freeway.
    """

    def __init__(self, network: AtariQNetwork, device: str = "cpu") -> None:
        self._network = network
        self._device = device

    def encode(self, frames_NFHW: Tensor) -> Tensor:
        """Encode a tensor of uint8 frames as latents (N, D) on the CPU."""
        with torch.no_grad():
            x_NFHW = self._network.preprocess(frames_NFHW.to(self._device), torch.float32)
            features_ND: Tensor = self._network.encoder(x_NFHW)
        return features_ND.cpu()

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Encode a NumPy array of uint8 frames (N, 4, 84, 84) as latents (N, D)."""
        latents_ND: NDArray[np.float32] = self.encode(torch.from_numpy(frames_NFHW)).numpy()
        return latents_ND
