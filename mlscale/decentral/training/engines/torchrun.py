"""Decentralized training under torchrun: each process is one replica, and rank 0 logs.

Shape letters: N replicas; C parameters of a chunk; K parameter tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.distributed.agreement import ANY_PATH, get_shared_settings
from mlscale.core.distributed.session import RankSession
from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.core.user_code.trust import is_file_reference, shorten_class_reference
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.training.checkpoints import (
    ReplicaCheckpoints,
    ResumePoint,
    find_resume_point,
    remove_step_checkpoints,
    rewind_to_resume_point,
)
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.epochs import EpochLoop, ReplicaEpochReport, TrainedEpoch
from mlscale.decentral.training.factory import build_rank_trainer
from mlscale.decentral.training.mean_model import list_persistent_buffers, split_into_chunks
from mlscale.decentral.training.rounds import get_epoch_loop_type
from mlscale.decentral.training.setup import TrainingSetup
from mlscale.decentral.training.source_checkpoints import choose_initial_checkpoints
from mlscale.decentral.training.trainer import Replicas
from mlscale.supervised.distributed.collectives import (
    gather_reports,
    gather_tensors,
    run_until_all_finish,
)
from mlscale.supervised.distributed.tensor_specs import (
    broadcast_json,
    check_ranks_have_same_tensors,
    check_same_tensors,
    describe_tensors,
    gather_integers,
    hash_specs,
)
from mlscale.supervised.distributed.training import (
    check_same_data,
    check_world_size,
    checkpoint_on_interrupt,
    explain_failures,
    find_shared_checkpoint_dir,
    join_training,
)
from mlscale.supervised.tasks.devices import get_task_support

if TYPE_CHECKING:
    from mlscale.decentral.training.observer import EpochEvaluator


def join_replica_process_group(
    config: TrainConfig, world: TorchrunWorld
) -> AbstractContextManager[RankSession]:
    """Return the context in which this process is one replica of a torchrun launch."""
    graph = config.graph
    if graph.startswith("file:"):
        graph = f"file:{ANY_PATH}"
    elif is_file_reference(graph):
        graph = f"{ANY_PATH}:{shorten_class_reference(graph)}"
    engine = "processes" if config.engine == "auto" else config.engine
    return join_training(
        world,
        "decentral.train",
        get_shared_settings(config, graph=graph, engine=engine),
        check_config=lambda: check_torchrun_config(config, world),
        device=config.device,
        support=get_task_support(config),
        timeout_s=config.timeout,
    )


def train_torchrun_replica(
    setup: TrainingSetup, run: Run, observer: EpochEvaluator | None, *, session: RankSession
) -> None:
    """Train the replica of this process, from the last checkpoint that all ranks have.

    Args:
        setup: The task, data partition and graphs.
        run: Has a directory only on rank 0.
        observer: Evaluates and logs each epoch on rank 0. None on the other ranks.
        session: The connection to the other ranks.

    Raises:
        UserError: The ranks have different inputs, or cannot all see the checkpoints.
        WorkFailed: A replica has failed, exited or timed out.
    """

    def describe_checkpoint() -> str:
        point = find_resume_point(run, setup.config.gpus, setup.steps_per_epoch)
        return point.describe() if point.has_checkpoint else ""

    with explain_failures(run, session, "rank-", describe_checkpoint):
        _train(setup, run, observer, session)


def check_torchrun_config(config: TrainConfig, world: TorchrunWorld) -> None:
    """Raise `UserError` if a `decentral train` option conflicts with the torchrun launch."""
    check_world_size("--gpus", config.gpus, world, "replica")
    if config.engine == "simulate":
        raise UserError(
            "--engine simulate runs in a single process and does not support torchrun",
            "run without torchrun, or omit --engine simulate",
        )
    if config.on_failure == "continue":
        raise UserError(
            "--on-failure continue is not supported under torchrun, which stops all processes "
            "when one exits",
            "omit --on-failure, and pass --out DIR so that a restart can resume",
        )


def _train(
    setup: TrainingSetup, run: Run, observer: EpochEvaluator | None, session: RankSession
) -> None:
    config = setup.config
    world = session.world
    rank = world.rank
    num_steps = setup.steps_per_epoch
    keep_freed_memory()
    point = ResumePoint(
        *session.broadcast(None if rank else find_resume_point(run, world.size, num_steps))
    )
    with session.heartbeat():  # The ranks compare the digest of these weights as an input.
        initial_checkpoints = choose_initial_checkpoints(config, resumes=point.has_checkpoint)
    check_same_data(
        session,
        setup.task.source,
        num_examples=len(setup.task.train),
        has_random_examples=setup.task.has_random_examples,
    )
    root = find_shared_checkpoint_dir(run, session, resumes=point.has_checkpoint)
    rewind_to_resume_point(run, world.size, num_steps)
    mixer = make_mixer(
        torch.device(run.device), rank, world.size, setup.get_mixing, seed=config.seed
    )
    with checkpoint_on_interrupt(session, config.checkpoint_every_s) as timer:
        loop = get_epoch_loop_type(setup)(
            setup,
            build_rank_trainer(setup, rank, mixer, run.device, initial_checkpoints),
            [rank],
            timer,
            None if root is None else ReplicaCheckpoints(root, rank),
        )
        check_ranks_have_same_tensors(loop.trainer.parameter_specs)
        if observer is not None:
            specs = [observer.mean_model.parameter_specs, loop.trainer.parameter_specs]
            check_same_tensors(specs, ["the mean model", "rank 0"])
        if root is not None:
            loop.resume(ReplicaCheckpoints(root, point.source_ranks[rank]), point)
        for event in loop.train():
            if isinstance(event, int):
                run.reporter.progress(event / num_steps, config.epochs, f"step {event:,}")
            else:
                _finish_epoch(event, loop, observer, session)
    remove_step_checkpoints(run, world.size)


def _finish_epoch(
    trained: TrainedEpoch,
    loop: EpochLoop,
    observer: EpochEvaluator | None,
    session: RankSession,
) -> None:
    """Evaluate and save the replicas. Rank 0 then averages them and logs the epoch."""
    world = session.world
    timeout_s = session.timeout_s
    # Once all ranks are here, the previous epoch is logged, so older checkpoints may be pruned.
    (report,) = run_until_all_finish(loop.evaluate(trained), world, timeout_s)
    loop.save_epoch(trained)
    norms = gather_tensors(trained.norms, world)
    reports = gather_reports(asdict(report), world)
    buffer_names = broadcast_json(observer and list_persistent_buffers(observer.mean_model.model))
    with loop.trainer.evaluation():
        states = GatheredStates(loop.trainer.replicas, world, buffer_names)
        if observer is None:
            states.send()
            run_until_all_finish((), world, timeout_s)
            return
        distance = observer.run_with_progress(trained.epoch, observer.mean_model.load(states))
    work = observer.show_evaluation(trained.epoch, observer.evaluate_mean_model(trained.epoch))
    observer.write_record(
        trained.epoch,
        [ReplicaEpochReport(**values | {"rank": rank}) for rank, values in enumerate(reports)],
        run_until_all_finish(work, world, timeout_s),
        distance,
        torch.stack(norms).numpy(),
    )


class GatheredStates:
    """The states of all replicas, gathered on rank 0 as it reads them. See `ReplicaStates`."""

    def __init__(
        self, replica: Replicas, world: TorchrunWorld, buffer_names: Sequence[str]
    ) -> None:
        self._x_P = replica.x.detach()
        self._buffers = replica.buffers()
        self._world = world
        self.num_replicas = world.size
        digests = [
            hash_specs(describe_tensors([(name, self._buffers[name])]))
            if name in self._buffers
            else 0
            for name in buffer_names
        ]
        columns = zip(*gather_integers(digests, None, "cpu"), strict=True) if digests else ()
        self._matching_names = [
            name
            for name, column in zip(buffer_names, columns, strict=True)
            if column[0] and len(set(column)) == 1
        ]

    def read_parameters(self, part: slice) -> Tensor:
        """Gather a slice (N, C) of the flat parameters."""
        return torch.stack(gather_tensors(self._x_P[part], self._world))

    def read_buffer(self, name: str) -> Sequence[Tensor]:
        """Gather each replica's value of a buffer, or return rank 0's if their shapes differ."""
        if name not in self._matching_names:
            return [self._buffers[name].detach().cpu()] if name in self._buffers else []
        return gather_tensors(self._buffers[name].detach().contiguous(), self._world)

    def send(self) -> None:
        """On a rank other than 0, answer the reads of `MeanModel.load`."""
        for part in split_into_chunks(len(self._x_P), self.num_replicas):
            gather_tensors(self._x_P[part], self._world)
        for name in self._matching_names:
            self.read_buffer(name)
