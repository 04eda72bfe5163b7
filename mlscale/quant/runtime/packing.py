"""CPU backends for int8 matmul with prepacked weights, and backend selection.

CPUs with VNNI use oneDNN. Prepacked weights make it about twice as fast as `torch._int_mm`, which
repacks the weight on every call. Other CPUs use FBGEMM's int8 or float16 kernels. All backends
produce the same integer sums. These operators are private (`torch.compile` and eager-mode
quantization use them), so each is tested first, and skipped if it is missing, wrong (oneDNN
saturates without VNNI) or slow.

Shape letters: T tokens; I input and O output features; K selected input features; P feature pairs.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from typing import TYPE_CHECKING, ClassVar, Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from mlscale.quant.runtime.kernels import (
    compute_exact_split_sizes,
    is_int_mm_correct,
    is_int_mm_fast,
    is_kernel_fast,
    to_row_major,
)

if TYPE_CHECKING:
    from collections.abc import Callable

ACTIVATION_ZERO_POINT = 128
"""Added to int8 activations because AVX2 multiplies unsigned bytes by signed bytes."""
MAX_WEIGHT_PAIR_SUM = 128
"""Maximum sum of two adjacent int8 weights whose product with 255 still fits in int16."""
MAX_SPARSE_EXCESS_FRACTION = 0.03
"""Maximum fraction of weights in the sparse correction. Above it, float16 kernels are faster."""
MIN_INT8_KERNEL_WEIGHTS = 200_000
"""Below this weight count, the sparse correction costs more than the int8 kernel saves."""
MAX_SPARSE_MM_TOKENS = 16
"""Up to this many tokens, torch's sparse matmul is the fastest way to apply the correction."""
SPARSE_CHUNK_TOKENS = 256
"""Tokens per chunk of the sparse correction, chosen to fit in the CPU cache."""


class PackedWeight(Protocol):
    """An int8 weight (O, I) prepacked for a CPU matmul backend.

    Attributes:
        name: Description of the backend, shown to the user.
        input_dtype: Dtype in which the backend takes quantized activations.
    """

    name: ClassVar[str]
    input_dtype: torch.dtype

    def __init__(self, codes_OI: Tensor) -> None:
        """Prepack an int8 weight (O, I)."""

    def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Multiply by quantized activations and apply the weight scales; return float32 (T, O)."""

    def unpack(self) -> Tensor:
        """Return the original int8 weight (O, I)."""


class OneDnnWeight:
    """An int8 weight prepacked for oneDNN's int8 matmul.

    Packing takes about as long as a matmul with a few thousand tokens.
    """

    name: ClassVar[str] = "oneDNN int8"
    input_dtype = torch.int8

    def __init__(self, codes_OI: Tensor) -> None:
        self._packed: Tensor = torch.ops.onednn.qlinear_prepack(to_row_major(codes_OI), None)

    def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Multiply by quantized activations and apply the weight scales; return float32 (T, O)."""
        zero_points_O = torch.zeros(len(scale_O), dtype=torch.int32)
        product: Tensor = torch.ops.onednn.qlinear_pointwise(
            to_row_major(codes_TI),
            1.0,
            0,
            self._packed,
            scale_O.contiguous(),
            zero_points_O,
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
        """Return the original int8 weight (O, I)."""
        return self._packed.to_dense().T.contiguous()


class FbgemmHalfBlock:
    """A block of int8 weights (O, I), stored exactly in float16 for FBGEMM's float matmul."""

    def __init__(self, codes_OI: Tensor) -> None:
        self._packed = torch.ops.quantized.linear_prepack_fp16(to_row_major(codes_OI.float()), None)

    def accumulate(self, codes_TI: Tensor) -> Tensor:
        """Return the unscaled matmul result (T, O). Input and output are integers in float32."""
        return _call_packed_op(
            torch.ops.quantized.linear_dynamic_fp16, to_row_major(codes_TI), self._packed
        )

    def unpack(self) -> Tensor:
        """Return the original int8 weights (O, I)."""
        codes_OI: Tensor = torch.ops.quantized.linear_unpack_fp16(self._packed)[0]
        return codes_OI.to(torch.int8)


class FbgemmInt8Block:
    """A block of weights for FBGEMM's int8 matmul that stays exact on CPUs without VNNI.

    AVX2 sums the products of two adjacent features in int16, which saturates if both weights are
    large and have the same sign. This affects only 0.1 to 1.1% of the int8 weights (measured on one
    block each of GPT-2, BERT and MiniLM), so their excess is subtracted and goes through a separate
    sparse matmul, which keeps the sums exact.

    Args:
        codes_OI: (O, I) int8 weights.
        excess_OI: (O, I) int8 result of `compute_saturation_excess`.
    """

    def __init__(self, codes_OI: Tensor, excess_OI: Tensor) -> None:
        # A sparse tensor created in inference mode cannot be read outside it
        with warnings.catch_warnings(), torch.inference_mode(mode=False):
            warnings.simplefilter("ignore")  # quantized tensors are deprecated, sparse ones in beta
            rest_OI = to_row_major(codes_OI - excess_OI)
            self._packed = torch.ops.quantized.linear_prepack(_to_qint8(rest_OI), None)
            sparse = excess_OI.to_sparse_csr()
            self._excess_OI = torch.sparse_csr_tensor(  # int64 would be converted at every call
                sparse.crow_indices().int(),
                sparse.col_indices().int(),
                sparse.values().float(),
                sparse.shape,
            )

    def accumulate(self, codes_TI: Tensor) -> Tensor:
        """Return the unscaled matmul result (T, O). Input and output are integers in float32."""
        multiply = torch.ops.quantized.linear_with_input_q_dq_qweight_dq_output_fp32
        codes_TI = to_row_major(codes_TI)
        sums_TO, excess_OI = (
            _call_packed_op(multiply, codes_TI, 1.0, ACTIVATION_ZERO_POINT, self._packed),
            self._excess_OI,
        )
        if len(codes_TI) == 1:
            return sums_TO[0].addmv_(excess_OI, codes_TI[0])[None]
        if len(codes_TI) <= MAX_SPARSE_MM_TOKENS:
            return sums_TO.add_((excess_OI @ codes_TI.T.contiguous()).T)
        # embedding_bag computes the same product as weighted row sums, twice as fast
        for start in range(0, len(codes_TI), SPARSE_CHUNK_TOKENS):
            rows = slice(start, start + SPARSE_CHUNK_TOKENS)
            correction_OT = F.embedding_bag(
                excess_OI.col_indices(),
                _fast_transpose(codes_TI[rows]),
                excess_OI.crow_indices(),
                mode="sum",
                per_sample_weights=excess_OI.values(),
                include_last_offset=True,
            )
            sums_TO[rows].add_(_fast_transpose(correction_OT))
        return sums_TO

    def unpack(self) -> Tensor:
        """Return the original int8 weights (O, I)."""
        rest_OI: Tensor = torch.ops.quantized.linear_unpack(self._packed)[0].int_repr()
        return rest_OI + self._excess_OI.to_dense().to(torch.int8)


def _to_qint8(codes_OI: Tensor) -> Tensor:
    """Return int8 codes as a quantized tensor with scale 1, if possible without a float copy."""
    if hasattr(torch, "_make_per_tensor_quantized_tensor"):
        return torch._make_per_tensor_quantized_tensor(codes_OI, 1.0, 0)
    return torch.quantize_per_tensor(codes_OI.float(), 1.0, 0, torch.qint8)


def _call_packed_op(operator: Callable[..., Tensor], *arguments: object) -> Tensor:
    """Call an operator without checking its packed weight for `__torch_function__`.

    That lookup takes as long as a small matmul.
    """
    with getattr(torch._C, "DisableTorchFunctionSubclass", contextlib.nullcontext)():
        return operator(*arguments)


def _fast_transpose(matrix: Tensor) -> Tensor:
    """Return `matrix.T.contiguous()`, using the vectorized transpose in `channel_shuffle`."""
    pixel = matrix.reshape(1, 1, 1, -1).permute(0, 3, 1, 2)  # channels-last layout
    return F.channel_shuffle(pixel, len(matrix)).view(matrix.shape[::-1])


def compute_saturation_excess(codes_OI: Tensor) -> Tensor:
    """Return the amount (O, I) by which adjacent weight pairs exceed `MAX_WEIGHT_PAIR_SUM`."""
    sums_OP = codes_OI[:, :-1:2].short() + codes_OI[:, 1::2]
    excess_OI = torch.zeros_like(codes_OI)
    excess_OI[:, 1::2] = sums_OP - sums_OP.clamp(-MAX_WEIGHT_PAIR_SUM, MAX_WEIGHT_PAIR_SUM)
    return excess_OI


class FbgemmFloatWeight:
    """An int8 weight prepacked as float16 for FBGEMM.

    It is as fast as float32 for many tokens, and faster for few. The weight is split into blocks if
    float32 cannot accumulate a whole row exactly.
    """

    name: ClassVar[str] = "FBGEMM float16"
    input_dtype = torch.float32

    def __init__(self, codes_OI: Tensor) -> None:
        self._sizes = compute_exact_split_sizes(codes_OI)
        self._parts = [self._pack(part) for part in torch.split(codes_OI, self._sizes, dim=1)]

    def _pack(self, codes_OI: Tensor) -> FbgemmHalfBlock | FbgemmInt8Block:
        return FbgemmHalfBlock(codes_OI)

    def matmul(self, codes_TI: Tensor, scale_O: Tensor) -> Tensor:
        """Multiply by quantized activations and apply the weight scales; return float32 (T, O)."""
        if len(self._parts) == 1:
            return self._parts[0].accumulate(codes_TI).mul_(scale_O)
        # Sum the blocks as integers, since float32 may not represent the total exactly
        pairs = zip(self._parts, torch.split(codes_TI, self._sizes, dim=1), strict=True)
        sums_TO = functools.reduce(
            Tensor.add_, (part.accumulate(inputs).int() for part, inputs in pairs)
        )
        return sums_TO.float().mul_(scale_O)

    def unpack(self) -> Tensor:
        """Return the original int8 weight (O, I)."""
        return torch.cat([part.unpack() for part in self._parts], dim=1)


class FbgemmInt8Weight(FbgemmFloatWeight):
    """A weight prepacked as int8 for FBGEMM, with float16 for small or saturation-prone blocks."""

    name: ClassVar[str] = "FBGEMM int8"

    def _pack(self, codes_OI: Tensor) -> FbgemmHalfBlock | FbgemmInt8Block:
        excess_OI = compute_saturation_excess(codes_OI)
        num_codes = codes_OI.numel()
        if (
            num_codes < MIN_INT8_KERNEL_WEIGHTS
            or excess_OI.count_nonzero() > MAX_SPARSE_EXCESS_FRACTION * num_codes
        ):
            return FbgemmHalfBlock(codes_OI)
        return FbgemmInt8Block(codes_OI, excess_OI)


CPU_BACKENDS: tuple[type[PackedWeight], ...] = (OneDnnWeight, FbgemmInt8Weight, FbgemmFloatWeight)
"""Candidate int8 matmul backends, fastest first."""


def gather_packed_columns(
    features_K: Tensor, packed: PackedWeight, num_in: int, scale_O: Tensor
) -> Tensor:
    """Return the dequantized columns (O, K) of a packed weight without unpacking the rest.

    Args:
        features_K: (K,) int64 indices of input features.
        packed: The packed weight.
        num_in: Number of input features.
        scale_O: (O,) per-channel scales.
    """
    one_hot_KI = torch.zeros(len(features_K), num_in, dtype=packed.input_dtype)
    one_hot_KI.scatter_(1, features_K[:, None], 1)
    return packed.matmul(one_hot_KI, scale_O).T


@functools.cache
def select_cpu_backend() -> type[PackedWeight] | None:
    """Return the first int8 backend that is correct and fast on this CPU, or None."""
    return next(
        (
            backend
            for backend in CPU_BACKENDS
            if is_backend_correct(backend) and _is_backend_fast(backend)
        ),
        None,
    )


def describe_int8_backend() -> str:
    """Return the name of the kernel that int8 layers use on this CPU."""
    if backend := select_cpu_backend():
        return backend.name
    has_int_mm = is_int_mm_correct("cpu") and is_int_mm_fast("cpu")
    return "torch int8" if has_int_mm else "torch float32"


def is_backend_correct(backend: type[PackedWeight]) -> bool:
    """Test whether an int8 backend is available and gives exact results."""
    rng = torch.Generator().manual_seed(0)
    largest_TI = torch.full((32, 64), 127, dtype=torch.int8)  # overflows int16 intermediates
    mixed_TI = torch.randint(-127, 128, (32, 64), generator=rng).to(torch.int8)
    # Pairs at the saturation limit, over it if paired differently, and over it in the first row
    limits = torch.tensor([1, 127, 127, 1, 127, 1, 127, 1], dtype=torch.int8)
    paired_OI = limits.repeat(MIN_INT8_KERNEL_WEIGHTS // 64, 8)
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
                (packed := backend(w_OI)).matmul(
                    x_TI[:num_rows].to(backend.input_dtype), torch.ones(len(w_OI))
                ),
                x_TI[:num_rows].float() @ w_OI.float().T,
            )
            and torch.equal(packed.unpack(), w_OI)
            for num_rows in (32, 2, 1)
            for x_TI, w_OI in pairs
        )
    except (AttributeError, NotImplementedError, RuntimeError):
        return False


def _is_backend_fast(backend: type[PackedWeight]) -> bool:
    packed: list[PackedWeight] = []

    def product(codes_TI: Tensor, codes_OI: Tensor) -> Tensor:
        if not packed:  # pack during the warmup call; only the fastest call counts
            packed.append(backend(codes_OI))
        return packed[0].matmul(codes_TI.to(backend.input_dtype), torch.ones(len(codes_OI)))

    return is_kernel_fast(product)
