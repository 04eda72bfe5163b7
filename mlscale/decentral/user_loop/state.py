"""The format of `Gossip.state_dict`, which users store in their checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from mlscale.core.errors import UserError
from mlscale.core.runs.migration.checkpoint_keys import get_stored_parameters
from mlscale.decentral.algorithms.names import ALGORITHM_NAMES
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.stepper import AlgorithmStepper
from mlscale.supervised.distributed.tensor_specs import check_same_tensors

UNSHARDED = "an unsharded model"
DEFAULT_SYNC = "the default synchronization"
ONE_CHECKPOINT_HINT = "give all ranks the files of one checkpoint, e.g. an earlier one"


def build_state_dict(stepper: AlgorithmStepper, x_P: Tensor) -> dict[str, Any]:
    """Return the state of a rank's algorithm, with the settings that it depends on.

    Args:
        stepper: Runs the algorithm.
        x_P: The flat parameters that are saved with the state.
    """
    algorithm = stepper.algorithm
    state = {
        "algorithm": stepper.name,
        "parameters": stepper.flat.layout.describe(),
        "step": algorithm.step if algorithm else 0,
        "tensors": algorithm.state_dict() if algorithm else {},
    }
    if algorithm and algorithm.x is not stepper.flat.x:
        state["precise"] = algorithm.x
    if algorithm and stepper.tally is not None:
        state["round"] = stepper.tally.state_dict()
    if algorithm and stepper.writes is not None:
        state["writes"] = stepper.writes.state_dict(x_P)
    if not stepper.sync.is_default:
        state["sync"] = _describe_sync(stepper)
        state["examples"] = stepper.rounds.num_examples if stepper.rounds else 0.0
    if stepper.sharding is not None:
        state["shard"] = _describe_shard(stepper)
    if graph := stepper.topology.describe_state(algorithm.step if algorithm else 0):
        state["graph"] = graph
    return state


def restore_state_dict(stepper: AlgorithmStepper, state: Mapping[str, Any]) -> None:
    """Rebuild a rank's algorithm from a state that has passed `check_can_load`.

    Raises:
        UserError: Its graph has changed.
    """
    stepper.topology.restore_state(state.get("graph"), int(state["step"]))
    is_custom = stepper.name not in ALGORITHM_NAMES
    loaded_P = (
        stepper.flat.get_current_parameters().clone() if is_custom and state["step"] else None
    )
    algorithm = stepper.build_algorithm()
    if loaded_P is not None:  # the constructor may have changed the parameters
        stepper.flat.x.copy_(loaded_P)
    if stepper.rounds is not None:
        stepper.rounds.num_examples = state["examples"]
    if state["tensors"] if "sync" in state else state["step"]:
        algorithm.load_state_dict(state["tensors"], int(state["step"]))
    if "precise" in state:
        algorithm.x.copy_(state["precise"])
    if stepper.tally is not None and "round" in state:
        stepper.tally.load_state_dict(state["round"])
    if stepper.writes is not None:
        stepper.writes.load_state_dict(state.get("writes", {}))


def check_one_checkpoint(
    stepper: AlgorithmStepper, calls: RankCalls, state: Mapping[str, Any], *, has_weights: bool
) -> None:
    """Check that the ranks' states are the replicas of one save. All ranks must call this.

    Args:
        stepper: Runs the algorithm.
        calls: Lets the ranks meet.
        state: This rank's state.
        has_weights: Whether this rank's model has the weights that were saved with the state.

    Raises:
        UserError: They are not.
    """
    unit, position = "step", int(state["step"])
    if stepper.sync.round_seconds is not None:  # The ranks take different numbers of steps.
        unit, position = "interval", int(state["tensors"].get("position", [0])[0])
    own = [position, state.get("save_id"), state.get("rank"), has_weights]
    rows = calls.meet("the loading of a checkpoint", own)
    for rank, (position, save_id, saved_rank, has_weights) in enumerate(rows):
        if position != rows[0][0]:
            raise UserError(
                f"cannot load replicas from different steps: that of rank 0 is from {unit} "
                f"{rows[0][0]}, but that of rank {rank} is from {unit} {position}",
                ONE_CHECKPOINT_HINT,
            )
        if save_id != rows[0][1]:
            raise UserError(
                f"cannot load replicas from different saves: those of rank 0 and rank {rank} were "
                "not saved together",
                ONE_CHECKPOINT_HINT,
            )
        if saved_rank not in (None, rank):
            raise UserError(
                f"cannot load the replica of rank {saved_rank} on rank {rank}",
                "each rank has its own replica, so save and load one file per rank",
            )
        if not has_weights:
            raise UserError(
                f"the model of rank {rank} does not have the weights that were saved with its "
                "gossip state",
                "load each rank's model after creating Gossip, which broadcasts that of rank 0, "
                "and before gossip.load_state_dict(); to start from other weights, load no "
                "gossip state",
            )
    calls.num_steps = int(state["step"])


def check_can_load(stepper: AlgorithmStepper, state: Mapping[str, Any]) -> None:
    """Raise `UserError` within a step, or if a state is of another algorithm, model or shard."""
    if state["algorithm"] != stepper.name:
        raise UserError(
            f"cannot load a state saved with algorithm {state['algorithm']} into a Gossip "
            f"that uses {stepper.name}"
        )
    if (sync := state.get("sync", DEFAULT_SYNC)) != _describe_sync(stepper):
        raise UserError(
            f"cannot load a state saved with {sync} into a Gossip with {_describe_sync(stepper)}"
        )
    if (shard := state.get("shard", UNSHARDED)) != _describe_shard(stepper):
        raise UserError(
            f"cannot load the state of {shard} into a Gossip that has {_describe_shard(stepper)}",
            "save and load one state per rank, with the same device mesh",
        )
    current = stepper.flat.layout.describe()
    specs = [get_stored_parameters(state, current), current]
    check_same_tensors(specs, ["the saved state", "this process"])
    if stepper.is_in_step:
        raise UserError(
            "cannot load a state while a step is in progress (the forward pass has run)",
            "call load_state_dict() directly after Gossip(...) or after step()",
        )


def _describe_sync(stepper: AlgorithmStepper) -> str:
    sync = stepper.sync
    if sync.is_default:
        return DEFAULT_SYNC
    timed = " and timed rounds" if sync.round_seconds else ""
    return f"sync_dtype={sync.dtype!r}, overlap_sync={sync.overlap}{timed}"


def _describe_shard(stepper: AlgorithmStepper) -> str:
    if stepper.sharding is None:
        return UNSHARDED
    return f"shard {stepper.sharding.shard_index} of {stepper.sharding.num_shards}"
