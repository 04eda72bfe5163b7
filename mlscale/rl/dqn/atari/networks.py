"""Networks from four gray frames to action values: an encoder, then a head.

Frames come as uint8 and are scaled here. `CompactNetwork`, made to learn from many emulators at
once, sees them at half the size and less the game's still picture. In bfloat16 the encoder computes
under autocast, about twice as fast on CPUs that have the instructions; the head stays in float32,
because action values often differ by less than bfloat16 can tell apart.

Letters: N rows, F = 4 stacked frames, H = W = 84, C channels, D features, A actions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from torch import nn

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    import torch
    from numpy.typing import NDArray
    from torch import Tensor

STACK = 4
COMPACT_SIZE = 42
"""Pixels of a side of the frames that a compact network sees."""
COMPACT_SHAPE = (32, 32)
SMALL_SHAPE = (16, 32, 32)
NATURE_SHAPE = (32, 64, 64)
IMPALA_SHAPE = (16, 32, 32)


class ValueNetwork(nn.Module):
    """Action values of stacked frames.

    Args:
        encoder: From (N, 4, 84, 84) in 0..1 to (N, D) features.
        head: From (N, D) to (N, A).
        bfloat16: Whether the encoder computes in bfloat16.
        channels_last: Whether the encoder is faster on CPUs with channels last in memory.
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
        self.encoder, self.head = encoder, head
        self._bfloat16, self._channels_last = bfloat16, channels_last

    def scaled(self, frames_NFHW: Tensor, dtype: torch.dtype) -> Tensor:
        """Return uint8 frames in 0..1, in the order in memory that the encoder is fastest with."""
        import torch

        x_NFHW = frames_NFHW.to(dtype).div_(255)
        # In float32 the gradient of an encoder's first weights takes a third of the time with
        # channels last. Measured on CPUs, so elsewhere the order is left as it is.
        is_recorded_float32 = torch.is_grad_enabled() and dtype == torch.float32
        if x_NFHW.device.type == "cpu" and (self._channels_last or is_recorded_float32):
            x_NFHW = x_NFHW.contiguous(memory_format=torch.channels_last)
        return x_NFHW

    def features(self, frames_NFHW: Tensor) -> Tensor:
        """Return the encoder's features (N, D) of uint8 frames, in float32."""
        import torch

        x_NFHW = self.scaled(frames_NFHW, torch.bfloat16 if self._bfloat16 else torch.float32)
        with torch.autocast(frames_NFHW.device.type, torch.bfloat16, enabled=self._bfloat16):
            features_ND: Tensor = self.encoder(x_NFHW)
        return features_ND.float()

    def forward(self, frames_NFHW: Tensor) -> Tensor:
        """Return the values (N, A) of uint8 frames (N, 4, 84, 84)."""
        values_NA: Tensor = self.head(self.features(frames_NFHW))
        return values_NA


class CompactNetwork(ValueNetwork):
    """Action values of frames at half the size, less the game's still picture.

    Frames of 84 pixels are averaged over squares of two, which gives what an emulator's screen
    shrunk to 42 pixels is. Without the still picture, layer normalization makes a ball of one
    pixel as strong a signal as a background.

    Attributes:
        background: (42, 42) the still picture, set before training.

    Source: Gallici et al. 2024 (layer normalization in place of a target network); the size and
    the background are ours.
    """

    background: Tensor

    def __init__(self, encoder: nn.Module, head: nn.Module, *, bfloat16: bool = False) -> None:
        import torch

        super().__init__(encoder, head, bfloat16=bfloat16, channels_last=True)
        self.register_buffer("background", torch.zeros(COMPACT_SIZE, COMPACT_SIZE))

    def scaled(self, frames_NFHW: Tensor, dtype: torch.dtype) -> Tensor:
        """Return uint8 frames of 84 or 42 pixels less the still picture, in -1..1."""
        import torch

        x_NFHW = frames_NFHW.to(torch.float32)  # keeps an order in memory that is channels last
        if x_NFHW.shape[-1] != COMPACT_SIZE:
            x_NFHW = nn.functional.avg_pool2d(x_NFHW, 2)
        # One picture laid out as the frames are: broadcast over channels, the sum is not vectorized
        still_1FHW = torch.empty_like(x_NFHW[:1]).copy_(self.background / -255)
        x_NFHW = torch.add(still_1FHW, x_NFHW, alpha=1 / 255)
        return x_NFHW.to(dtype).contiguous(memory_format=torch.channels_last)


class ChannelNorm(nn.LayerNorm):
    """Layer normalization over the channels of each position."""

    def forward(self, x_NCHW: Tensor) -> Tensor:
        """Return a tensor of the shape of the input."""
        x_NHWC = x_NCHW.permute(0, 2, 3, 1)  # a view where channels are last in memory
        return super().forward(x_NHWC).permute(0, 3, 1, 2)


def compact_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Return two convolutions and a linear layer, each with layer normalization."""
    first, second = channels
    return nn.Sequential(
        nn.Conv2d(STACK, first, 6, stride=3),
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


def nature_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Return three convolutions and a linear layer.

    Source: Mnih et al. 2015, methods, with 32, 64 and 64 channels and 512 features.
    """
    first, second, third = channels
    return nn.Sequential(
        nn.Conv2d(STACK, first, 8, stride=4),
        nn.ReLU(),
        nn.Conv2d(first, second, 4, stride=2),
        nn.ReLU(),
        nn.Conv2d(second, third, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(third * 7 * 7, num_features),
        nn.ReLU(),
    )


class Residual(nn.Module):
    """Two convolutions whose output is added to their input."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1),
        )

    def forward(self, x_NCHW: Tensor) -> Tensor:
        """Return a tensor of the shape of the input."""
        y_NCHW: Tensor = x_NCHW + self.body(x_NCHW)
        return y_NCHW


def impala_encoder(channels: tuple[int, ...], num_features: int) -> nn.Sequential:
    """Return three stages of a convolution, a pooling and two residual blocks, then a linear layer.

    Source: Espeholt et al. 2018, figure 3, the larger architecture without its LSTM.
    """
    layers: list[nn.Module] = []
    num_in = STACK
    for num_out in channels:
        layers += [
            nn.Conv2d(num_in, num_out, 3, padding=1),
            nn.MaxPool2d(3, stride=2, padding=1),
            Residual(num_out),
            Residual(num_out),
        ]
        num_in = num_out
    size = 11  # 84 halved three times, rounded up
    layers += [nn.ReLU(), nn.Flatten(), nn.Linear(num_in * size * size, num_features), nn.ReLU()]
    return nn.Sequential(*layers)


class Size(NamedTuple):
    """A network by name.

    Attributes:
        encoder: Makes its encoder.
        channels: Channels of its stages.
        num_features: D.
        channels_last: As for `ValueNetwork`.
    """

    encoder: Callable[[tuple[int, ...], int], nn.Sequential]
    channels: tuple[int, ...]
    num_features: int
    channels_last: bool = False


SIZES = {
    "compact": Size(compact_encoder, COMPACT_SHAPE, 256, channels_last=True),
    "small": Size(nature_encoder, SMALL_SHAPE, 256),
    "nature": Size(nature_encoder, NATURE_SHAPE, 512),
    "impala": Size(impala_encoder, IMPALA_SHAPE, 256, channels_last=True),
}


def make_network(
    kind: str,
    num_actions: int,
    seed: int = 0,
    *,
    head: str = "plain",
    bfloat16: bool = False,
) -> ValueNetwork:
    """Return a new network with torch's default first weights.

    Args:
        kind: compact, small, nature or impala.
        num_actions: A.
        seed: Draws the first weights.
        head: plain or dueling; the streams of a dueling head begin after the encoder's last
            layer, where Wang et al. 2016 begin them before it, so that features stay few.
        bfloat16: Whether the encoder computes in bfloat16.
    """
    import torch

    from mlscale.rl.dqn.learning.dueling import DuellingHead

    size = SIZES[kind]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        encoder = size.encoder(size.channels, size.num_features)
        last: nn.Module = nn.Linear(size.num_features, num_actions)
        if head == "duelling":
            last = DuellingHead(size.num_features, size.num_features, num_actions)
        if kind == "compact":
            _start_even(encoder, last)
            return CompactNetwork(encoder, last, bfloat16=bfloat16)
    return ValueNetwork(encoder, last, bfloat16=bfloat16, channels_last=size.channels_last)


def _start_even(encoder: nn.Module, head: nn.Module) -> None:
    """Draw weights that keep the size of signals, and small first values.

    Source: He et al. 2015, equation 10.
    """
    import torch

    layers = [one for one in encoder.modules() if isinstance(one, nn.Conv2d | nn.Linear)]
    layers += [one for one in head.modules() if isinstance(one, nn.Linear)]
    for layer in layers:
        nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
        if layer.bias is not None:
            nn.init.zeros_(layer.bias)
    with torch.no_grad():
        layers[-1].weight.mul_(0.1)


class Latents:
    """A network's features, always in float32; no gradient leads back into it.

    In bfloat16 what a small moving thing changes in the features is rounded away: exploration
    alone then never crossed the road in Freeway.

    Args:
        network: Its encoder gives the features.
        device: Torch device of the network.
    """

    def __init__(self, network: ValueNetwork, device: str = "cpu") -> None:
        self._network, self._device = network, device

    def of(self, frames_NFHW: Tensor) -> Tensor:
        """Return the latents (N, D) of uint8 frames, on the CPU."""
        import torch

        with torch.no_grad():
            x_NFHW = self._network.scaled(frames_NFHW.to(self._device), torch.float32)
            features_ND: Tensor = self._network.encoder(x_NFHW)
        return features_ND.cpu()

    def __call__(self, frames_NFHW: NDArray[Any]) -> NDArray[np.float32]:
        """Return the latents (N, D) of uint8 frames (N, 4, 84, 84)."""
        import torch

        latents_ND: NDArray[np.float32] = self.of(torch.from_numpy(frames_NFHW)).numpy()
        return latents_ND
