"""`Replica`: a `Gossip` whose step is divided among the hooks of a training framework.

A framework unscales, clips and steps on its own. The integrations call, in each step:

1. `begin_step`, before every forward pass that trains.
2. `reduce_gradients`, after the last backward pass, where DDP would have averaged the gradients.
3. `before_optimizer_step`, after clipping.
4. `after_optimizer_step`, even if a gradient scaler skipped the update.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import find_sharding
from mlscale.decentral.algorithms.base import overrides_hook
from mlscale.decentral.algorithms.dsgd import AllReduce
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.integrations.negotiation import MeanNegotiator
from mlscale.decentral.integrations.replica_state import ReplicaState
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.checks import check_optimizer_supported, check_several_optimizers
from mlscale.decentral.user_loop.hints import show_hints

STATISTICS_ADVICE = "call torch.optim.swa_utils.update_bn(loader, model) on the trained model"


class Replica(Gossip):
    """This rank's model and algorithm during a framework's training run.

    Args:
        model: The model, which the framework has not wrapped in DDP.
        optimizer: The torch optimizer, without the framework's wrapper.
        options: Keyword arguments of `Gossip`.
        has_scaler: Whether the framework scales the loss.
        hint: How to fix calls that differ between the ranks.

    Attributes:
        mean: Swaps the mean in between steps.
        state: Saves and loads this rank's part of a checkpoint.

    Raises:
        UserError: The model, optimizer, precision or options are not supported.
    """

    @show_hints()
    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        options: Mapping[str, Any],
        *,
        has_scaler: bool,
        hint: str,
    ) -> None:
        _check_supported(model, optimizer)
        super().__init__(model, optimizer, **options)
        self._parts.calls.step_name = "the optimizer's step"
        self._parts.calls.hint = hint
        self._parts.mean.counts_traffic = True
        self._parts.mean.statistics.advice = STATISTICS_ADVICE
        self._are_gradients_reduced = self._has_reduced_in_step = False
        self.mean = MeanNegotiator(self._parts, has_diverged=not options.get("broadcast", True))
        self.state = ReplicaState(self._parts, self.mean)
        # The mean of scaled gradients is the scaled mean, and all ranks see the same overflow.
        if (
            has_scaler
            and overrides_hook(self._parts.algorithm_class, "transform_gradient")
            and self._parts.algorithm_class is not AllReduce
        ):
            self.release()
            raise UserError(
                f"{self._parts.name} modifies gradients and does not support float16 with a scaler",
                "train in bfloat16, or use atc, awc, sgp, choco, pga, local, diloco or allreduce",
            )

    def _register_hooks(self) -> None:
        """Reject only other optimizers. The framework steps, and the integration begins steps."""
        self._steps.guard.hint = None
        self._steps.guard.other_hint = (
            "pass both optimizers to GossipAccelerator.prepare, or to Gossip in a plain loop; the "
            "Trainer classes of Transformers and Lightning support only one"
        )

    @show_hints()
    def add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Add an optimizer that steps together with the earlier ones.

        Raises:
            UserError: The optimizer or the algorithm is not supported.
        """
        parts = self._parts
        _check_supported(self.model, optimizer)
        check_several_optimizers(parts.name, parts.algorithm_class)
        check_optimizer_supported(optimizer, self.model, parts.name, parts.algorithm_class)
        self._steps.optimizers.append(optimizer)

    def step_in_turn(self, optimizer: torch.optim.Optimizer, update: Callable[[], object]) -> None:
        """Update with one of the optimizers. The hooks run before the first and after the last."""
        if self._steps.turns.is_first(optimizer):
            self.before_optimizer_step()
        update()
        if self._steps.turns.end_turn(optimizer):
            self.after_optimizer_step()

    @property
    def calls(self) -> RankCalls:
        """Lets the ranks meet."""
        return self._parts.calls

    @property
    def is_released(self) -> bool:
        """Whether training has ended."""
        return self._steps.is_released

    @property
    def averages_gradients(self) -> bool:
        """Whether the algorithm all-reduces the gradients in every step, as DDP does."""
        return self._parts.algorithm_class.averages_gradients

    @show_hints()
    @torch.no_grad()
    def begin_step(self) -> None:
        """Return to this rank's replica, and begin a step unless one is in progress."""
        self.mean.swap_out()
        self._are_gradients_reduced = False
        self._steps.begin()

    @torch.no_grad()
    def reduce_gradients(self) -> None:
        """All-reduce the gradients if the algorithm does so, once per `begin_step`."""
        if not self.averages_gradients or self._are_gradients_reduced:
            return
        if self.is_joining and self._has_reduced_in_step:
            # A rank without data takes part in one all-reduce per step.
            self._steps.after_update()
        self._steps.enter()
        self._parts.stepper.transform_gradients()
        self._are_gradients_reduced = self._has_reduced_in_step = True

    @show_hints()
    @torch.no_grad()
    def before_optimizer_step(self) -> None:
        """Run the algorithm's hooks that precede the update."""
        self.mean.swap_out()
        self._steps.check_can_step()
        self._parts.mean.statistics.record_step()
        if self.averages_gradients:
            self.reduce_gradients()
        else:
            self._steps.enter()
            self._parts.stepper.transform_gradients()
        self._parts.stepper.before_optimizer_step()

    @show_hints()
    @torch.no_grad()
    def after_optimizer_step(self) -> None:
        """Mix the parameters, and end the step."""
        self._steps.after_update()
        self._are_gradients_reduced = self._has_reduced_in_step = False
        self._parts.mean.consensus_distance = None
        self.mean.set_diverged(True)

    def shadow(self) -> None:
        """Take part in a step after running out of data. As with DDP, nothing is trained."""
        with self._uneven.as_shadow(), torch.no_grad():
            self.begin_step()
            self.zero_grad()
            if not self._has_reduced_in_step:  # The loop may have ended after a backward pass.
                self.before_optimizer_step()
            self.after_optimizer_step()
            self.zero_grad()

    def end_training(self, name: str) -> None:
        """Complete the exchanges in flight, and leave the mean in the model for good."""
        self.mean.offer(name, is_needed=False)
        if self._parts.sync.overlap:  # completing them changes the parameters
            self.mean.swap_out()
        with torch.no_grad():
            self._parts.stepper.flush()
        self.mean.swap_in()
        self.release()

    def release(self) -> None:
        """Detach the model without communicating, even within a step that has failed."""
        if self._steps.is_released:
            return
        self._parts.stepper.is_in_step = False
        self.mean.release()
        super().release()

    def get_metrics(self) -> dict[str, float]:
        """Return this rank's cumulative bytes, and the consensus distance if it is known."""
        metrics = {"sent_bytes": float(self.traffic.sent_bytes)}
        if self._parts.mean.consensus_distance is not None:
            metrics["consensus_distance"] = self._parts.mean.consensus_distance
        return metrics


def _check_supported(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    if find_sharding(model) is not None:
        raise UserError(
            "FSDP is not supported inside a framework, which would save only shards of a replica",
            "use Gossip with fully_shard in a custom training loop",
        )
    name = type(optimizer).__name__
    if hasattr(optimizer, "consolidate_state_dict"):
        raise UserError(
            f"{name} is not supported: it shards its state, but each replica needs its own",
            "use a regular optimizer",
        )
    if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
        raise UserError(
            f"{name} is not supported: it replaces the parameters during evaluation",
            "use a regular optimizer with a learning rate schedule",
        )
