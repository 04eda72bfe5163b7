"""Scaled sign compression.

Shape letters: P parameters; S encoded bytes; B bytes of sign bits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Generator, Tensor


@dataclass(frozen=True, slots=True)
class SignCodec:
    """Scaled sign codec: one sign bit per value, plus the mean magnitude.

    Source: Karimireddy et al. 2019, the scaled sign.
    """

    consensus_step: float = 0.2

    def num_bytes(self, num_parameters: int) -> int:
        """Return the encoded size S in bytes."""
        return 4 + -(-num_parameters // 8)

    def encode(self, x_P: Tensor, rng: Generator) -> Tensor:
        """Encode the mean magnitude and the sign bits as bytes (S,)."""
        return encode_signs(x_P, x_P.abs().mean())

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Decode bytes (S,) to values (P,) that all have the mean magnitude."""
        import torch

        magnitude = sent_S[:4].clone().view(torch.float32)
        is_positive_B8 = (sent_S[4:, None] & _make_bit_masks(sent_S)) != 0
        return torch.where(is_positive_B8.flatten()[:num_parameters], magnitude, -magnitude)


def encode_signs(x_P: Tensor, magnitude: Tensor) -> Tensor:
    """Encode a magnitude and the sign bits, most significant bit first, as bytes (S,)."""
    import torch

    bits_P = (x_P >= 0).to(torch.uint8)
    bits_B8 = torch.cat((bits_P, bits_P.new_zeros(-len(x_P) % 8))).view(-(-len(x_P) // 8), 8)
    packed_B = bits_B8.mul_(_make_bit_masks(bits_P)).sum(dim=1, dtype=torch.uint8)
    return torch.cat((magnitude.float().reshape(1).view(torch.uint8), packed_B))


def _make_bit_masks(like: Tensor) -> Tensor:
    """Return the bytes 128, 64, ..., 1, computed on the device of `like`."""
    import torch

    return (128 >> torch.arange(8, device=like.device)).to(torch.uint8)
