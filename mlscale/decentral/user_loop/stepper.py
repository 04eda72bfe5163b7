"""Run a decentralized algorithm around the steps of a torch optimizer."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.training.sharding import Sharding, find_fsdp_modules
from mlscale.decentral.algorithms.base import Algorithm, finish_step, overrides_hook
from mlscale.decentral.algorithms.choco import ChocoSGD
from mlscale.decentral.algorithms.custom import CustomAlgorithm
from mlscale.decentral.algorithms.diloco import DiLoCo
from mlscale.decentral.algorithms.dsgd import AllReduce
from mlscale.decentral.algorithms.local_sgd import LocalSGD
from mlscale.decentral.algorithms.names import OPTION_DEFAULTS
from mlscale.decentral.algorithms.outer_sync import OuterSync
from mlscale.decentral.algorithms.registry import find_codec, get_algorithm_name, make_algorithm
from mlscale.decentral.algorithms.sync_options import OUTER_SYNC_ALGORITHMS, SyncOptions
from mlscale.decentral.compression.sharded import shard_codec
from mlscale.decentral.exchange.flat import FlatModel, MasterWeights
from mlscale.decentral.exchange.learned_buffers import LearnedBuffers
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.exchange.round_tally import RoundTally
from mlscale.decentral.exchange.timed_rounds import TimedRounds
from mlscale.decentral.user_loop.calls import RankCalls
from mlscale.decentral.user_loop.checks import is_plain_sgd
from mlscale.decentral.user_loop.topology import LoopTopology
from mlscale.decentral.user_loop.writes import WriteTracker
from mlscale.supervised.training.tensor_ops import get_version


class AlgorithmStepper:
    """Calls an algorithm's hooks, and keeps its parameters consistent with the model's.

    The methods that take part in a step must be called under `torch.no_grad`.

    Args:
        algorithm_class: The algorithm.
        model: The model of this replica.
        flat: The flattened parameters of the model.
        mixer: Exchanges tensors with the other replicas.
        calls: Learns when a step or a timed round ends.
        topology: The communication graphs.
        sharding: How FSDP has sharded the model, if it has.
        sync: The options of local and diloco for slow links.
        settings: The other keyword arguments of `make_algorithm`.

    Attributes:
        algorithm: None until it is first needed, so that weights can be loaded first.
        rounds: The clock of timed rounds, once the algorithm is built.
        tally: The samples and writes in a round of local or diloco, once it is built.
        writes: Finds what the script has written since the last step, once it is built.
        is_in_step: Whether a step has begun and has not ended.
        buffers: Follow rank 0 with all-reduce and at global averages.
    """

    def __init__(
        self,
        algorithm_class: type[Algorithm],
        model: nn.Module,
        flat: FlatModel,
        mixer: ProcessMixer,
        *,
        calls: RankCalls,
        topology: LoopTopology,
        sharding: Sharding | None,
        sync: SyncOptions,
        settings: Mapping[str, Any],
    ) -> None:
        self.name = get_algorithm_name(algorithm_class)
        self._algorithm_class = algorithm_class
        self._model = model
        self.flat = flat
        self._mixer = mixer
        self._calls = calls
        self.topology = topology
        self.sharding = sharding
        self.sync = sync
        self._settings = settings
        self.algorithm: Algorithm | None = None
        self.rounds: TimedRounds | None = None
        self.tally: RoundTally | None = None
        self.writes: WriteTracker | None = None
        self.is_in_step = False
        self.buffers = LearnedBuffers([model], mixer, flat.x.device)

    def build_algorithm(self) -> Algorithm:
        """Build the algorithm from the model's current weights, replacing any earlier one.

        Raises:
            UserError: The model was sharded after its parameters were flattened.
        """
        settings = {**self._settings, "sync": None if self.sync.is_default else self.sync}
        self.check_sharding_unchanged()
        if self.sharding is not None and issubclass(self._algorithm_class, ChocoSGD):
            settings["codec"] = shard_codec(
                find_codec(self._settings["codec"] or OPTION_DEFAULTS["codec"]),
                sum(param.numel() for param in self.flat.parameters),
                self.sharding.shard_group,
                self._mixer.group,
            )
        self.flat.read_parameters()
        needs_master = self._algorithm_class.needs_master_weights or not self.sync.is_default
        self._master = MasterWeights(self.flat.x, enabled=needs_master)
        algorithm = make_algorithm(self._algorithm_class, self._master.x, self._mixer, **settings)
        if isinstance(algorithm, CustomAlgorithm):
            self._run_early_hook(algorithm, lambda: algorithm.start(seed=None))
        if isinstance(algorithm, OuterSync) and self.sync.round_seconds is not None:
            enter_exchange = partial(self._calls.count_as_step, "the end of a timed round")
            self.rounds = TimedRounds(algorithm, self.sync.round_seconds, enter_exchange)
        has_rounds = self.name in OUTER_SYNC_ALGORITHMS
        if has_rounds and isinstance(algorithm, LocalSGD | DiLoCo | OuterSync):
            num_fragments = algorithm.num_fragments if isinstance(algorithm, OuterSync) else 1
            self.tally = algorithm.round_tally = RoundTally(
                self.flat, self._mixer, num_fragments if self._algorithm_class is DiLoCo else 0
            )
        if isinstance(algorithm, LocalSGD | DiLoCo | OuterSync):
            algorithm.on_global_average = self.buffers.follow
        self.writes = WriteTracker(self.flat, algorithm)
        self.algorithm = algorithm
        return algorithm

    def check_sharding_unchanged(self) -> None:
        """Raise `UserError` if the model was sharded after its parameters were flattened."""
        if self.sharding is None and find_fsdp_modules(self._model):
            raise UserError(
                "the model was sharded after Gossip(...)",
                "call fully_shard first, then create the optimizer and Gossip(...)",
            )

    def begin_step(self) -> Algorithm:
        """Begin a step unless one is in progress, and return the algorithm."""
        algorithm = self.algorithm or self.build_algorithm()
        if not self.is_in_step:
            self.topology.advance(algorithm.step)
            self._read_model()
            self._follow_writes()
            self._run_early_hook(algorithm, algorithm.before_forward)
            self.is_in_step = True
        return algorithm

    def prepare_update(self, max_grad_norm: float | None) -> None:
        """Clip the gradients, and run the algorithm's hooks that precede the optimizers."""
        self.begin_step()
        averages_gradients = self._algorithm_class.averages_gradients
        if max_grad_norm is not None and not averages_gradients:
            self.flat.clip_gradients(max_grad_norm)
        self.transform_gradients()
        if max_grad_norm is not None and averages_gradients:
            self.flat.clip_gradients(max_grad_norm)
        self.before_optimizer_step()

    def transform_gradients(self) -> None:
        """Let the algorithm replace the gradients, e.g. with their mean."""
        algorithm = self.begin_step()
        # Not in `begin_step`, which a forward pass on a single rank can trigger.
        self.topology.check_ranks_agree()
        if self._algorithm_class is AllReduce:
            self._all_reduce(algorithm)
        elif overrides_hook(self._algorithm_class, "transform_gradient"):
            gradients = self.flat.gather_gradients()
            algorithm.transform_gradient(
                gradients if algorithm.averages_gradients else gradients[: len(self.flat.x)]
            )
            self.flat.scatter_gradients()

    def _all_reduce(self, algorithm: Algorithm) -> None:
        """Average the gradients, whose message also reports changed buffers, and send those."""
        report = self.buffers.has_changed() if self.buffers.needs_reports else None
        message = self.flat.gather_gradients(report)
        algorithm.transform_gradient(message)
        self.flat.scatter_gradients()
        self.buffers.follow_in_step(report is not None and bool(message[-1]))

    def before_optimizer_step(self) -> None:
        """Let the algorithm change the parameters that the optimizer is about to update."""
        algorithm = self.begin_step()
        self.flat.restore_views()  # The forward pass may have moved them.
        if overrides_hook(type(algorithm), "before_step"):
            algorithm.before_step()
            self._master.sync_to_model()
            self.flat.write_parameters()

    def after_optimizer_step(
        self, optimizer: torch.optim.Optimizer, samples: float | None = None
    ) -> None:
        """Mix the updated parameters, and end the step."""
        algorithm = self.begin_step()
        self._read_model()
        self.topology.measure_dispersion(algorithm.step)
        if self.tally is not None and self.rounds is None:
            self.tally.add_step(samples)
        finish_step(algorithm, self._get_lr(optimizer))
        if self.rounds is not None:
            self.rounds.after_step(1 if samples is None else samples)
        self.end_step()

    def flush(self) -> None:
        """Complete the remaining timed rounds and exchanges. A written tensor keeps its values."""
        if not self.sync.overlap and self.sync.round_seconds is None:
            if self.algorithm is not None:
                self.algorithm.wait()
            return
        algorithm = self.begin_step()
        is_written_K = [] if self.writes is None else self.writes.find_written(self.flat.x).tolist()
        views = itertools.compress(self.flat.layout.views(algorithm.x), is_written_K)
        written = [(view, view.clone()) for view in views]
        if self.rounds is not None:
            self.rounds.finish()
        if isinstance(algorithm, OuterSync):
            algorithm.flush()
        for view, values in written:
            view.copy_(values)
        self.end_step()

    def _run_early_hook(self, algorithm: Algorithm, hook: Callable[[], None]) -> None:
        """Call code before the forward pass, where a custom algorithm may change parameters."""
        version = get_version(algorithm.x)
        hook()
        if self.sharding is not None and get_version(algorithm.x) != version:
            raise UserError(
                f"with FSDP, {self.name} cannot change self.x in __init__ or before_forward",
                "change it at the end of after_step instead",
            )
        if isinstance(algorithm, CustomAlgorithm):
            self._master.sync_to_model()

    def _read_model(self) -> None:
        self.flat.read_parameters()
        self._master.sync_from_model()

    def _follow_writes(self) -> None:
        """Keep the algorithm from undoing what the script has written since the last step."""
        if self.writes is None:
            return
        self.writes.shift_state()
        if self.tally is not None and self.tally.tracks_writes:
            self.tally.add_writes(self.writes.find_written(self.flat.x))

    def end_step(self) -> None:
        """Give the model the algorithm's parameters."""
        self._master.sync_to_model()
        self.flat.write_parameters()
        if self.algorithm is not None and self.writes is not None:
            self.writes.end_step()
            self._calls.num_steps = self.algorithm.step
        self._calls.leave_step()
        self.is_in_step = False

    def _get_lr(self, optimizer: torch.optim.Optimizer) -> float:
        if self._algorithm_class.has_builtin_momentum and not is_plain_sgd(optimizer):
            raise UserError(f"{self.name} requires a single learning rate for all parameters")
        return float(optimizer.param_groups[0]["lr"])
