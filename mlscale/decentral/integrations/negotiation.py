"""Deciding when the mean takes a replica's place during a framework's training run.

Between steps, that happens in two ways, and the mean then stays until the next step:

- All ranks `offer` it where the framework evaluates, saves or ends an epoch.
- A rank `request`s it if the script runs the model or takes its state dict anywhere else. Each
  other rank must then do the same, or reach an offer before its next step.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from mlscale.core.distributed import LostRankError
from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.exchange.call_order import Call
from mlscale.decentral.integrations.model_hooks import ModelHooks
from mlscale.decentral.user_loop.hints import show_hints
from mlscale.decentral.user_loop.parts import ReplicaParts

REQUEST = "request"
"""In a meeting, the value of a rank that asks for the mean. The others offer it with a boolean."""
NUM_REQUESTS_BEFORE_WARNING = 10


class MeanNegotiator:
    """Swaps the mean in when the ranks agree that it is needed.

    Args:
        parts: This rank's replica.
        has_diverged: Whether the replicas may differ from the start.

    Attributes:
        hooks: Request the mean.
        is_training: Whether the model computes a step's gradients, and so must remain the replica.
        is_interrupted: Returns whether training has failed, so that the mean is not requested.
    """

    def __init__(self, parts: ReplicaParts, *, has_diverged: bool) -> None:
        self._parts = parts
        self.is_training = False
        self._has_diverged = has_diverged
        self._written_before_mean: dict[Tensor, int] = {}
        self._indices = {param: index for index, param in enumerate(parts.flat.parameters)}
        self._requested_steps = range(0)
        self.is_interrupted: Callable[[], bool] = lambda: False
        self.hooks = ModelHooks(
            parts.model,
            self._before_forward,
            self._before_state_dict,
            self._before_load,
            self.request,
        )
        self._update_hooks()

    def set_diverged(self, has_diverged: bool, *, was_loaded: bool = False) -> None:
        """Note whether the replicas may differ, after a step, a restart or a loaded checkpoint."""
        self._has_diverged = has_diverged
        if was_loaded:
            self._written_before_mean = {}
        self._update_hooks()

    def release(self) -> None:
        """Keep the model's current values, and stop watching it."""
        self._has_diverged = False
        self._parts.mean.keep()
        self.hooks.release()

    @contextmanager
    def keep_replica(self) -> Iterator[None]:
        """Keep the replica in the model, whatever the script's code does in the block."""
        self.swap_out()
        with override_attribute(self, "is_training", True):
            yield

    @show_hints()
    def offer(self, name: str, *, is_needed: bool = True) -> None:
        """Swap in the mean if any rank needs or requests it. All ranks must call this.

        Args:
            name: The call, for error messages.
            is_needed: Whether this rank needs it.
        """
        while True:
            calls = self._parts.calls.gather_calls(name, is_needed)
            if self._swap_in_for(calls) != REQUEST:
                return

    @show_hints()
    def request(self, name: str) -> None:
        """Swap in the mean unless the model has it, in which case no other rank is involved."""
        if self._differs_from_mean and not self._parts.mean.is_swapped_in:
            self._ask_ranks(name)

    def _ask_ranks(self, name: str) -> None:
        try:
            calls = self._parts.calls.gather_calls(name, REQUEST)
        except LostRankError as error:
            message = f"{name} needs the mean of all replicas, but another rank has exited"
            raise UserError(message, self._parts.calls.hint) from error
        self._swap_in_for(calls)
        step, steps = self._parts.calls.num_steps, self._requested_steps
        self._requested_steps = range(steps.start if step <= steps.stop else step, step + 1)
        if len(steps) + 1 == len(self._requested_steps) == NUM_REQUESTS_BEFORE_WARNING:
            warnings.warn(
                f"{name} averages the replicas in every step, which sends as much as DDP; to read "
                "this rank's replica, e.g. for an EMA, use parameters() and buffers()",
                stacklevel=2,
            )

    def _swap_in_for(self, calls: list[Call]) -> str | None:
        """Serve a meeting. Return `REQUEST` if a rank has asked, and so has not made its offer."""
        offers = [call for call in calls if call.value != REQUEST]
        if any(not isinstance(call.value, bool) for call in offers):
            self._parts.calls.check_equal(calls)
        self._parts.calls.check_equal(offers)
        if any(call.value for call in calls):
            self.swap_in()
        return REQUEST if len(offers) < len(calls) else None

    def swap_in(self) -> None:
        """Swap in the mean, after the ranks have met."""
        candidates = self._written_before_mean if self._parts.mean.is_swapped_in else self._indices
        self._written_before_mean = self._select_changed(candidates)
        self._parts.mean.swap_in()
        self._update_hooks()

    def _select_changed(self, indices: Mapping[Tensor, int]) -> dict[Tensor, int]:
        """Return the parameters that differ from what the last step has left."""
        if not indices or (writes := self._parts.stepper.writes) is None:
            return {}
        is_changed = writes.find_written(self._parts.flat.get_current_parameters()).tolist()
        return {param: index for param, index in indices.items() if is_changed[index]}

    def swap_out(self) -> None:
        """Return to this rank's replica, with what the script has written."""
        if self._parts.mean.is_swapped_in:
            self._parts.mean.swap_out()
            self._update_hooks()

    @property
    def _differs_from_mean(self) -> bool:
        return (
            self._has_diverged
            and not self._parts.algorithm_class.averages_gradients
            and not self._must_stay
        )

    @property
    def _must_stay(self) -> bool:
        return self.is_training or self.is_interrupted()

    def _update_hooks(self) -> None:
        differs = self._has_diverged and not self._parts.algorithm_class.averages_gradients
        has_replica = differs and not self._parts.mean.is_swapped_in
        self.hooks.enable(
            forward=has_replica,
            state_dict=has_replica or (differs and bool(self._written_before_mean)),
        )

    def _before_forward(self, module: nn.Module) -> None:
        if not (module.training and torch.is_grad_enabled()):
            self.request("an evaluation of the model")

    def _before_load(self) -> None:
        """Load into the mean, since a later mean would blend what only some ranks have loaded."""
        self.request("load_state_dict()")
        if self._parts.mean.is_swapped_in:  # The script may have stored its replica, to restore it.
            self._written_before_mean = self._select_changed(self._indices)
            self._update_hooks()

    @show_hints()
    def _before_state_dict(self, module: nn.Module) -> None:
        self.request("state_dict()")
        # A script that had overwritten its replica before the mean may have restored it since.
        writes, indices = self._parts.stepper.writes, self._written_before_mean
        params = [param for param in module.parameters(recurse=False) if param in indices]
        if writes is None or not self._differs_from_mean:
            return
        if any(writes.has_values_of_last_step(indices[param], param) for param in params):
            self._ask_ranks("state_dict()")
