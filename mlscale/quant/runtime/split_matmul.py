"""Exact int8 matmul for many tokens on AVX2 CPUs, with a weight that is cheap to prepack.

AVX2 sums two adjacent byte products in int16, which saturates for 8-bit activations but not for
7-bit ones. A token's scale is set by its largest value, so few of its codes need the eighth bit.
The codes are therefore split into a clipped part for oneDNN's int8 kernel and a sparse excess.

Shape letters: T tokens; I input and O output features; E codes with an excess; K input features
of these codes.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.runtime.kernels import to_row_major
from mlscale.quant.runtime.packing import OneDnnUnsignedWeight, OneDnnWeight, is_backend_fast

MAX_CLIPPED_CODE = 64
"""Shifted by this zero point, a pair of clipped codes times int8 weights fits in int16."""
MAX_EXCESS_FRACTION = 0.04
"""Maximum fraction of codes in the sparse correction. Denser inputs use a float32 matmul."""


class SplitMatmulWeight(OneDnnWeight):
    """An int8 weight (O, I) that is multiplied by the clipped and the excess codes separately."""

    name = "oneDNN int8 (split activations)"

    def __init__(self, codes_OI: Tensor) -> None:
        super().__init__(codes_OI)
        self._codes_IO = codes_OI.T

    def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Multiply by int8 activations and apply the weight scales; return float32 (T, O).

        The sums are exact up to 2^24, and rounded to float32 above that.
        """
        codes_TI = to_row_major(codes_TI)
        clipped_TI = codes_TI.clamp(-MAX_CLIPPED_CODE, MAX_CLIPPED_CODE)
        excess_TI = codes_TI - clipped_TI
        (index_E,) = excess_TI.view(-1).nonzero(as_tuple=True)
        if len(index_E) > MAX_EXCESS_FRACTION * codes_TI.numel():
            return (codes_TI.float() @ self._codes_IO.float()).mul_(scale_O)
        shifted_TI = clipped_TI.view(torch.uint8).add_(MAX_CLIPPED_CODE)  # modulo 256
        sums_TO = self._multiply(shifted_TI, MAX_CLIPPED_CODE, torch.ones_like(scale_O))
        return sums_TO.add_(self._multiply_excess(excess_TI, index_E)).mul_(scale_O)

    def _multiply_excess(self, excess_TI: Tensor, index_E: Tensor) -> Tensor:
        """Return the product (T, O) of a sparse matrix, given the flat indices of its values."""
        num_tokens, num_in = excess_TI.shape
        features_K, row_E = torch.unique(index_E % num_in, return_inverse=True)
        return F.embedding_bag(
            row_E,
            self._codes_IO.index_select(0, features_K).float(),
            torch.searchsorted(index_E, torch.arange(num_tokens) * num_in),
            mode="sum",
            per_sample_weights=excess_TI.view(-1)[index_E].float(),
        )


@functools.cache
def can_use_split_matmul() -> bool:
    """Return whether this is an AVX2 CPU on which `SplitMatmulWeight` is correct and fast."""
    return (
        torch.backends.cpu.get_cpu_capability() == "AVX2"
        and is_split_matmul_correct()
        and is_backend_fast(OneDnnUnsignedWeight)
    )


def is_split_matmul_correct() -> bool:
    """Test whether oneDNN's private operators exist and are exact for the largest products."""
    rng = torch.Generator().manual_seed(0)
    codes_TI = torch.randint(-MAX_CLIPPED_CODE, MAX_CLIPPED_CODE, (32, 256), generator=rng)
    codes_OI = torch.randint(-127, 128, (48, 256), generator=rng)
    codes_TI[0] = MAX_CLIPPED_CODE
    codes_TI[1] = -MAX_CLIPPED_CODE
    codes_TI[2, ::4] = 127
    codes_OI[0] = 127
    codes_OI[1] = -127
    try:
        weight = SplitMatmulWeight(codes_OI.to(torch.int8))
        sums_TO = weight.matmul(codes_TI.to(torch.int8), torch.ones(len(codes_OI)))
    except (AttributeError, NotImplementedError, RuntimeError):
        return False
    return torch.equal(sums_TO, (codes_TI @ codes_OI.T).float())
