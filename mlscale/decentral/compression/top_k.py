"""Top-k sparsification.

Shape letters: P parameters; K transmitted values; S encoded bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Generator, Tensor


@dataclass(frozen=True, slots=True)
class TopKCodec:
    """Top-k codec: the values of largest magnitude with their indices, in 8 bytes each.

    Attributes:
        fraction: Fraction of the values to send. At least one value is sent.
        consensus_step: CHOCO-SGD's consensus step size.

    Source: Stich, Cordonnier and Jaggi 2018.
    """

    fraction: float = 0.1
    consensus_step: float = 0.2

    def _num_values(self, num_parameters: int) -> int:
        return min(max(1, round(self.fraction * num_parameters)), num_parameters)

    def num_bytes(self, num_parameters: int) -> int:
        """Return the encoded size S in bytes."""
        return 8 * self._num_values(num_parameters)

    def encode(self, x_P: Tensor, rng: Generator) -> Tensor:
        """Encode the indices and values of the top-k entries as bytes (S,)."""
        import torch

        indices_K = x_P.abs().topk(self._num_values(len(x_P)), sorted=False).indices
        values_K = x_P[indices_K].float()
        return torch.cat((indices_K.int().view(torch.uint8), values_K.view(torch.uint8)))

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Decode bytes (S,) to values (P,), with zeros for the entries that were not sent."""
        import torch

        indices_S, values_S = sent_S.chunk(2)
        x_P = torch.zeros(num_parameters)
        x_P[indices_S.view(torch.int32).long()] = values_S.view(torch.float32)
        return x_P
