"""The codec interface, and the codecs by name.

Shape letters: P parameters; S encoded bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from mlscale.decentral.compression.quantize import QSGDCodec
from mlscale.decentral.compression.sign import SignCodec
from mlscale.decentral.compression.top_k import TopKCodec

if TYPE_CHECKING:
    from torch import Generator, Tensor


class CompressionCodec(Protocol):
    """A lossy compression operator that encodes a parameter vector as bytes."""

    @property
    def consensus_step(self) -> float:
        """CHOCO-SGD's consensus step size, which is smaller for stronger compression."""

    def num_bytes(self, num_parameters: int) -> int:
        """Return the encoded size S in bytes, which depends only on P."""

    def encode(self, x_P: Tensor, rng: Generator) -> Tensor:
        """Encode float32 or float64 values (P,) as bytes (S,), on the device of `rng`."""

    def decode(self, sent_S: Tensor, num_parameters: int) -> Tensor:
        """Decode bytes (S,) to float32 values (P,)."""


CODECS: dict[str, CompressionCodec] = {
    "top-k": TopKCodec(),
    "sign": SignCodec(),
    "quantize": QSGDCodec(),
}
