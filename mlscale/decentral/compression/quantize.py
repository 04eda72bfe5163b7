"""QSGD stochastic quantization to 8 bits.

Shape letters: P parameters; B blocks; V values per block; S encoded bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Generator, Tensor

QUANTIZATION_LEVELS = 127
QUANTIZATION_BLOCK_SIZE = 512


@dataclass(frozen=True, slots=True)
class QSGDCodec:
    """QSGD codec: one byte per value, scaled by the L2 norm of its block, plus the block norms.

    Stochastic rounding makes the quantization unbiased. Dividing by 1 + the variance bound then
    makes it a contraction.
    """

    consensus_step: float = 0.8

    def num_bytes(self, num_parameters: int) -> int:
        """Return the encoded size S in bytes."""
        return num_parameters + 4 * -(-num_parameters // QUANTIZATION_BLOCK_SIZE)

    def encode(self, x_P: Tensor, rng: Generator) -> Tensor:
        """Encode the block norms and quantization levels as bytes (S,)."""
        import torch

        x_BV = _split_into_blocks(x_P.float())
        norm_B1 = x_BV.norm(dim=1, keepdim=True)
        scaled_BV = (
            QUANTIZATION_LEVELS * x_BV.abs() / norm_B1.clamp_min(torch.finfo(torch.float32).tiny)
        )
        noise_BV = torch.rand(x_BV.shape, generator=rng, device=x_P.device)
        levels_BV = (scaled_BV + noise_BV).floor_().clamp_max_(QUANTIZATION_LEVELS) * x_BV.sign()
        levels_P = levels_BV.to(torch.int8).flatten()[: len(x_P)]
        return torch.cat((norm_B1.flatten().view(torch.uint8), levels_P.view(torch.uint8)))

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Dequantize bytes (S,) to values (P,)."""
        import torch

        num_blocks = -(-num_parameters // QUANTIZATION_BLOCK_SIZE)
        norm_B1 = sent_S[: 4 * num_blocks].clone().view(torch.float32).unsqueeze(1)
        levels_BV = _split_into_blocks(sent_S[4 * num_blocks :].view(torch.int8).float())
        size = min(QUANTIZATION_BLOCK_SIZE, num_parameters)
        variance = min(size / QUANTIZATION_LEVELS**2, size**0.5 / QUANTIZATION_LEVELS)
        x_BV: Tensor = levels_BV * (norm_B1 / (QUANTIZATION_LEVELS * (1 + variance)))
        return x_BV.flatten()[:num_parameters]


def _split_into_blocks(x_P: Tensor) -> Tensor:
    """Reshape values (P,) into blocks (B, V), padding the last block with zeros."""
    from torch.nn import functional

    return functional.pad(x_P, (0, -len(x_P) % QUANTIZATION_BLOCK_SIZE)).view(
        -(-len(x_P) // QUANTIZATION_BLOCK_SIZE), QUANTIZATION_BLOCK_SIZE
    )
