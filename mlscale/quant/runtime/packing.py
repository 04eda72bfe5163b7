"""Ways to pack the int8 codes of a weight for a processor's products, and which one is taken.

Processors with VNNI multiply int8 through oneDNN, in half of the time of `torch._int_mm`, which
brings the weight into such an order at every call. The others go through FBGEMM, as bytes or as
floats. The sums are the same integers. torch's compiler and its older quantization use the same
functions; they are private, so they are tried out first, and left alone where they are missing,
wrong (oneDNN saturates without VNNI) or slow.

Shape letters: T tokens; I input and O output features; K some input features; P pairs of them.
"""

from __future__ import annotations

import functools
import warnings
from typing import TYPE_CHECKING, ClassVar, Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.runtime.kernels import (
    exact_parts,
    integers_keep_up,
    integers_work,
    keeps_up,
    row_major,
)

if TYPE_CHECKING:
    from collections.abc import Callable

OFFSET = 128
"""Added to the codes of tokens, since AVX2 multiplies unsigned bytes by signed ones."""
LARGEST_PAIR = 128
"""Of the sum of two neighboring codes of a weight: times 255 it still fits into int16."""
MOST_EXCESS = 0.03
"""Share of a weight's codes that may go through a sparse product; with more, floats are faster."""
FEWEST_BYTES = 200_000
"""Of a weight that is kept in 8 bit: with fewer, a second product costs more than it saves."""
FEW_TOKENS, CHUNK_TOKENS = 16, 256
"""Of a sparse product: up to which torch's own is fastest, and what fits into the cache."""


class Packed(Protocol):
    """The int8 codes of a weight (O, I) in another order.

    Args:
        codes_OI: (O, I) int8.

    Attributes:
        name: How it multiplies, in words.
        takes: What it wants codes of tokens to be kept as.
    """

    name: ClassVar[str]
    takes: torch.dtype

    def __init__(self, codes_OI: Tensor) -> None:
        """Pack the codes."""

    def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Return the sums of products with codes, times the weight's steps (T, O), float32."""

    def unpack(self) -> Tensor:
        """Return the codes (O, I) that were packed."""


class OneDnn:
    """Codes for the int8 products of oneDNN.

    Args:
        codes_OI: (O, I) int8. To pack them takes about as long as to multiply them by a few
            thousand tokens.
    """

    name: ClassVar[str] = "as integers, by oneDNN"
    takes = torch.int8

    def __init__(self, codes_OI: Tensor) -> None:
        self._packed: Tensor = torch.ops.onednn.qlinear_prepack(row_major(codes_OI), None)

    def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Return the sums of products with codes, times the weight's steps (T, O), float32."""
        no_offset_O = torch.zeros(len(scale_O), dtype=torch.int32)
        product: Tensor = torch.ops.onednn.qlinear_pointwise(
            row_major(codes_TI),
            1.0,
            0,
            self._packed,
            scale_O.contiguous(),
            no_offset_O,
            None,
            1.0,
            0,
            torch.float32,
            "none",
            [],
            "",
        )
        return product

    def unpack(self) -> Tensor:
        """Return the codes (O, I) that were packed."""
        return self._packed.to_dense().T.contiguous()


class Halves:
    """Codes (O, I) as float16, which holds them, for the float products of FBGEMM."""

    def __init__(self, codes_OI: Tensor) -> None:
        self._packed = torch.ops.quantized.linear_prepack_fp16(row_major(codes_OI.float()), None)

    def sums(self, codes_TI: Tensor) -> Tensor:
        """Return the sums of products with codes (T, O); both are float32."""
        return _call(torch.ops.quantized.linear_dynamic_fp16, row_major(codes_TI), self._packed)

    def unpack(self) -> Tensor:
        """Return the codes (O, I) int8."""
        codes_OI: Tensor = torch.ops.quantized.linear_unpack_fp16(self._packed)[0]
        return codes_OI.to(torch.int8)


class Bytes:
    """Codes for the integer products of FBGEMM, kept exact on processors without VNNI.

    AVX2 adds up the products of two neighboring features in int16, which saturates where both
    weights are large and of one sign. A trained weight has few such pairs: their excess
    is taken out and multiplied as a sparse matrix.

    Args:
        codes_OI: (O, I) int8.
        excess_OI: (O, I) int8, from `excess_of`.
    """

    def __init__(self, codes_OI: Tensor, excess_OI: Tensor) -> None:
        # A sparse tensor that is made in inference mode cannot be read outside of it
        with warnings.catch_warnings(), torch.inference_mode(mode=False):
            warnings.simplefilter("ignore")  # quantized tensors are deprecated, sparse ones in beta
            rest_OI = row_major(codes_OI - excess_OI)
            quantised_OI = torch._make_per_tensor_quantized_tensor(rest_OI, 1.0, 0)
            self._packed = torch.ops.quantized.linear_prepack(quantised_OI, None)
            sparse = excess_OI.to_sparse_csr()
            self._excess_OI = torch.sparse_csr_tensor(  # int64 would be converted at every call
                sparse.crow_indices().int(),
                sparse.col_indices().int(),
                sparse.values().float(),
                sparse.shape,
            )

    def sums(self, codes_TI: Tensor) -> Tensor:
        """Return the sums of products with codes (T, O); both are float32."""
        multiply = torch.ops.quantized.linear_with_input_q_dq_qweight_dq_output_fp32
        codes_TI = row_major(codes_TI)
        sums_TO, excess_OI = _call(multiply, codes_TI, 1.0, OFFSET, self._packed), self._excess_OI
        if len(codes_TI) == 1:
            return sums_TO[0].addmv_(excess_OI, codes_TI[0])[None]
        if len(codes_TI) <= FEW_TOKENS:
            return sums_TO.add_((excess_OI @ codes_TI.T.contiguous()).T)
        # The same product as weighted sums of rows, which is twice as fast
        for start in range(0, len(codes_TI), CHUNK_TOKENS):
            rows = slice(start, start + CHUNK_TOKENS)
            more_OT = F.embedding_bag(
                excess_OI.col_indices(),
                _transposed(codes_TI[rows]),
                excess_OI.crow_indices(),
                mode="sum",
                per_sample_weights=excess_OI.values(),
                include_last_offset=True,
            )
            sums_TO[rows].add_(_transposed(more_OT))
        return sums_TO

    def unpack(self) -> Tensor:
        """Return the codes (O, I) int8."""
        rest_OI: Tensor = torch.ops.quantized.linear_unpack(self._packed)[0].int_repr()
        return rest_OI + self._excess_OI.to_dense().to(torch.int8)


def _call(operator: Callable[..., Tensor], *arguments: object) -> Tensor:
    """Call an operator without asking its packed weight for `__torch_function__`.

    That lookup takes as long as a small product.
    """
    with torch._C.DisableTorchFunctionSubclass():
        return operator(*arguments)


def _transposed(matrix: Tensor) -> Tensor:
    """Return `matrix.T.contiguous()`, by an operator whose transposition is vectorized."""
    pixel = matrix.reshape(1, 1, 1, -1).permute(0, 3, 1, 2)  # with its channels last
    return F.channel_shuffle(pixel, len(matrix)).view(matrix.shape[::-1])


def excess_of(codes_OI: Tensor) -> Tensor:
    """Return what to subtract from codes (O, I) so that no pair's sum exceeds `LARGEST_PAIR`."""
    sums_OP = codes_OI[:, :-1:2].short() + codes_OI[:, 1::2]
    excess_OI = torch.zeros_like(codes_OI)
    excess_OI[:, 1::2] = sums_OP - sums_OP.clamp(-LARGEST_PAIR, LARGEST_PAIR)
    return excess_OI


class FbgemmFloats:
    """Codes for FBGEMM in 16 bit: as fast as float32 for many tokens, and faster for few.

    Args:
        codes_OI: (O, I) int8, taken apart where float32 could not add up a row exactly.
    """

    name: ClassVar[str] = "as floats, by FBGEMM"
    takes = torch.float32

    def __init__(self, codes_OI: Tensor) -> None:
        self._sizes = exact_parts(codes_OI)
        self._parts = [self._pack(part) for part in torch.split(codes_OI, self._sizes, dim=1)]

    def _pack(self, codes_OI: Tensor) -> Halves | Bytes:
        return Halves(codes_OI)

    def product(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Return the sums of products with codes, times the weight's steps (T, O), float32."""
        if len(self._parts) == 1:
            return self._parts[0].sums(codes_TI).mul_(scale_O)
        # As integers, since float32 may not hold the sum of all parts
        pairs = zip(self._parts, torch.split(codes_TI, self._sizes, dim=1), strict=True)
        sums_TO = functools.reduce(Tensor.add_, (part.sums(own).int() for part, own in pairs))
        return sums_TO.float().mul_(scale_O)

    def unpack(self) -> Tensor:
        """Return the codes (O, I) that were packed."""
        return torch.cat([part.unpack() for part in self._parts], dim=1)


class FbgemmIntegers(FbgemmFloats):
    """Codes for FBGEMM in 8 bit, except small weights and those with too many large pairs."""

    name: ClassVar[str] = "as integers, by FBGEMM"

    def _pack(self, codes_OI: Tensor) -> Halves | Bytes:
        excess_OI = excess_of(codes_OI)
        num_codes = codes_OI.numel()
        if num_codes < FEWEST_BYTES or excess_OI.count_nonzero() > MOST_EXCESS * num_codes:
            return Halves(codes_OI)
        return Bytes(codes_OI, excess_OI)


WAYS: tuple[type[Packed], ...] = (OneDnn, FbgemmIntegers, FbgemmFloats)
"""The fastest first."""


def packed_columns(features_K: Tensor, packed: Packed, num_in: int, scale_O: Tensor) -> Tensor:
    """Return the weights (O, K) of some input features, float32, without unpacking the others.

    Args:
        features_K: (K,) int64.
        packed: The weight.
        num_in: I.
        scale_O: (O,) its steps.
    """
    ones_KI = torch.zeros(len(features_K), num_in, dtype=packed.takes)
    ones_KI.scatter_(1, features_K[:, None], 1)
    return packed.product(ones_KI, scale_O).T


@functools.cache
def best_way() -> type[Packed] | None:
    """Return the first way that is right and fast on this processor, by trying them."""
    return next((way for way in WAYS if is_right(way) and _keeps_up(way)), None)


def kernel_in_words() -> str:
    """Return how layers of int8 multiply on this processor."""
    if way := best_way():
        return way.name
    has_integers = integers_work("cpu") and integers_keep_up("cpu")
    return "as integers, by torch" if has_integers else "as floats, by torch"


def is_right(way: type[Packed]) -> bool:
    """Return whether packed products are there and exact."""
    rng = torch.Generator().manual_seed(0)
    largest_TI = torch.full((32, 64), 127, dtype=torch.int8)  # where 16 bit in between overflow
    mixed_TI = torch.randint(-127, 128, (32, 64), generator=rng).to(torch.int8)
    # At the limit of `Bytes`, beyond it if features are paired otherwise, and beyond it in one row
    limits = torch.tensor([1, 127, 127, 1, 127, 1, 127, 1], dtype=torch.int8)
    paired_OI = limits.repeat(FEWEST_BYTES // 64, 8)
    paired_OI[0] = -127
    pairs = (
        (largest_TI, largest_TI),
        (-largest_TI, largest_TI),
        (mixed_TI, mixed_TI),
        (largest_TI, paired_OI),
        (mixed_TI, paired_OI),
    )
    try:
        return all(
            torch.equal(
                (packed := way(w_OI)).product(x_TI[:num].to(way.takes), torch.ones(len(w_OI))),
                x_TI[:num].float() @ w_OI.float().T,
            )
            and torch.equal(packed.unpack(), w_OI)
            for num in (32, 2, 1)
            for x_TI, w_OI in pairs
        )
    except (AttributeError, NotImplementedError, RuntimeError):
        return False


def _keeps_up(way: type[Packed]) -> bool:
    packed: list[Packed] = []

    def product(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
        if not packed:  # the first of several tries, of which the fastest counts
            packed.append(way(codes_OI))
        return packed[0].product(codes_TI.to(way.takes), torch.ones(len(codes_OI)))

    return keeps_up(product)
