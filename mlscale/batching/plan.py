"""How many micro-batches a step has, and which learning rate goes with so many.

A batch is a number of equal micro-batches on each rank. Only that number changes, so memory, data
loader and the statistics of batch norm stay as they are.
"""

from __future__ import annotations

import math
from contextlib import contextmanager
from numbers import Real
from typing import TYPE_CHECKING, Any, get_args

from mlscale.batching.config import LrRule
from mlscale.batching.controllers.base import Controller, Seen
from mlscale.batching.validation import check_positive, check_type
from mlscale.core.errors import UserError, unknown_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from torch.optim import Optimizer

    from mlscale.batching.noise import Measured

SMOOTHING = 0.95
LARGEST = 64
"""Times the first batch, where no upper bound is given."""


class Plan:
    """Decides on the next batch after every step.

    Args:
        controller: The rule.
        micro_batch: Samples of a micro-batch. At 1, everything is counted in micro-batches.
        num_ranks: Processes that share a batch out.
        first_batch: Samples of the first step; None for the smallest that can be measured.
        min_batch: Least samples of a step; None for as many.
        max_batch: Most samples of a step; None for 64 times the first.
        lr_rule: What the learning rate, which is right for the first batch, is multiplied with
            when the batch is s times as large: 1, the root of s, s, or AdaScale's gain.
        keep_beta2: Whether Adam's second moments look back over as many samples, not steps.

    Raises:
        UserError: An argument is invalid, or the bounds admit no measurable batch.
    """

    def __init__(
        self,
        controller: Controller,
        *,
        micro_batch: float = 1,
        num_ranks: int = 1,
        first_batch: float | None = None,
        min_batch: float | None = None,
        max_batch: float | None = None,
        lr_rule: LrRule = "root",
        keep_beta2: bool = False,
    ) -> None:
        check_type("controller", controller, Controller, "a name or a Controller instance")
        check_type("keep_beta2", keep_beta2, bool, "True or False")
        check_positive("micro_batch", micro_batch)
        bounds = {"first_batch": first_batch, "min_batch": min_batch, "max_batch": max_batch}
        for name, bound in bounds.items():
            if bound is not None:
                check_positive(name, bound)
        self.controller, self.keep_beta2 = controller, keep_beta2
        self.lr_rule = _parse_lr_rule(lr_rule)
        self.round = micro_batch * num_ranks  # the samples of a micro-batch on every rank
        self._num_ranks = num_ranks
        least = 2 * micro_batch if controller.measures else micro_batch
        if min_batch is not None and min_batch < least:
            raise UserError(
                f"a batch of {min_batch:g} is less than "
                f"{'two micro-batches' if controller.measures else 'a micro-batch'} of "
                f"{micro_batch:g}",
                "gradients are compared between micro-batches: take smaller ones",
            )
        first = first_batch if first_batch is not None else min_batch or least
        low = min_batch if min_batch is not None else least
        high = max_batch if max_batch is not None else max(LARGEST * first, low)
        if not low <= first <= high:
            raise UserError(
                f"the batch cannot start at {first:g} and stay between {low:g} and {high:g}",
                "the least, the first and the largest batch must come in this order",
            )
        if max_batch is not None and max_batch < self.round:
            raise UserError(
                f"max_batch={max_batch:g} is less than one micro-batch of {micro_batch:g} on each "
                f"of {num_ranks} ranks"
            )
        # On each rank, whole micro-batches
        self._fewest = max(1, math.ceil(low / self.round - 1e-9))
        self._most = max(self._fewest, math.floor(high / self.round + 1e-9))
        self.batch = self._first = float(first)
        self._first = self.batch = float(self.parts * self.round)
        self.steps, self.samples = 0, 0.0
        self._trace = self._squared = 0.0
        self._largest_lr = 0.0

    @property
    def parts(self) -> int:
        """Micro-batches of the next step on each rank."""
        return min(max(round(self.batch / self.round), self._fewest), self._most)

    @property
    def noise_scale(self) -> float | None:
        """Samples at which noise and gradient weigh alike, from means over steps.

        Infinite where noise hides the gradient; None where nothing was measured.
        """
        if not self._trace:
            return None
        return self._trace / self._squared if self._squared > 0 else math.inf

    def lr_factor(self) -> float:
        """Return what the learning rate of the next step is multiplied with."""
        growth = self.parts * self.round / self._first
        if self.lr_rule == "root":
            return math.sqrt(growth)
        if self.lr_rule == "linear":
            return growth
        if self.lr_rule == "adascale" and self._trace:
            # Johnson et al. 2020 (arXiv 2007.05105), equation 3
            noise, squared = self._trace / self._first, max(self._squared, 0.0)
            return (noise + squared) / (noise / growth + squared)
        return 1.0

    @contextmanager
    def scaled(self, optimizer: Optimizer) -> Iterator[None]:
        """Give an optimizer the learning rate that goes with the batch, for one step."""
        groups = optimizer.param_groups
        before = [{name: group.get(name) for name in ("lr", "betas")} for group in groups]
        growth = self.parts * self.round / self._first
        if self.lr_rule != "none" and any(group.get("lr") is None for group in groups):
            raise UserError("the optimizer has no learning rate to scale", 'pass lr_rule="none"')
        for group in groups:
            if self.lr_rule != "none":
                group["lr"] = group["lr"] * self.lr_factor()
            if self.keep_beta2 and "betas" in group:
                beta1, beta2, *others = group["betas"]
                group["betas"] = (beta1, beta2**growth, *others)
        try:
            yield
        finally:
            for group, values in zip(groups, before, strict=True):
                group.update({name: value for name, value in values.items() if value is not None})

    def get_shared_values(self, lr: float) -> dict[str, float]:
        """Return the named values that all ranks must agree on before the next step."""
        return {
            "step count": self.steps,
            "batch size": self.parts * self.round,
            "learning rate": lr * self.lr_factor(),
        }

    def stepped(self, samples: float, measured: Measured | None, lr: float) -> dict[str, Any]:
        """Take in a step, decide on the next batch, and return a record of it.

        Args:
            samples: Learned from in the step, on all ranks.
            measured: What its gradient says; None where it was not measured.
            lr: Learning rate of the schedule, without this plan's factor.
        """
        record: dict[str, Any] = {
            "batch": samples,
            "parts": self.parts * self._num_ranks,
            "lr_factor": self.lr_factor(),
        }
        self.steps += 1
        self.samples += samples
        self._largest_lr = max(self._largest_lr, lr)
        if measured is not None:
            self._trace += (1 - SMOOTHING) * (measured.trace - self._trace)
            self._squared += (1 - SMOOTHING) * (measured.squared_gradient - self._squared)
        seen = Seen(
            batch=self.batch,
            first_batch=self._first,
            samples=self.samples,
            cosine=None if measured is None else measured.cosine,
            noise_scale=self.noise_scale,
            lr_share=lr / self._largest_lr if self._largest_lr else 1.0,
        )
        wanted = self.controller.next_batch(seen)
        if not isinstance(wanted, Real) or math.isnan(wanted):
            name = type(self.controller).__name__
            raise UserError(f"{name}.next_batch() must return a number, got {wanted!r}")
        self.batch = min(max(wanted, self._fewest * self.round), self._most * self.round)
        scale = self.noise_scale
        return {
            "step": self.steps,
            "samples": self.samples,
            **record,
            "squared_gradient": None if measured is None else measured.squared_gradient,
            "trace": None if measured is None else measured.trace,
            "cosine": seen.cosine,
            "noise_scale": scale if scale is not None and math.isfinite(scale) else None,
        }

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs, as plain numbers."""
        return {**{name: getattr(self, name) for name in STATE}, "num_ranks": self._num_ranks}

    def load_state_dict(self, state: dict[str, Any]) -> int:
        """Put back what `state_dict` gave, and return the number of ranks that it was saved with.

        With another number the batch stays, shared out anew.
        """
        missing = [name for name in (*STATE, "num_ranks") if name not in state]
        if missing:
            raise UserError(f"invalid Batching state: missing {', '.join(missing)}")
        for name in STATE:
            setattr(self, name, state[name])
        return int(state["num_ranks"])


def get_lr(optimizer: Any) -> float:
    """Return the learning rate of the first parameter group, or 0 if it has none."""
    lr = optimizer.param_groups[0].get("lr")
    return 0.0 if lr is None else float(lr)


def _parse_lr_rule(name: str) -> str:
    rules = (*get_args(LrRule), "sqrt")
    if name not in rules:
        raise unknown_name("lr_rule", str(name), rules, listing=f"rules: {', '.join(rules)}")
    return "root" if name == "sqrt" else name


STATE = ("batch", "steps", "samples", "_trace", "_squared", "_largest_lr", "_first")
