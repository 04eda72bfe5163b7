"""Saving and loading of one rank's gossip state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from mlscale.decentral.exchange.digests import compute_digests
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.mean_model import MeanModel
from mlscale.decentral.user_loop.state import (
    build_state_dict,
    check_can_load,
    check_one_checkpoint,
    restore_state_dict,
)
from mlscale.decentral.user_loop.stepper import AlgorithmStepper


class GossipCheckpointer:
    """Implements `Gossip.state_dict` and `Gossip.load_state_dict`.

    Args:
        stepper: Runs the algorithm.
        calls: Lets the ranks meet.
        mean: Has the batch norm statistics of the mean model.
        rank: The rank in the gossip group, or None if the ranks can share a checkpoint.
        overwritten: The digests of the model's tensors that the initial broadcast has changed.
    """

    def __init__(
        self,
        stepper: AlgorithmStepper,
        calls: RankCalls,
        mean: MeanModel,
        *,
        rank: int | None,
        overwritten: Mapping[Tensor, int],
    ) -> None:
        self._stepper = stepper
        self._calls = calls
        self._mean = mean
        self._rank = rank
        self._overwritten = overwritten

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with a digest of the parameters that it belongs to."""
        x_P = self._stepper.flat.get_current_parameters()
        return self.build_state(x_P, self._calls.run_id) | {"digest": compute_digests([x_P])[0]}

    def build_state(self, x_P: Tensor, save_id: int) -> dict[str, Any]:
        """Return the state for the flat parameters (P,) that are saved with it."""
        statistics = self._mean.statistics
        # A run that resumes from here lacks the earlier inputs. Lightning saves again within the
        # first step after resuming, which the uninterrupted run does not.
        if statistics.inputs is not None and not self._stepper.is_in_step:
            statistics.inputs.expire()
        state = build_state_dict(self._stepper, x_P)
        state |= {"save_id": save_id, "mean_statistics": statistics.latest}
        if self._rank is not None:
            state["rank"] = self._rank
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Check and restore the result of `state_dict`. All ranks must call this."""
        check_can_load(self._stepper, state)
        (digest,) = compute_digests([self._stepper.flat.get_current_parameters()])
        # The broadcast has replaced a model that was loaded too early, if none was loaded since.
        overwritten = self._overwritten if state["step"] and not self._stepper.algorithm else {}
        is_lost = bool(overwritten) and compute_digests(overwritten) == list(overwritten.values())
        has_weights = digest == state.get("digest", digest) and not is_lost
        check_one_checkpoint(self._stepper, self._calls, state, has_weights=has_weights)
        self.restore_state(state)

    def restore_state(self, state: dict[str, Any]) -> None:
        """Restore the result of `build_state`, which the caller has checked."""
        with torch.no_grad():
            restore_state_dict(self._stepper, state)
        statistics = self._mean.statistics
        statistics.latest = dict(state.get("mean_statistics", {}))
        if statistics.inputs is not None:
            statistics.inputs.clear()
