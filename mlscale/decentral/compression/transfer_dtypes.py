"""The dtypes in which the outer synchronization of `local` and `diloco` sends its shards.

Shape letters: C values of a shard; T values of a tile; B blocks; V values per block;
S encoded bytes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch
    from torch import Tensor

BYTES_PER_VALUE = {"float32": 4, "bfloat16": 2, "int8": 1}
MAX_BLOCK_SIZE = 256
"""Number of int8 values that share one float32 scale."""
INT8_MAX = 127
SCALE_BYTES = 4
CPU_TILE_BLOCKS = 512
"""Number of blocks that are processed at a time, so that the intermediate values stay in cache."""
GPU_TILE_BLOCKS = 65_536
"""The same on other devices, where small tiles would spend their time on launching kernels."""


@dataclass(frozen=True, slots=True)
class ShardFormat:
    """The size and encoding of one shard. int8 rounds to the nearest level, with absmax scales.

    Attributes:
        dtype: A key of `BYTES_PER_VALUE`.
        num_blocks: B.
        block_size: V.
    """

    dtype: str
    num_blocks: int
    block_size: int

    @classmethod
    def for_size(cls, dtype: str, num_values: int) -> ShardFormat:
        """Return the format for at least `num_values` values, with minimal padding."""
        num_blocks = max(1, math.ceil(num_values / MAX_BLOCK_SIZE))
        return cls(dtype, num_blocks, max(1, math.ceil(num_values / num_blocks)))

    @property
    def num_values(self) -> int:
        """C."""
        return self.num_blocks * self.block_size

    @property
    def num_bytes(self) -> int:
        """S."""
        scales = SCALE_BYTES * self.num_blocks if self.dtype == "int8" else 0
        return self.num_values * BYTES_PER_VALUE[self.dtype] + scales

    def split_into_tiles(self, device: torch.device) -> list[slice]:
        """Return consecutive ranges of whole blocks that cover the C values."""
        size = self.block_size * (CPU_TILE_BLOCKS if device.type == "cpu" else GPU_TILE_BLOCKS)
        starts = range(0, self.num_values, size)
        return [slice(start, min(start + size, self.num_values)) for start in starts]

    def encode(self, x_T: Tensor, sent_S: Tensor, tile: slice) -> None:
        """Write the float32 values (..., T) of a tile into the bytes (..., S) of its shard."""
        import torch

        scale_bytes, value_bytes = self._locate(tile)
        if self.dtype != "int8":
            values_T = x_T.to(getattr(torch, self.dtype)).contiguous()
            sent_S[..., value_bytes] = values_T.view(torch.uint8)
            return
        x_BV = x_T.reshape(*x_T.shape[:-1], -1, self.block_size)
        scales_B = x_BV.abs().amax(dim=-1) / INT8_MAX
        divisors_B1 = scales_B.clamp_min(torch.finfo(torch.float32).tiny).unsqueeze(-1)
        sent_S[..., scale_bytes] = scales_B.view(torch.uint8)
        sent_S[..., value_bytes].view(torch.int8).copy_((x_BV / divisors_B1).round_().flatten(-2))

    def decode(self, sent_S: Tensor, tile: slice) -> Tensor:
        """Return the float32 values (..., T) of a tile, from the bytes (..., S) of its shard."""
        import torch

        scale_bytes, value_bytes = self._locate(tile)
        if self.dtype != "int8":
            return sent_S[..., value_bytes].view(getattr(torch, self.dtype)).float()
        leading = sent_S.shape[:-1]
        # The copy aligns the scales: S need not be a multiple of their size.
        scales_B1 = sent_S[..., scale_bytes].flatten().clone().view(torch.float32)
        levels_T = sent_S[..., value_bytes].view(torch.int8).float()
        x_BV = levels_T.reshape(*leading, -1, self.block_size)
        return x_BV.mul_(scales_B1.view(*leading, -1, 1)).flatten(-2)

    def _locate(self, tile: slice) -> tuple[slice, slice]:
        """Return the bytes of a tile's scales and of its values. All scales come first."""
        value_size = BYTES_PER_VALUE[self.dtype]
        offset = self.num_bytes - self.num_values * value_size
        first_block, end_block = tile.start // self.block_size, tile.stop // self.block_size
        return (
            slice(SCALE_BYTES * first_block, SCALE_BYTES * end_block),
            slice(offset + value_size * tile.start, offset + value_size * tile.stop),
        )
