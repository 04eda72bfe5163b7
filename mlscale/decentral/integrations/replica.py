"""`Replica`: a `Gossip` whose step is divided among the hooks of a training framework.

A framework unscales, clips and steps on its own. The integrations call, in each step:

1. `begin_step`, before every forward pass that trains.
2. `reduce_gradients`, after the last backward pass, where DDP would have averaged the gradients.
3. `before_optimizer_step`, after clipping.
4. `after_optimizer_step`, even if a gradient scaler skipped the update.

Between steps, the mean takes the replica's place in two ways, and stays until the next step:

- All ranks `offer_mean` where the framework evaluates, saves or ends an epoch.
- A rank `request_mean`s if the script runs the model or takes its state dict anywhere else. Each
  other rank must then do the same, or reach an offer before its next step.
"""

from __future__ import annotations

import secrets
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.distributed import LostRankError
from mlscale.core.errors import UserError
from mlscale.core.system.overrides import override_attribute
from mlscale.core.training.sharding import find_sharding
from mlscale.decentral.algorithms.base import overrides_hook
from mlscale.decentral.algorithms.dsgd import AllReduce
from mlscale.decentral.exchange.call_order import Call
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.integrations.model_hooks import ModelHooks
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.hints import show_hints
from mlscale.decentral.user_loop.model_tensors import compute_digests, get_persistent_buffers
from mlscale.decentral.user_loop.state import check_can_load, check_one_checkpoint
from mlscale.supervised.distributed.tensor_specs import strip_wrapper_names

REQUEST = "request"
"""In a meeting, the value of a rank that asks for the mean. The others offer it with a boolean."""
NUM_REQUESTS_BEFORE_WARNING = 10
STATISTICS_ADVICE = "call torch.optim.swa_utils.update_bn(loader, model) on the trained model"
NO_REPLICAS_WARNING = (
    "the checkpoint has no replicas, so all ranks continue from its one model, and the state of "
    "the gossip algorithm starts from scratch"
)


class Replica(Gossip):
    """This rank's model and algorithm during a framework's training run.

    Args:
        model: The model, which the framework has not wrapped in DDP.
        optimizer: The torch optimizer, without the framework's wrapper.
        options: Keyword arguments of `Gossip`.
        has_scaler: Whether the framework scales the loss.
        hint: How to fix calls that differ between the ranks.

    Attributes:
        hooks: Request the mean.
        is_training: Whether the model computes a step's gradients, and so must remain the replica.
        is_interrupted: Returns whether training has failed, so that the mean is not requested.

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
        self._calls.step_name = "the optimizer's step"
        self._calls.hint = hint
        self._mean.counts_traffic = True
        self._mean.statistics.advice = STATISTICS_ADVICE
        self.is_training = self._are_gradients_reduced = False
        self._has_diverged = not options.get("broadcast", True)
        self._has_reduced_in_step = False
        self._written_before_mean: dict[Tensor, int] = {}
        self._indices = {param: index for index, param in enumerate(self._flat.parameters)}
        self._requested_steps = range(0)
        self.is_interrupted: Callable[[], bool] = lambda: False
        self.hooks = ModelHooks(
            model,
            self._before_forward,
            self._before_state_dict,
            self._before_load,
            self.request_mean,
        )
        self._update_hooks()
        # The mean of scaled gradients is the scaled mean, and all ranks see the same overflow.
        if (
            has_scaler
            and overrides_hook(self._algorithm_class, "transform_gradient")
            and self._algorithm_class is not AllReduce
        ):
            self.release()
            raise UserError(
                f"{self._name} modifies gradients and does not support float16 with a scaler",
                "train in bfloat16, or use atc, awc, sgp, choco, pga, local, diloco or allreduce",
            )

    def _register_hooks(self, num_ranks: int) -> None:
        """Register none: the framework steps, and the integration begins each step in time."""
        self._hooks = []
        self._modification_tracker = None

    @property
    def calls(self) -> RankCalls:
        """Lets the ranks meet."""
        return self._calls

    @property
    def is_released(self) -> bool:
        """Whether training has ended."""
        return self._is_released

    @property
    def averages_gradients(self) -> bool:
        """Whether the algorithm all-reduces the gradients in every step, as DDP does."""
        return self._algorithm_class.averages_gradients

    @show_hints()
    @torch.no_grad()
    def begin_step(self) -> None:
        """Return to this rank's replica, and begin a step unless one is in progress."""
        self.swap_out_mean()
        self._are_gradients_reduced = False
        self._begin_step()

    @contextmanager
    def train(self) -> Iterator[None]:
        """Keep the replica in the model, whatever the script's code does in the block."""
        self.swap_out_mean()
        with override_attribute(self, "is_training", True):
            yield

    @torch.no_grad()
    def reduce_gradients(self) -> None:
        """All-reduce the gradients if the algorithm does so, once per `begin_step`."""
        if not self.averages_gradients or self._are_gradients_reduced:
            return
        if self.is_joining and self._has_reduced_in_step:
            # A rank without data takes part in one all-reduce per step.
            self._stepper.after_optimizer_step(self.optimizer)
        self._enter_step()
        self._stepper.transform_gradients()
        self._are_gradients_reduced = self._has_reduced_in_step = True

    @show_hints()
    @torch.no_grad()
    def before_optimizer_step(self) -> None:
        """Run the algorithm's hooks that precede the update."""
        self.swap_out_mean()
        self._check_can_step(None)
        self._mean.statistics.record_step()
        if self.averages_gradients:
            self.reduce_gradients()
        else:
            self._enter_step()
            self._stepper.transform_gradients()
        self._stepper.before_optimizer_step()

    @show_hints()
    @torch.no_grad()
    def after_optimizer_step(self) -> None:
        """Mix the parameters, and end the step."""
        self._stepper.after_optimizer_step(self.optimizer)
        self._are_gradients_reduced = self._has_reduced_in_step = False
        self._has_diverged = True
        self._mean.consensus_distance = None
        self._update_hooks()

    def shadow(self) -> None:
        """Take part in a step after running out of data. As with DDP, nothing is trained."""
        with override_attribute(self, "_is_shadow", True), torch.no_grad():
            self.begin_step()
            self.optimizer.zero_grad()
            if not self._has_reduced_in_step:  # The loop may have ended after a backward pass.
                self.before_optimizer_step()
            self.after_optimizer_step()
            self.optimizer.zero_grad()

    @show_hints()
    def offer_mean(self, name: str, *, is_needed: bool = True) -> None:
        """Swap in the mean if any rank needs or requests it. All ranks must call this.

        Args:
            name: The call, for error messages.
            is_needed: Whether this rank needs it.
        """
        while True:
            calls = self._calls.gather_calls(name, is_needed)
            if self._swap_in_for(calls) != REQUEST:
                return

    @show_hints()
    def request_mean(self, name: str) -> None:
        """Swap in the mean unless the model has it, in which case no other rank is involved."""
        if self._differs_from_mean and not self._mean.is_swapped_in:
            self._request_mean(name)

    def _request_mean(self, name: str) -> None:
        try:
            calls = self._calls.gather_calls(name, REQUEST)
        except LostRankError as error:
            message = f"{name} needs the mean of all replicas, but another rank has exited"
            raise UserError(message, self._calls.hint) from error
        self._swap_in_for(calls)
        step, steps = self._calls.num_steps, self._requested_steps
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
            self._calls.check_equal(calls)
        self._calls.check_equal(offers)
        if any(call.value for call in calls):
            self._swap_in_mean()
        return REQUEST if len(offers) < len(calls) else None

    def _swap_in_mean(self) -> None:
        candidates = self._written_before_mean if self._mean.is_swapped_in else self._indices
        self._written_before_mean = self._select_changed(candidates)
        self._mean.swap_in()
        self._update_hooks()

    def _select_changed(self, indices: Mapping[Tensor, int]) -> dict[Tensor, int]:
        """Return the parameters that differ from what the last step has left."""
        if not indices or (writes := self._stepper.writes) is None:
            return {}
        is_changed = writes.find_written(self._flat.get_current_parameters()).tolist()
        return {param: index for param, index in indices.items() if is_changed[index]}

    def swap_out_mean(self) -> None:
        """Return to this rank's replica, with what the script has written."""
        if self._mean.is_swapped_in:
            self._mean.swap_out()
            self._update_hooks()

    @property
    def _differs_from_mean(self) -> bool:
        return self._has_diverged and not self.averages_gradients and not self._must_stay

    @property
    def _must_stay(self) -> bool:
        return self.is_training or self.is_interrupted()

    def _update_hooks(self) -> None:
        differs = self._has_diverged and not self.averages_gradients
        has_replica = differs and not self._mean.is_swapped_in
        self.hooks.enable(
            forward=has_replica,
            state_dict=has_replica or (differs and bool(self._written_before_mean)),
        )

    def _before_forward(self, module: nn.Module) -> None:
        if not (module.training and torch.is_grad_enabled()):
            self.request_mean("an evaluation of the model")

    def _before_load(self) -> None:
        """Load into the mean, since a later mean would blend what only some ranks have loaded."""
        self.request_mean("load_state_dict()")
        if self._mean.is_swapped_in:  # The script may have stored its replica, to restore it.
            self._written_before_mean = self._select_changed(self._indices)
            self._update_hooks()

    @show_hints()
    def _before_state_dict(self, module: nn.Module) -> None:
        self.request_mean("state_dict()")
        # A script that had overwritten its replica before the mean may have restored it since.
        writes, indices = self._stepper.writes, self._written_before_mean
        params = [param for param in module.parameters(recurse=False) if param in indices]
        if writes is None or not self._differs_from_mean:
            return
        if any(writes.has_values_of_last_step(indices[param], param) for param in params):
            self._request_mean("state_dict()")

    def end_training(self, name: str) -> None:
        """Complete the exchanges in flight, and leave the mean in the model for good."""
        self.offer_mean(name, is_needed=False)
        if self._sync.overlap:  # completing them changes the parameters
            self.swap_out_mean()
        with torch.no_grad():
            self._stepper.flush()
        self._swap_in_mean()
        self.release()

    def release(self) -> None:
        """Detach the model without communicating, even within a step that has failed."""
        if self._is_released:
            return
        self._stepper.is_in_step = self._has_diverged = False
        self._mean.keep()
        self.hooks.release()
        super().release()

    def get_metrics(self) -> dict[str, float]:
        """Return this rank's cumulative bytes, and the consensus distance if it is known."""
        metrics = {"sent_bytes": float(self.traffic.sent_bytes)}
        if self._mean.consensus_distance is not None:
            metrics["consensus_distance"] = self._mean.consensus_distance
        return metrics

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's replica and algorithm, never the mean. All ranks must call this."""
        save_id = self._calls.meet("the saving of a checkpoint", secrets.randbits(62))[0]
        replica = self._mean.get_replica()
        params = [replica.get(param, param.data) for param in self._flat.parameters]
        x_P = self._flat.x
        views = self._flat.layout.views(x_P)
        if [param.data_ptr() for param in params] != [view.data_ptr() for view in views]:
            x_P = torch.cat([param.flatten() for param in params])
        buffers = get_persistent_buffers(self.model)
        frozen = {name: param for name, param in self._list_other_parameters() if param in replica}
        return {
            "parameters": x_P,
            "buffers": {name: replica.get(item, item.data) for name, item in buffers.items()},
            "frozen": {name: replica[param] for name, param in frozen.items()},
            "mean_digests": self.describe_model(),
            "gossip": self._checkpointer.build_state(x_P, save_id),
            "sent_bytes": float(self.traffic.sent_bytes),
            "num_replicas": dist.get_world_size(),
        }

    def _list_other_parameters(self) -> list[tuple[str, Tensor]]:
        trained = set(self._flat.parameters)
        return [item for item in self.model.named_parameters() if item[1] not in trained]

    def describe_model(self) -> dict[str, int]:
        """Return the digests of the model's present tensors, by name."""
        tensors = self._mean.list_tensors()
        names = map(strip_wrapper_names, tensors)
        return dict(zip(names, compute_digests(tensors.values()), strict=True))

    @show_hints()
    @torch.no_grad()
    def load_replica(self, state: dict[str, Any], *, may_be_edited: bool) -> None:
        """Restore the result of `state_dict` on all ranks, after the framework has loaded the mean.

        Args:
            state: This rank's state.
            may_be_edited: Whether the script may have changed the saved model. A changed tensor
                then replaces the replica's. Otherwise the model may be incomplete, as an adapter
                is, but must not be another one.

        Raises:
            UserError: The state belongs to another algorithm, model, save or number of replicas.
        """
        check_num_replicas(state["num_replicas"])
        self._stepper.is_in_step = False
        check_can_load(self._stepper, state["gossip"])
        check_one_checkpoint(self._stepper, self._calls, state["gossip"], has_weights=True)
        digests = self.describe_model()
        changed = {
            name
            for name, digest in state.get("mean_digests", {}).items()
            if digests.get(name) != digest
        }
        trainable_names = map(strip_wrapper_names, self._flat.layout.names)
        is_other_model = not may_be_edited and changed.issuperset(trainable_names)
        if any(self._calls.meet("the loading of a checkpoint", int(is_other_model))):
            raise UserError(
                "cannot load replicas from different saves: they were not saved with this "
                "checkpoint's model",
                "to continue from that model alone, delete the files gossip_replica_*.pt",
            )
        saved = self._flat.layout.named_views(state["parameters"])
        saved |= state["buffers"] | state.get("frozen", {})
        tensors = dict(self.model.named_parameters()) | get_persistent_buffers(self.model)
        saved = {strip_wrapper_names(name): values for name, values in saved.items()}
        tensors = {strip_wrapper_names(name): tensor for name, tensor in tensors.items()}
        self._mean.keep()
        self._flat.restore_views()
        is_complete = may_be_edited or changed.isdisjoint(saved)
        replaceable = set(self._mean.list_tensors().values())
        means = {
            name: tensors[name].data.clone()
            for name in saved
            if is_complete and tensors[name] in replaceable
        }
        for name, values in saved.items():
            tensors[name].data.copy_(values)
        self._checkpointer.restore_state(state["gossip"])
        self._mean.statistics.latest = state.get("mean_statistics", self._mean.statistics.latest)
        for name in changed & means.keys():
            tensors[name].data.copy_(means[name])
        if is_complete:
            self._mean.swap_in_saved({tensors[name]: mean for name, mean in means.items()})
        self.traffic.sent_bytes = state["sent_bytes"]
        self._has_diverged, self._written_before_mean = True, {}
        self._update_hooks()

    def restart(self) -> None:
        """Start the algorithm again from the model's current weights, which all ranks have."""
        self._mean.keep()
        self._stepper.algorithm = self._stepper.writes = None
        self._stepper.is_in_step = self._has_diverged = False
        self._calls.leave_step()
        self._update_hooks()

    def prepare_for_loading(self) -> None:
        """Give each parameter its own storage: safetensors cannot load tied weights into views."""
        self.restart()
        for param in self._flat.parameters:
            param.data = param.data.clone()


def check_num_replicas(num_saved: int) -> None:
    """Raise `UserError` unless a checkpoint has one replica for each rank."""
    if num_saved != dist.get_world_size():
        raise UserError(
            f"the checkpoint has {num_saved} replicas, but this run has {dist.get_world_size()}",
            f"resume with {num_saved} processes, or load only its weights and start a new run",
        )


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
