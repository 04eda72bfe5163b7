"""The dtypes in which the outer synchronization of `local` and `diloco` sends its shards.

Shape letters: C values of a shard; B blocks; V values per block; S encoded bytes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

BYTES_PER_VALUE = {"float32": 4, "bfloat16": 2, "int8": 1}
MAX_BLOCK_SIZE = 256
"""Number of int8 values that share one float32 scale."""
INT8_MAX = 127
SCALE_BYTES = 4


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

    def encode(self, x_C: Tensor) -> Tensor:
        """Encode float32 values (..., C) as bytes (..., S)."""
        import torch

        if self.dtype != "int8":
            return x_C.to(getattr(torch, self.dtype)).contiguous().view(torch.uint8)
        x_BV = x_C.reshape(*x_C.shape[:-1], self.num_blocks, self.block_size)
        scales_B = x_BV.abs().amax(dim=-1) / INT8_MAX
        divisors_B1 = scales_B.clamp_min(torch.finfo(torch.float32).tiny).unsqueeze(-1)
        levels_C = (x_BV / divisors_B1).round_().to(torch.int8).flatten(-2)
        return torch.cat((scales_B.view(torch.uint8), levels_C.view(torch.uint8)), dim=-1)

    def decode(self, sent_S: Tensor) -> Tensor:
        """Decode bytes (..., S) to float32 values (..., C)."""
        import torch

        leading = sent_S.shape[:-1]
        if self.dtype != "int8":
            return sent_S.flatten().view(getattr(torch, self.dtype)).float().view(*leading, -1)
        split = SCALE_BYTES * self.num_blocks
        scales_B1 = sent_S[..., :split].flatten().view(torch.float32).view(*leading, -1, 1)
        levels_BV = sent_S[..., split:].view(torch.int8).reshape(*leading, -1, self.block_size)
        return (levels_BV * scales_B1).flatten(-2)
