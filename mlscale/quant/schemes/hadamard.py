"""hadamard: features are rotated into one another, then w8a8.

Every layer's input is rotated by itself, which a runtime would pay for; rotations that go into
the weights of the layer before are not modelled.

A rotation is an orthogonal matrix Q that spreads every feature over all: X W^T = (X Q)(W Q)^T. It
is a Hadamard matrix with random signs where there is one of the size, as a Kronecker product of
Sylvester's of a power of two and one of Paley's; a random orthogonal matrix (QR) for other sizes.

Shape letters: R rows; I features; A, B features of the two factors, A B = I.

Source: Ashkboos et al. 2024 (QuaRot); Paley 1933 for the constructions.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from mlscale.quant.equivalence import preserves_product
from mlscale.quant.schemes.plain import W8A8, Int8Tokens
from mlscale.quant.schemes.quantizers import round_trip_rows


@dataclass(frozen=True, slots=True)
class RotatedTokens:
    """Tokens rotated, then rounded to int8 with a scale each.

    Args:
        weight_OI: (O, I) the rotated weight after its round trip.
        rotation: Of the input features.
    """

    weight_OI: Tensor
    rotation: Hadamard | Dense

    def output(self, x_TI: Tensor) -> Tensor:
        """Return the product (T, O)."""
        return round_trip_rows(self.rotation.apply(x_TI)) @ self.weight_OI.T


@dataclass(frozen=True, slots=True)
class Rotated:
    """Weights and activations, rotated.

    Args:
        seed: Of the random signs, or of the random matrix where there is no Hadamard matrix.
    """

    seed: int = 0
    name: str = "hadamard"

    def prepare(self, w_OI: Tensor, maxima_I: Tensor | None) -> RotatedTokens | Int8Tokens:
        """Return the rounded weight, rotated unless that changes the product; maxima are unused."""
        rotated_OI = self.rotate(w_OI)
        if rotated_OI is None:
            return W8A8().prepare(w_OI, maxima_I)
        return RotatedTokens(round_trip_rows(rotated_OI), rotation(w_OI.shape[1], self.seed))

    def rotate(self, w_OI: Tensor) -> Tensor | None:
        """Return the rotated weight (O, I), or None if rotation changes the unrounded product."""
        transform = rotation(w_OI.shape[1], self.seed).apply
        rotated_OI = transform(w_OI)
        return rotated_OI if preserves_product(w_OI, rotated_OI, transform) else None


LARGEST_PALEY = 512
"""Orders beyond it are not tried, since the Paley factor is multiplied in full."""


@dataclass(frozen=True, slots=True)
class Hadamard:
    """Random signs, then a Hadamard matrix divided by the root of its order.

    Args:
        signs_I: (I,) plus and minus ones.
        sylvester_AA: (A, A) symmetric, with A a power of two.
        paley_BB: (B, B), orthogonal after division by the root of B.
    """

    signs_I: Tensor
    sylvester_AA: Tensor
    paley_BB: Tensor
    kind: str = "hadamard"

    def apply(self, x_RI: Tensor) -> Tensor:
        """Return the rotated rows (R, I)."""
        num_a, num_b = len(self.sylvester_AA), len(self.paley_BB)
        x_RAB = (x_RI * self.signs_I).view(-1, num_a, num_b) @ self.paley_BB
        # One matrix product for all rows: a batched one rereads the Sylvester matrix for each row.
        x_RBA = x_RAB.transpose(1, 2).contiguous() @ self.sylvester_AA
        return x_RBA.transpose(1, 2).reshape(x_RI.shape)


@dataclass(frozen=True, slots=True)
class Dense:
    """A random orthogonal matrix.

    Args:
        q_II: (I, I) orthogonal.
    """

    q_II: Tensor
    kind: str = "qr"

    def apply(self, x_RI: Tensor) -> Tensor:
        """Return the rotated rows (R, I)."""
        return x_RI @ self.q_II


@functools.lru_cache(maxsize=8)
def rotation(num_features: int, seed: int = 0) -> Hadamard | Dense:
    """Return a rotation of so many features; its `kind` is "hadamard" or "qr"."""
    rng = torch.Generator().manual_seed(seed)
    order = paley_order(num_features)
    if order is None:
        gaussian_II = torch.randn(num_features, num_features, generator=rng)
        q_II, r_II = torch.linalg.qr(gaussian_II)
        return Dense(q_II * r_II.diagonal().sign())
    signs_I = 1.0 - 2.0 * torch.randint(2, (num_features,), generator=rng)
    num_a = num_features // order
    return Hadamard(signs_I, sylvester(num_a) / num_a**0.5, paley(order) / order**0.5)


def paley_order(num_features: int) -> int | None:
    """Return the smallest factor that Paley's constructions make and 2^k times which is the size.

    Returns:
        The order, 1 for a power of two; None where there is none.
    """
    power_of_two = num_features & -num_features
    factor = num_features // power_of_two
    while factor <= min(num_features, LARGEST_PALEY):
        if factor == 1 or _is_first(factor) or _is_second(factor):
            return factor
        factor *= 2
        if num_features % factor:
            break
    return None


def sylvester(order: int) -> Tensor:
    """Return Sylvester's Hadamard matrix of a power of two."""
    h = torch.ones(1, 1)
    while len(h) < order:
        h = torch.cat((torch.cat((h, h), 1), torch.cat((h, -h), 1)))
    return h


def paley(order: int) -> Tensor:
    """Return Paley's Hadamard matrix of an order that `paley_order` gives.

    Source: Paley 1933, both constructions over prime fields.
    """
    if order == 1:
        return torch.ones(1, 1)
    return _first(order - 1) if _is_first(order) else _second(order // 2 - 1)


def _is_first(order: int) -> bool:
    return order % 4 == 0 and _is_prime(order - 1)


def _is_second(order: int) -> bool:
    return order % 4 == 0 and (order // 2 - 1) % 4 == 1 and _is_prime(order // 2 - 1)


def _is_prime(number: int) -> bool:
    return number > 1 and all(number % divisor for divisor in range(2, int(number**0.5) + 1))


def _jacobsthal(prime: int) -> Tensor:
    """Return the quadratic characters (p, p) of all differences of residues."""
    squares = {residue * residue % prime for residue in range(1, prime)}
    character = torch.tensor([0.0, *(1.0 if r in squares else -1.0 for r in range(1, prime))])
    index = torch.arange(prime)
    return character[(index[:, None] - index) % prime]


def _bordered(prime: int, corner_sign: float) -> Tensor:
    """Return the characters with a border of ones, its column multiplied by a sign."""
    bordered = torch.zeros(prime + 1, prime + 1)
    bordered[0, 1:] = 1.0
    bordered[1:, 0] = corner_sign
    bordered[1:, 1:] = _jacobsthal(prime)
    return bordered


def _first(prime: int) -> Tensor:
    return torch.eye(prime + 1) + _bordered(prime, -1.0)


def _second(prime: int) -> Tensor:
    one = torch.tensor([[1.0, 1.0], [1.0, -1.0]])
    diagonal = torch.tensor([[1.0, -1.0], [-1.0, -1.0]])
    return torch.kron(_bordered(prime, 1.0), one) + torch.kron(torch.eye(prime + 1), diagonal)
