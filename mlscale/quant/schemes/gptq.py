"""GPTQ 4-bit weight quantization with Hessian-based error compensation (act-order, static groups).

Input features are quantized one at a time, in order of decreasing Hessian diagonal. Each feature's
error is propagated to the remaining features to minimize the output error on the calibration data.
The group scales are those of round-to-nearest and do not depend on the order, so the result is
stored like any other group-wise weight.

Shape letters: T tokens; I input and O output features; J features per block; G groups per row.

Source: Frantar et al. 2022, GPTQ. Static groups with act-order follow the authors' code.
"""

from __future__ import annotations

import torch
from torch import Tensor

from mlscale.quant.schemes.quantizers import QuantizedTensor, get_qmax, quantize_groups

GPTQ_BLOCK_SIZE = 64
"""Number of features whose errors are propagated to later features in one matmul."""
HESSIAN_DAMPING = 0.05
"""Fraction of the mean Hessian diagonal that is added to the diagonal.

Without it, updates to rarely active features blow up, and a few thousand tokens estimate
correlations poorly. With 2,048 tokens, DistilGPT-2 has a KL of 0.025 nats at this value, 0.028 at
the usual 0.01, and 0.113 with round-to-nearest.
"""
MAX_HESSIAN_DAMPING_ATTEMPTS = 4
"""Cholesky attempts, each with ten times the damping. The last adds 50 times the mean diagonal."""


class HessianError(ArithmeticError):
    """Raised when the GPTQ Hessian of a layer cannot be inverted."""


def quantize_gptq(w_OI: Tensor, hessian_II: Tensor, group: int, bits: int = 4) -> QuantizedTensor:
    """Quantize a weight with GPTQ, minimizing the layer's output error on the calibration data.

    Args:
        w_OI: (O, I) float32 weight.
        hessian_II: (I, I) Hessian, the sum of x x^T over the inputs x.
        group: Number of input features that share a scale.
        bits: Bit width.

    Raises:
        HessianError: The Hessian is not finite, or damping does not make it positive definite.
    """
    if not bool(hessian_II.isfinite().all()):
        raise HessianError("the Hessian is NaN or infinite in float32")
    rtn = quantize_groups(w_OI, group, bits)
    order_I = hessian_II.diagonal().argsort(descending=True, stable=True)
    inverse_II = _compute_inverse_cholesky(hessian_II[order_I[:, None], order_I]).to(w_OI.device)
    # Transpose so that each input feature is contiguous in memory
    scale_IO = rtn.scale.T[order_I // group].contiguous()
    remaining_IO = w_OI.T[order_I].contiguous()
    codes_IO = torch.empty_like(remaining_IO)
    qmax = get_qmax(bits)
    for start in range(0, len(order_I), GPTQ_BLOCK_SIZE):
        block = slice(start, min(start + GPTQ_BLOCK_SIZE, len(order_I)))
        remaining_JO, inverse_JJ = remaining_IO[block], inverse_II[block, block]
        errors_JO = torch.empty_like(remaining_JO)
        for index in range(len(remaining_JO)):
            scale_O, error_O = scale_IO[start + index], errors_JO[index]
            code_O = torch.div(remaining_JO[index], scale_O, out=codes_IO[start + index])
            code_O.round_().clamp_(-qmax, qmax)
            torch.addcmul(remaining_JO[index], code_O, scale_O, value=-1, out=error_O)
            error_O.div_(inverse_JJ[index, index])
            remaining_JO[index:].addr_(inverse_JJ[index, index:], error_O, alpha=-1)
        remaining_IO[block.stop :].addmm_(inverse_II[block, block.stop :].T, errors_JO, alpha=-1)
    codes = torch.empty_like(rtn.codes)
    codes[:, order_I] = codes_IO.T.to(torch.int8)
    return QuantizedTensor(codes, rtn.scale, group)


def _compute_inverse_cholesky(hessian_II: Tensor) -> Tensor:
    """Return the upper Cholesky factor (I, I) of the inverse Hessian, damping the Hessian in place.

    Row i gives the propagation of feature i's error to later features. Features that were always
    zero are decoupled from the others.
    """
    if hessian_II.device.type == "mps":  # MPS has no kernel for cholesky_inverse
        hessian_II = hessian_II.cpu()
    diagonal_I = hessian_II.diagonal()
    diagonal_I[diagonal_I == 0] = 1
    damping = HESSIAN_DAMPING * diagonal_I.mean()
    upper_II: Tensor
    for _ in range(MAX_HESSIAN_DAMPING_ATTEMPTS):
        diagonal_I += damping
        factor_II, failed = torch.linalg.cholesky_ex(hessian_II)
        if not failed:
            inverse_II = torch.cholesky_inverse(factor_II)
            del factor_II
            upper_II, failed = torch.linalg.cholesky_ex(inverse_II, upper=True)
        if not failed and bool(upper_II.isfinite().all()):
            return upper_II
        damping *= 10
    raise HessianError(
        f"the Hessian is not positive definite after {MAX_HESSIAN_DAMPING_ATTEMPTS} rounds of "
        "damping"
    )
