"""The batch norm statistics of the mean model.

A replica's running statistics describe its recent weights. With local SGD and DiLoCo, those can be
far from the mean model, so the mean of the statistics does not fit it.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.errors import UserError, summarize_error
from mlscale.core.system.overrides import override_attribute
from mlscale.core.training.modes import BATCH_NORM_TYPES
from mlscale.core.training.sharding import Sharding
from mlscale.decentral.exchange.flat import FlatModel
from mlscale.decentral.exchange.group import all_reduce_mean
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.user_loop.recent_inputs import RecentInputs
from mlscale.supervised.distributed.tensor_specs import gather_integers
from mlscale.supervised.tasks.batch import call_model, move_to_device
from mlscale.supervised.tasks.datasets import split_targets

BATCHES_ADVICE = "pass training batches to mean_state() or use_mean()"


class MeanStatistics:
    """Recomputes the statistics from the training inputs of all ranks.

    Checkpoints store the result instead of the inputs, which are the user's data.

    Args:
        model: The model of this replica.
        flat: Its trainable parameters.
        mixer: Connects the replicas.
        sharding: How FSDP has sharded the model, if it has.
        records_inputs: Whether to keep the latest inputs, and to recompute from them by default.

    Attributes:
        inputs: This rank's latest training inputs, if they are recorded.
        latest: The recomputed buffers by name. They are valid until the next step.
        advice: How the user can recompute the statistics if the recorded inputs do not suffice.
        requires_inputs: Whether it is an error to have no inputs, instead of a warning.
    """

    def __init__(
        self,
        model: nn.Module,
        flat: FlatModel,
        mixer: ProcessMixer,
        sharding: Sharding | None,
        *,
        records_inputs: bool,
    ) -> None:
        self._model = model
        self._flat = flat
        self._mixer = mixer
        self._sharding = sharding
        self._norms: list[Any] = [
            module
            for _, module in sorted(model.named_modules(), key=lambda item: item[0])
            if isinstance(module, BATCH_NORM_TYPES)
            and module.track_running_stats
            and module.momentum != 0
        ]
        self._is_synchronized = any(isinstance(norm, nn.SyncBatchNorm) for norm in self._norms)
        self._trained_norms: list[Any] | None = None
        self._has_warned = self.requires_inputs = False
        self.advice = BATCHES_ADVICE
        self.latest: dict[str, Tensor] = {}
        self.inputs: RecentInputs | None = None
        if self._norms and records_inputs and dist.get_world_size(mixer.group) > 1:
            self.inputs = RecentInputs(model, self._norms, flat.x.device.type)

    def record_step(self) -> None:
        """Note the batch norm layers that train in this step. The others keep their statistics."""
        self._trained_norms = [norm for norm in self._norms if norm.training]
        self.latest = {}

    def _list_norms(self) -> list[Any]:
        if self._trained_norms is None:
            return [norm for norm in self._norms if norm.training]
        return self._trained_norms

    def list_buffers(self) -> list[Tensor]:
        """Return the statistics that `recompute` may overwrite."""
        return [item for norm in self._norms for item in (norm.running_mean, norm.running_var)]

    def is_due(self, is_averaged: bool, is_first_mean: bool) -> bool:
        """Return whether a mean needs new statistics. A model that all ranks have loaded does not.

        Args:
            is_averaged: Whether any tensor differed between the ranks.
            is_first_mean: Whether this is the first mean since a step.
        """
        # Synchronized statistics are equal on all ranks, but still describe the replicas.
        are_stale = self._is_synchronized and is_first_mean and bool(self._trained_norms)
        return self.inputs is not None and (is_averaged or are_stale)

    def average_shards(self, values: Tensor) -> Tensor:
        """Average a tensor in place over the ranks of this replica."""
        num_shards = 1 if self._sharding is None else self._sharding.num_shards
        return self._flat.sum_over_shards(values).div_(num_shards)

    @torch.no_grad()
    def recompute(self, batches: Iterable[Any] | None) -> None:
        """Set the statistics while the model computes with the mean. All ranks must call this.

        Raises:
            UserError: There is no batch to compute them from.
        """
        if batches is not None:
            is_updated = self._recompute(partial(self._run_batches, batches))
            if is_updated and not any(is_updated):
                raise UserError(
                    "cannot recompute the batch norm statistics: no batch has reached such a layer",
                    "pass a data loader or a list of training batches",
                )
        elif self.inputs is not None:
            self._replay(self.inputs)
        statistics = set(self.list_buffers())
        buffers = self._model.named_buffers()
        self.latest = {name: item.clone() for name, item in buffers if item in statistics}

    def _replay(self, inputs: RecentInputs) -> None:
        fewest = most = len(inputs)
        has_latest = int(bool(self.latest))
        shard_groups = [] if self._sharding is None else [self._sharding.shard_group]
        for group in (self._mixer.group, *shard_groups):
            with self._mixer.monitor.watch():
                rows = gather_integers([fewest, -most, has_latest], group, self._flat.x.device)
            fewest, negated_most, has_latest = map(min, zip(*rows, strict=True))
            most = -negated_most
        # `SyncBatchNorm` and FSDP communicate in each pass, so the ranks need equally many.
        num_calls = fewest if self._is_synchronized or shard_groups else len(inputs)
        if not most and has_latest:  # No step has followed the loaded checkpoint.
            for name, value in self.latest.items():
                self._model.get_buffer(name).copy_(value)
            return
        if not most and self.requires_inputs and self._trained_norms != []:
            raise UserError(
                "cannot compute the batch norm statistics of the mean model, because no training "
                "input has been recorded yet",
                self.advice,
            )
        advice = self.advice

        def replay() -> None:
            nonlocal advice
            try:
                inputs.replay(num_calls)
            except Exception as error:  # noqa: BLE001 - an extra pass must not end the training
                advice += f" (repeating a forward pass failed: {summarize_error(error)})"

        if all(self._recompute(replay)) or self._has_warned:
            return
        self._has_warned = True
        if dist.get_rank(self._mixer.group) == 0:
            warnings.warn(
                "a batch norm layer of the mean model has the mean of the replicas' statistics, "
                f"which may not fit its weights; to recompute them, {advice}",
                stacklevel=2,
            )

    def _run_batches(self, batches: Iterable[Any]) -> None:
        for batch in batches:
            inputs, _ = split_targets(batch)
            call_model(self._model, move_to_device(inputs, self._norms[0].running_mean.device))

    def _recompute(self, run_model: Callable[[], None]) -> list[bool]:
        """Replace the statistics with their mean over the forward passes of all ranks.

        Returns:
            For each layer that trains, whether a forward pass has reached it.
        """

        def compute_mean(values: Tensor) -> Tensor:
            mean = all_reduce_mean(values, self._mixer.monitor, self._mixer.group)
            return self.average_shards(mean)

        norms = self._list_norms()
        if not norms:
            return []
        is_updated = []
        for norm, count in zip(norms, self._forward(norms, run_model), strict=True):
            mean_count = compute_mean(count)
            is_updated.append(bool(mean_count))
            if mean_count:  # a layer can be unused outside training
                for statistic in (norm.running_mean, norm.running_var):
                    statistic.copy_(compute_mean(statistic.float() * count) / mean_count)
        return is_updated

    def _forward(self, norms: list[Any], run_model: Callable[[], None]) -> list[Tensor]:
        """Run the model as in evaluation, except that `norms` average their batch statistics.

        Returns:
            The number of batches of each layer.
        """
        statistics = set(self.list_buffers())
        # A loader that shuffles must not change the random numbers of the remaining training.
        with ExitStack() as stack, torch.random.fork_rng(devices=[]):
            # A forward pass may also update other buffers, such as a queue of negatives.
            for buffer in set(self._model.buffers()) - statistics:
                stack.callback(setattr, buffer, "data", buffer.data)
                buffer.data = buffer.data.clone()
            for module in self._model.modules():
                stack.enter_context(override_attribute(module, "training", module in norms))
            for norm in norms:  # a cumulative average, whose first batch replaces the statistics
                stack.enter_context(override_attribute(norm, "momentum", None))
                norm.num_batches_tracked.zero_()
            if self._sharding is not None:
                stack.callback(self._sharding.reshard)
            run_model()
            return [norm.num_batches_tracked.float() for norm in norms]
