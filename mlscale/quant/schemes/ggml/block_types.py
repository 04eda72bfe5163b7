"""The numerical layout of GGML's block types.

A row is divided into blocks, and a block into groups. Each value is stored as the index of a level,
and decodes to `level * scale + offset` with the scale and offset of its group. In blocks of 32
values, these are float16 numbers. In blocks of 256, they are small integers that multiply one
float16 number per block.

Source: the decoders in the `gguf` package.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

NONLINEAR_LEVELS = (-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
"""The levels of IQ4_NL and IQ4_XS."""


@dataclass(frozen=True, slots=True)
class BlockType:
    """A quantized GGML tensor type.

    Args:
        name: Name in `gguf.GGMLQuantizationType`.
        block_size: Number of values in a block. A row must consist of whole blocks.
        block_bytes: Stored size of a block.
        group_size: Number of values that share a scale.
        levels: The levels in increasing order. Types whose levels start at 0 have offsets.
        multipliers: The integer scales that a group can have; None if a block is one group.
    """

    name: str
    block_size: int
    block_bytes: int
    group_size: int
    levels: range | tuple[int, ...]
    multipliers: range | None = None

    @property
    def has_offset(self) -> bool:
        """Whether each group has an offset as well as a scale."""
        return self.levels[0] == 0

    @property
    def bits_per_weight(self) -> float:
        """Stored bits per value, including the scales."""
        return 8 * self.block_bytes / self.block_size

    def round_(self, values: Tensor) -> Tensor:
        """Replace each value of a contiguous tensor with the nearest level, in place."""
        low, high = self.levels[0], self.levels[-1]
        if isinstance(self.levels, range):
            return values.round_().clamp_(low, high)
        indices = values.clamp_(low, high).sub_(low).mul_(2).int().view(-1)
        torch.index_select(_get_nearest_levels(values.device), 0, indices, out=values.view(-1))
        return values

    def to_codes(self, levels: Tensor) -> Tensor:
        """Return the index of each level as uint8."""
        steps = (levels - self.levels[0]).to(torch.uint8)
        if isinstance(self.levels, range):
            return steps
        table = _get_nonlinear_codes(steps.device)
        return table.index_select(0, steps.flatten().int()).view(steps.shape)


@functools.cache
def _get_nonlinear_codes(device: torch.device) -> Tensor:
    """Return the index of each nonlinear level, by its distance from the lowest level."""
    with torch.inference_mode(False):
        table = torch.zeros(256, dtype=torch.uint8)
        distances = torch.tensor(NONLINEAR_LEVELS) - NONLINEAR_LEVELS[0]
        table[distances] = torch.arange(len(distances), dtype=torch.uint8)
        return table.to(device)


@functools.cache
def _get_nearest_levels(device: torch.device) -> Tensor:
    """Return the nearest nonlinear level for each interval of length 1/2, from the lowest level."""
    with torch.inference_mode(False):
        levels = torch.tensor(NONLINEAR_LEVELS, dtype=torch.float32)
        centers = torch.arange(NONLINEAR_LEVELS[0] + 0.25, NONLINEAR_LEVELS[-1] + 0.5, 0.5)
        return levels[(centers[:, None] - levels).abs().argmin(1)].to(device)


BLOCK_TYPES = {
    block_type.name: block_type
    for block_type in (
        BlockType("Q2_K", 256, 84, 16, range(4), range(16)),
        BlockType("Q3_K", 256, 110, 16, range(-4, 4), range(-32, 32)),
        BlockType("IQ4_XS", 256, 136, 32, NONLINEAR_LEVELS, range(-32, 32)),
        BlockType("Q4_K", 256, 144, 32, range(16), range(64)),
        BlockType("IQ4_NL", 32, 18, 32, NONLINEAR_LEVELS),
        BlockType("Q4_0", 32, 18, 32, range(-8, 8)),
        BlockType("Q4_1", 32, 20, 32, range(16)),
        BlockType("Q5_K", 256, 176, 32, range(32), range(64)),
        BlockType("Q5_0", 32, 22, 32, range(-16, 16)),
        BlockType("Q5_1", 32, 24, 32, range(32)),
        BlockType("Q6_K", 256, 210, 16, range(-32, 32), range(-128, 128)),
        BlockType("Q8_0", 32, 34, 32, range(-127, 128)),  # llama.cpp's kernels cannot negate -128
    )
}
"""The supported types by name, in order of size."""


def list_block_types(num_features: int) -> list[BlockType]:
    """Return the types whose blocks divide a row of the given width, in order of size."""
    return [item for item in BLOCK_TYPES.values() if not num_features % item.block_size]
