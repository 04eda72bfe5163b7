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

    def count_values(self, num_parameters: int) -> int:
        """Return the number of transmitted values, K."""
        return min(max(1, round(self.fraction * num_parameters)), num_parameters)

    def num_bytes(self, num_parameters: int) -> int:
        """Return the encoded size S in bytes."""
        return 8 * self.count_values(num_parameters)

    def encode(self, x_P: Tensor, rng: Generator) -> Tensor:
        """Encode the indices and values of the top-k entries as bytes (S,)."""
        indices_K = x_P.abs().topk(self.count_values(len(x_P)), sorted=False).indices
        return encode_entries(indices_K, x_P[indices_K])

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Decode bytes (S,) to values (P,), with zeros for the entries that were not sent."""
        import torch

        x_P = sent_S.new_zeros(num_parameters, dtype=torch.float32)
        if len(sent_S):
            indices_S, values_S = sent_S.chunk(2)
            x_P[indices_S.view(torch.int32).long()] = values_S.view(torch.float32)
        return x_P


def encode_entries(indices_K: Tensor, values_K: Tensor) -> Tensor:
    """Encode int32 indices and float32 values as bytes (S,)."""
    import torch

    return torch.cat((indices_K.int(), values_K.float().view(torch.int32))).view(torch.uint8)
