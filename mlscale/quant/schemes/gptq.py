"""GPTQ: codes of four bits that make up for one another's errors.

Features are rounded one after another, those with the largest inputs first. The error of each is
spread over the features still to come, so that the output changes least on what the matrix was fed
in calibration. Scales are those of round-to-nearest: each group keeps its own, whatever the order,
so that the result is stored as any other.

Shape letters: T tokens; I input and O output features; J features of a block; G groups of a row.

Source: Frantar et al. 2022, GPTQ. Fixed groups under another order are its authors' code's.
"""

from __future__ import annotations

import torch
from torch import Tensor

from mlscale.quant.schemes.quantizers import Quantised, limit, quantise_groups

BLOCK = 64
"""Features whose errors reach the others together, in one product."""
DAMPING = 0.05
"""Added to the diagonal, as a share of its mean: features hardly ever used would explode, and a few
thousand tokens say little of how features go together. With 2,048 tokens DistilGPT-2 diverges by
0.025 nats with it, by 0.028 with the usual 0.01 and by 0.113 when rounded to nearest."""
MAX_DAMPING_TRIES = 4
"""Cholesky attempts, each with ten times the damping. The last adds 50 times the mean diagonal."""


class HessianError(ArithmeticError):
    """The Hessian cannot be inverted; the message completes "the Hessian ..."."""


def gptq(w_OI: Tensor, products_II: Tensor, group: int, bits: int = 4) -> Quantised:
    """Return the codes of a weight (O, I) that change its output least.

    Args:
        w_OI: (O, I) float32.
        products_II: (I, I) sum of x x^T over the inputs x.
        group: Features that share a scale.
        bits: Of a code.

    Raises:
        HessianError: The sums are not finite, or damping does not make them positive definite.
    """
    if not bool(products_II.isfinite().all()):
        raise HessianError("is NaN or infinite in float32")
    nearest = quantise_groups(w_OI, group, bits)
    order_I = products_II.diagonal().argsort(descending=True, stable=True)
    inverse_II = _spread(products_II[order_I][:, order_I])
    # Features are rows here: each is read and written as one piece of memory
    step_IO = nearest.scale.T[order_I // group].contiguous()
    left_IO = w_OI.T[order_I].contiguous()
    codes_IO = torch.empty_like(left_IO)
    q = limit(bits)
    for start in range(0, len(order_I), BLOCK):
        block = slice(start, min(start + BLOCK, len(order_I)))
        left_JO, inverse_JJ = left_IO[block], inverse_II[block, block]
        errors_JO = torch.empty_like(left_JO)
        for place in range(len(left_JO)):
            step_O, error_O = step_IO[start + place], errors_JO[place]
            code_O = torch.div(left_JO[place], step_O, out=codes_IO[start + place])
            code_O.round_().clamp_(-q, q)
            torch.addcmul(left_JO[place], code_O, step_O, value=-1, out=error_O)
            error_O.div_(inverse_JJ[place, place])
            left_JO[place:].addr_(inverse_JJ[place, place:], error_O, alpha=-1)
        left_IO[block.stop :].addmm_(inverse_II[block, block.stop :].T, errors_JO, alpha=-1)
    codes = torch.empty_like(nearest.codes)
    codes[:, order_I] = codes_IO.T.to(torch.int8)
    return Quantised(codes, nearest.scale, group)


def _spread(damped_II: Tensor) -> Tensor:
    """Return how an error of each feature is spread over later ones: upper triangular (I, I).

    That is the Cholesky factor of the inverse; features that were never fed anything stand alone.
    The sums (I, I) that are given are damped in place.
    """
    diagonal_I = damped_II.diagonal()
    diagonal_I[diagonal_I == 0] = 1
    damping = DAMPING * diagonal_I.mean()
    spread_II: Tensor
    for _ in range(MAX_DAMPING_TRIES):
        diagonal_I += damping
        factor_II, failed = torch.linalg.cholesky_ex(damped_II)
        if not failed:
            inverse_II = torch.cholesky_inverse(factor_II)
            del factor_II
            spread_II, failed = torch.linalg.cholesky_ex(inverse_II, upper=True)
        if not failed and bool(spread_II.isfinite().all()):
            return spread_II
        damping *= 10
    raise HessianError(f"is not positive definite after {MAX_DAMPING_TRIES} rounds of damping")
