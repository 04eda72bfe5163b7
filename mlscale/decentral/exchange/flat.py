"""Flatten a model's parameters into one tensor that the optimizer and the mixer share.

Shape letters: N replicas; P parameters; K parameter tensors.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import get_local
from mlscale.supervised.distributed.tensor_specs import (
    TensorSpecs,
    find_new_parameter,
    strip_wrapper_names,
)


@dataclass(frozen=True, slots=True)
class ParameterLayout:
    """The layout of a flat parameter vector. Tied parameters appear once, and frozen ones never.

    Attributes:
        names: The K parameter names, as in the state dict.
        shapes: The K parameter shapes. With FSDP, the shapes of this rank's shards.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    @classmethod
    def from_model(cls, model: nn.Module) -> ParameterLayout:
        """Return the layout of a model's trainable parameters.

        Raises:
            UserError: There are no trainable parameters, or they differ in dtype or device.
        """
        params = {name: get_local(param) for name, param in get_trainable_parameters(model)}
        if not params:
            raise UserError("the model has no trainable parameters")
        placements = {f"{parameter.dtype} on {parameter.device}" for parameter in params.values()}
        if len(placements) > 1:
            raise UserError(
                "all trainable parameters must have the same dtype and device, got "
                f"{' and '.join(sorted(placements))}",
                "keep the parameters in float32 on one device, and use autocast for mixed "
                "precision",
            )
        return cls(tuple(params), tuple(tuple(param.shape) for param in params.values()))

    @property
    def num_parameters(self) -> int:
        """The total number of parameters, P."""
        return sum(self._sizes)

    @property
    def _sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    def describe(self) -> TensorSpecs:
        """Return the names and shapes, for `check_same_tensors`."""
        pairs = zip(self.names, self.shapes, strict=True)
        return [[strip_wrapper_names(name), f"of shape {shape}"] for name, shape in pairs]

    def views(self, x: Tensor) -> list[Tensor]:
        """Split a flat tensor (..., P) into K views of shape (..., *shape)."""
        parts = x.split(self._sizes, dim=-1)  # type: ignore[no-untyped-call]
        return [
            part.unflatten(-1, shape) if shape else part.squeeze(-1)
            for part, shape in zip(parts, self.shapes, strict=True)
        ]

    def named_views(self, x: Tensor) -> dict[str, Tensor]:
        """Split a flat tensor (..., P) into views, keyed by parameter name."""
        return dict(zip(self.names, self.views(x), strict=True))

    def flatten(self, model: nn.Module) -> Tensor:
        """Copy a model's trainable parameters into a new flat tensor (P,)."""
        params = get_trainable_parameters(model)
        return torch.cat([get_local(param).detach().flatten() for _, param in params])

    def compute_norms(self, x: Tensor) -> Tensor:
        """Compute the L2 norm (..., K) of each parameter tensor in a flat tensor (..., P)."""
        parts = x.split(self._sizes, dim=-1)  # type: ignore[no-untyped-call]
        return torch.stack([part.norm(dim=-1) for part in parts], dim=-1)


def get_trainable_parameters(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Return the named parameters that require gradients, with tied parameters listed once."""
    return [(name, param) for name, param in model.named_parameters() if param.requires_grad]


def upcast_half(x: Tensor) -> Tensor:
    """Upcast a half-precision tensor to float32 for accumulation. Other dtypes are unchanged."""
    return x if x.element_size() >= 4 else x.float()


def clip_flat_grad_norm(g: Tensor, max_norm: float) -> None:
    """Clip the L2 norm of each replica's gradient (..., P) in place."""
    norms = g.norm(dim=-1, keepdim=True)
    g.mul_((max_norm / norms.clamp_min(1e-12)).clamp_max(1.0))


class FlatModel:
    """Makes a model's parameters views of one flat tensor, so that they can be sent together.

    Args:
        model: Its floating-point parameters must share a dtype and device. The parameter objects
            are preserved, so an existing optimizer keeps working.

    Attributes:
        layout: The position of each parameter tensor in `x`.
        x: (P,) flat parameters.
        parameters: The trainable parameters, with tied ones listed once.

    Raises:
        UserError: There are no trainable parameters, or they differ in dtype or device.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.layout = ParameterLayout.from_model(model)
        self.x = self.layout.flatten(model)
        self.parameters: list[Tensor] = [param for _, param in get_trainable_parameters(model)]
        self._frozen = [param for param in model.parameters() if not param.requires_grad]
        self._bind_parameters()
        self._grad_buffer: Tensor | None = None
        self._gradients: list[Tensor] = []

    def read_parameters(self) -> None:
        """Update `x` from the model."""
        self.restore_views()

    def restore_views(self) -> None:
        """Copy the parameters that are no longer views of `x` into it, and make them views again.

        cuDNN's `flatten_parameters` moves parameters, and so does an assignment to `param.data`.

        Raises:
            UserError: The model was moved or cast.
        """
        moved = self._find_moved()
        if not moved:
            return
        self._check_placement()
        views = self.layout.views(self.x)
        # Two parameters may have exchanged their memory.
        values = [self.parameters[index].data.clone() for index in moved]
        for index, value in zip(moved, values, strict=True):
            self.parameters[index].data = views[index].copy_(value)

    def write_parameters(self) -> None:
        """Update the model from `x`. Views need no copy."""

    def get_current_parameters(self) -> Tensor:
        """Return the model's flat parameters (P,), for reading only."""
        if not self._find_moved():
            return self.x
        return torch.cat([param.detach().flatten() for param in self.parameters]).to(self.x)

    def sum_over_shards(self, values: Tensor) -> Tensor:
        """Sum a tensor in place over the ranks of this replica, which has only this rank."""
        return values

    def clip_gradients(self, max_norm: float) -> None:
        """Clip the norm of the parameters' gradients."""
        torch.nn.utils.clip_grad_norm_(self.parameters, max_norm)

    def check_unchanged(self) -> None:
        """Check that the flat tensor still fits the model's parameters.

        Raises:
            UserError: The model was moved or cast, or has new trainable parameters.
        """
        self._check_placement()
        self.check_complete()

    def _check_placement(self) -> None:
        if self._is_moved():
            raise UserError(
                "the model's parameters were moved or cast after Gossip(...)",
                "call model.to(...) first, then create the optimizer and Gossip(...)",
            )

    def check_complete(self) -> None:
        """Raise `UserError` if the model has a trainable parameter outside the flat tensor."""
        if any(param.requires_grad for param in self._frozen):
            raise UserError(
                "parameters were unfrozen after Gossip(...), so they would not be averaged",
                "unfreeze the parameters before creating Gossip(...)",
            )
        if name := find_new_parameter(self._model, self.parameters):
            raise UserError(
                f"{name} was added or replaced after Gossip(...), so it would not be averaged",
                "call gossip.release() before changing the model, then create a new Gossip",
            )

    def gather_gradients(self, report: bool | None = None) -> Tensor:
        """Return the flat gradients followed by a has-gradient flag per tensor, (P + K,).

        A missing gradient, e.g. after `zero_grad` or for an unused parameter, counts as zero.

        Args:
            report: A further flag to append, either in every call or in none.

        Raises:
            UserError: A gradient is sparse.
        """
        if self._grad_buffer is None:
            size = len(self.x) + len(self.parameters) + (0 if report is None else 1)
            self._grad_buffer = self.x.new_zeros(size)
            self._gradients = self.layout.views(self._grad_buffer[: len(self.x)])
        gradients = [
            None if item.grad is None else get_local(item.grad) for item in self.parameters
        ]
        for name, gradient, view in zip(self.layout.names, gradients, self._gradients, strict=True):
            if gradient is None:
                view.zero_()
            elif gradient.layout != torch.strided:
                raise UserError(
                    f"the gradient of {name} is sparse, but this algorithm needs dense gradients",
                    "create the layer with sparse=False, or use atc, awc, sgp, pga or local",
                )
            elif gradient.data_ptr() != view.data_ptr():
                view.copy_(gradient)
        flags_K = self._grad_buffer[len(self.x) :].fill_(1)  # a copy from the host would block
        for index, gradient in enumerate(gradients):
            if gradient is None:
                flags_K[index].zero_()
        if report is not None:
            flags_K[-1].fill_(report)
        return self._grad_buffer

    def scatter_gradients(self) -> None:
        """Assign the current contents of the flat gradient buffer to the parameters' `.grad`.

        A parameter without a gradient that receives only zeros keeps `grad=None`, so that the
        optimizer applies neither weight decay nor momentum to it.
        """
        if self._grad_buffer is None:
            return
        flags_K = self._grad_buffer[len(self.x) :]
        missing = [index for index, param in enumerate(self.parameters) if param.grad is None]
        unused = set()
        if missing:  # the only case that reads from the device
            is_used = [flags_K[index].bool() | self._gradients[index].any() for index in missing]
            counts = self.sum_over_shards(torch.stack(is_used).int()).tolist()
            unused = {index for index, count in zip(missing, counts, strict=True) if not count}
        for index, view in enumerate(self._gradients):
            if index not in unused:
                self._set_gradient(self.parameters[index], view)

    def _bind_parameters(self) -> None:
        for parameter, view in zip(self.parameters, self.layout.views(self.x), strict=True):
            parameter.data = view
        self._data_ptrs = [param.data_ptr() for param in self.parameters]

    def _find_moved(self) -> list[int]:
        """Return the indices of the parameters that are no longer views of `x`."""
        pointers = [param.data_ptr() for param in self.parameters]
        if pointers == self._data_ptrs:
            return []
        return [index for index, item in enumerate(pointers) if item != self._data_ptrs[index]]

    def _is_moved(self) -> bool:
        """Return whether a parameter has another dtype, device or shape."""
        return any(
            (param.dtype, param.device, param.shape)
            != (self.x.dtype, self.x.device, self.layout.shapes[index])
            for index in self._find_moved()
            for param in [self.parameters[index]]
        )

    def _set_gradient(self, parameter: Tensor, view: Tensor) -> None:
        parameter.grad = view


class MasterWeights:
    """A float32 master copy of half-precision parameters, for algorithms that accumulate state.

    Args:
        x_P: (P,) parameters of any floating-point dtype.
        enabled: Whether the algorithm needs a master copy.

    Attributes:
        x: (P,) float32 master weights, or `x_P` itself if no copy is needed.
    """

    def __init__(self, x_P: Tensor, *, enabled: bool) -> None:
        self.x = upcast_half(x_P) if enabled else x_P
        self._rounded_P = x_P

    def sync_from_model(self) -> None:
        """Add updates of the half-precision parameters to the master copy."""
        if self.x is not self._rounded_P:
            self.x += self._rounded_P.float() - self.x.to(self._rounded_P.dtype).float()

    def sync_to_model(self) -> None:
        """Copy the master weights to the half-precision parameters."""
        if self.x is not self._rounded_P:
            self._rounded_P.copy_(self.x)
