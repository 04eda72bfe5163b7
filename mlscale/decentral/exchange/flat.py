"""The parameters of a model as one flat tensor, which optimizers and exchanges share.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True, slots=True)
class Layout:
    """Where each parameter tensor lies. Shared ones lie there once, frozen ones do not.

    Args:
        names: K names, as in the model's state.
        shapes: K shapes.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, model: nn.Module) -> Layout:
        """Return the layout of a model's trainable parameters.

        Raises:
            UserError: There is none, or they are of more than one dtype or device.
        """
        trained = dict(trainable(model))
        if not trained:
            raise UserError("the model has no trainable parameter")
        kinds = {f"{parameter.dtype} on {parameter.device}" for parameter in trained.values()}
        if len(kinds) > 1:
            raise UserError(
                f"parameters are kept together, and these are {' and '.join(sorted(kinds))}",
                "keep all in float32 on one device; autocast computes in less",
            )
        return cls(tuple(trained), tuple(tuple(one.shape) for one in trained.values()))

    @property
    def num_parameters(self) -> int:
        """P."""
        return sum(self._sizes)

    @property
    def _sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    def views(self, x: Tensor) -> list[Tensor]:
        """Return the K tensors (..., *shape) that lie in a flat one (..., P), as views."""
        parts = x.split(self._sizes, dim=-1)  # type: ignore[no-untyped-call]
        return [
            part.unflatten(-1, shape) if shape else part.squeeze(-1)
            for part, shape in zip(parts, self.shapes, strict=True)
        ]

    def named(self, x: Tensor) -> dict[str, Tensor]:
        """Return the views by name."""
        return dict(zip(self.names, self.views(x), strict=True))

    def flatten(self, model: nn.Module) -> Tensor:
        """Return a model's parameters as a new flat tensor (P,)."""
        import torch

        return torch.cat([one.detach().flatten() for _, one in trainable(model)])

    def norms(self, x: Tensor) -> Tensor:
        """Return the Euclidean norm of each tensor (..., K) in x (..., P)."""
        import torch

        parts = x.split(self._sizes, dim=-1)  # type: ignore[no-untyped-call]
        return torch.stack([part.norm(dim=-1) for part in parts], dim=-1)


def trainable(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Return the parameters that gradients are computed for, shared ones once."""
    return [(name, one) for name, one in model.named_parameters() if one.requires_grad]


def wide(x: Tensor) -> Tensor:
    """Return values as they are summed: half-precision ones in float32, others as they are."""
    return x if x.element_size() >= 4 else x.float()


def limit_norm(g: Tensor, largest: float) -> None:
    """Scale each replica's gradient (..., P) down to a norm in place."""
    norms = g.norm(dim=-1, keepdim=True)
    g.mul_((largest / norms.clamp_min(1e-12)).clamp_max(1.0))


class FlatModel:
    """Parameters in one tensor, to be sent at once; the model is used as before.

    Args:
        model: With floating-point parameters of one dtype on one device. Parameters keep their
            identity, so an optimizer made of them goes on working.

    Attributes:
        layout: Where each parameter lies.
        x: (P,) parameters.
        parameters: Those that are trained, shared ones once.

    Raises:
        UserError: The model has no trainable parameters, or they are not of one kind.
    """

    def __init__(self, model: nn.Module) -> None:
        self.layout = Layout.of(model)
        self.x = self.layout.flatten(model)
        self.parameters: list[Tensor] = [one for _, one in trainable(model)]
        self._frozen = [one for one in model.parameters() if not one.requires_grad]
        for parameter, view in zip(self.parameters, self.layout.views(self.x), strict=True):
            parameter.data = view
        self._places = [one.data_ptr() for one in self.parameters]
        self._given: Tensor | None = None
        self._gradients: list[Tensor] = []

    def check(self) -> None:
        """See that the parameters are still where they were put.

        Raises:
            UserError: The model was moved or cast, or more of it is trained now.
        """
        places = zip(self.parameters, self._places, strict=True)
        if any(one.data_ptr() != place for one, place in places):
            raise UserError(
                "the model's parameters were moved or cast after Gossip(...)",
                "call model.to(...) before it, and make the optimizer after that",
            )
        if any(one.requires_grad for one in self._frozen):
            raise UserError(
                "parameters that were frozen at Gossip(...) are trained now, and nobody is sent "
                "them",
                "unfreeze them before it",
            )

    def gather(self) -> Tensor:
        """Return the gradients, and behind them 1 for each tensor that has one, as (P + K,).

        Where there is none, as after `zero_grad` or where the loss does not use a parameter, it
        counts as 0.

        Raises:
            UserError: A gradient is sparse.
        """
        if self._given is None:
            self._given = self.x.new_zeros(len(self.x) + len(self.parameters))
            self._gradients = self.layout.views(self._given[: len(self.x)])
        found = [one.grad for one in self.parameters]
        for name, gradient, view in zip(self.layout.names, found, self._gradients, strict=True):
            if gradient is None:
                view.zero_()
            elif gradient.layout != torch.strided:
                raise UserError(
                    f"the gradient of {name} is sparse, and this algorithm changes gradients",
                    "make its layer with sparse=False, or use atc, awc, sgp, pga or local",
                )
            elif gradient.data_ptr() != view.data_ptr():
                view.copy_(gradient)
        has_gradient_K = torch.tensor([float(one is not None) for one in found])
        self._given[len(self.x) :] = has_gradient_K
        return self._given

    def hand_out(self) -> None:
        """Give the parameters what `gather` returned, as it is now, for their gradients.

        A parameter that had none and is given nothing but zeros keeps none: optimizers then leave
        it alone, where they would let it decay or follow its momentum.
        """
        if self._given is None:
            return
        flags_K = self._given[len(self.x) :]
        views = enumerate(zip(self.parameters, self._gradients, strict=True))
        for number, (parameter, view) in views:
            if parameter.grad is not None or bool(flags_K[number]) or bool(view.any()):
                parameter.grad = view


class MasterCopy:
    """The parameters for algorithms whose sums over many steps need more than half precision.

    Args:
        x_P: (P,) the parameters, in any precision.
        wanted: Whether the algorithm needs it.

    Attributes:
        x: (P,) the same tensor, or of half precision its values in float32, which keep what the
            parameters lose to rounding.
    """

    def __init__(self, x_P: Tensor, *, wanted: bool) -> None:
        self.x, self._rounded_P = wide(x_P) if wanted else x_P, x_P

    def follow(self) -> None:
        """Take over what has changed the parameters since, as an optimizer's step."""
        if self.x is not self._rounded_P:
            self.x += self._rounded_P.float() - self.x.to(self._rounded_P.dtype).float()

    def apply(self) -> None:
        """Give the parameters the values."""
        if self.x is not self._rounded_P:
            self._rounded_P.copy_(self.x)
