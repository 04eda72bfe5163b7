"""How noisy a gradient is, from the norms of the parts that it is the sum of.

A step's gradient is a sum over N parts, ranks times micro-batches. Comparing the squared norms of
the parts with that of the sum tells the true gradient G from the noise of single samples, without
a copy of any gradient (after McCandlish et al. 2018, arXiv 1812.06162, appendix A, for N parts of
any size).
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.distributed as dist

from mlscale.batching.ranks import find_ddp_modules
from mlscale.core.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor, nn
    from torch.utils.hooks import RemovableHandle


class Measured(NamedTuple):
    """What one step's gradient says; single steps scatter, so average before dividing.

    Attributes:
        squared_gradient: Unbiased estimate of |G|^2; below zero where noise hides the gradient.
        trace: Unbiased estimate of the trace of the covariance of a single sample's gradient.
        samples: Of the step, on all ranks.
    """

    squared_gradient: float
    trace: float
    samples: float

    @property
    def cosine(self) -> float:
        """Cosine between the gradients of two halves of the batch, as SimiGrad measures it."""
        whole = self.squared_gradient + 2 * self.trace / self.samples
        return self.squared_gradient / whole if whole > 0 else 0.0


class Norms(NamedTuple):
    """Sums over the parts of a step, each having entered the gradient with a weight.

    Attributes:
        squared: Of squared norms of the parts as they entered.
        weights: Of weights.
        squared_weights: Of squared weights.
        per_sample: Of squared weights over samples.
        samples: Of samples.
    """

    squared: float
    weights: float
    squared_weights: float
    per_sample: float
    samples: float


def estimate(parts: Norms, squared_sum: float) -> Measured | None:
    """Return the estimates from norms; None of fewer than two parts or non-finite gradients.

    With shares a_i = weight_i / weights and n_i samples in a part, the expected squared norm of a
    part is a_i^2 (|G|^2 + trace / n_i), and that of the sum |G|^2 + trace sum(a_i^2 / n_i).

    Args:
        parts: Of all ranks.
        squared_sum: Squared norm of the sum of all parts.
    """
    if not math.isfinite(parts.squared + squared_sum) or not parts.weights:
        return None
    scale = 1 / parts.weights**2
    alike = parts.squared_weights * scale  # 1 / N for equal parts
    if alike > 1 - 1e-6:
        return None
    squared_gradient = scale * (squared_sum - parts.squared) / (1 - alike)
    trace = (scale * squared_sum - squared_gradient) / (scale * parts.per_sample)
    return Measured(squared_gradient, trace, parts.samples)


class GradientNoise:
    """Measures the noise of a model's gradients while it trains.

        noise = GradientNoise(model)
        for inputs, targets in micro_batches:
            loss_of(model(inputs), targets).backward()
            noise.add_part(len(inputs))
        measured = noise.measure()  # before gradients are clipped or cleared

    Hooks on the parameters take the norm of what each `backward` adds. With
    DistributedDataParallel the last backward averages over ranks, and `measure` is called by all.

    Args:
        model: Its trainable parameters count, shared ones once.

    Raises:
        UserError: Nothing is trainable, or processes have only parts of the parameters.
    """

    def __init__(self, model: nn.Module) -> None:
        self.parameters = [one for one in model.parameters() if one.requires_grad]
        if not self.parameters:
            raise UserError("the model has no trainable parameter")
        wrappers = find_ddp_modules(model)
        group: Any = wrappers[0].process_group if wrappers else None
        self._group = group
        self.num_ranks = dist.get_world_size(group) if group is not None else 1
        self._hooks: list[RemovableHandle] = []
        self._is_on = False
        self.is_on = True
        self._norms: list[tuple[int, Tensor]] = []
        self._parts: list[tuple[Tensor, float, float]] = []

    @property
    def is_on(self) -> bool:
        """Whether parts are measured; where they are not, they cost next to nothing."""
        return self._is_on

    @is_on.setter
    def is_on(self, value: bool) -> None:
        if value != self._is_on:
            self._is_on = value
            for hook in self._hooks:
                hook.remove()
            self._hooks = [
                param.register_hook(partial(self._take, index))  # type: ignore[no-untyped-call]
                for index, param in enumerate(self.parameters)
                if value
            ]

    def _take(self, index: int, gradient: Tensor | None) -> None:
        if gradient is None:
            return
        if gradient.is_sparse:
            gradient = gradient.coalesce().values()
        dtype = torch.promote_types(gradient.dtype, torch.float32)
        self._norms.append((index, torch.linalg.vector_norm(gradient, dtype=dtype)))

    def add_part(self, samples: float = 1.0, weight: float = 1.0) -> None:
        """Take what the last `backward` added as a part.

        Args:
            samples: In it. Where parts are all alike, 1 counts in parts.
            weight: What the mean loss over them was multiplied with before `backward`.

        Raises:
            UserError: There were several calls of `backward`, whose gradients cannot be told from
                parts.
        """
        if not self._is_on:
            return
        norms, self._norms = self._norms, []
        if len(dict(norms)) < len(norms):
            raise UserError(
                "backward() was called several times for one micro-batch, or a shared parameter "
                "is used under reentrant checkpointing",
                "sum the losses and call backward() once; checkpoint with use_reentrant=False",
            )
        device = self.parameters[0].device
        together = torch.stack(
            [norm.to(device) for _, norm in norms] or [torch.zeros(()).to(device)]
        )
        self._parts.append((together.square().sum(), samples, weight if samples else 0.0))

    def measure(self) -> Measured | None:
        """Return what the parts since the last call say; None where they say nothing.

        That is where there are fewer than two parts or a gradient is not finite.
        """
        parts, self._parts = self._parts, []
        if not self._is_on or not parts:
            return None
        gradients = [one.grad for one in self.parameters if one.grad is not None]
        whole = squared_norm(gradients).to(self.parameters[0].device)
        norms = torch.stack([norm for norm, _, _ in parts]).sum().to(whole.device)
        own = [
            sum(weight for _, _, weight in parts),
            sum(weight**2 for _, _, weight in parts),
            sum(weight**2 / samples for _, samples, weight in parts if samples),
            sum(samples for _, samples, _ in parts),
        ]
        numbers = torch.stack([whole, norms, *torch.tensor(own, device=whole.device)])
        if self._group is not None:
            dist.all_reduce(numbers, group=self._group)
        whole_sum, *sums = numbers.tolist()
        # Ranks have the mean of their sums, whose squared norm was now added up over them.
        return estimate(Norms(*sums), whole_sum * self.num_ranks)

    def remove(self) -> None:
        """Take the hooks off the parameters."""
        self.is_on = False


def squared_norm(gradients: Sequence[Tensor]) -> Tensor:
    """Return the squared L2 norm of all gradients together, in at least float32 precision."""
    if not gradients:
        return torch.zeros(())
    groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
    for grad in gradients:
        groups[grad.device, grad.dtype].append(grad.coalesce().values() if grad.is_sparse else grad)
    total = None
    for (_, dtype), group in groups.items():
        norms = torch._foreach_norm(group, 2, dtype=torch.promote_types(dtype, torch.float32))
        squared = torch.stack(norms).square().sum()
        total = squared if total is None else total + squared.to(total.device)
    return cast("Tensor", total)
