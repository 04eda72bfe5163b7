"""Scaled sign compression.

Shape letters: P parameters; S encoded bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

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
        import torch

        bits_S = torch.from_numpy(np.packbits((x_P >= 0).numpy()))
        return torch.cat((x_P.abs().mean().float().reshape(1).view(torch.uint8), bits_S))

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Decode bytes (S,) to values (P,) that all have the mean magnitude."""
        import torch

        magnitude = sent_S[:4].clone().view(torch.float32)
        positive_P = np.unpackbits(sent_S[4:].numpy(), count=num_parameters)
        return magnitude * (2.0 * torch.from_numpy(positive_P).float() - 1.0)
