"""Pipeline training under torchrun: each process is one stage, and rank 0 logs."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager

import torch
import torch.distributed as dist
from torch import Tensor, nn

from mlscale.core.distributed.agreement import get_shared_settings
from mlscale.core.distributed.session import RankSession
from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.runs.run import Run
from mlscale.core.streaming.files import ScratchFile
from mlscale.core.streaming.tensor import LazyTensor
from mlscale.core.system.torchrun import TorchrunWorld
from mlscale.core.training.precision import check_dtype_supported
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.runtime.transport import Transport
from mlscale.interlock.training.checkpoints import (
    StageCheckpoints,
    describe_checkpoint,
    find_resume_step,
)
from mlscale.interlock.training.evaluation import (
    compute_pipeline_loss,
    evaluate_stages,
    needs_initial_loss,
    needs_whole_model,
)
from mlscale.interlock.training.learner import (
    StageTrainer,
    build_stage_trainer,
    get_checkpoint_weights,
)
from mlscale.interlock.training.loop import make_stage_runner, train_steps
from mlscale.interlock.training.observer import PipelineEvaluator
from mlscale.interlock.training.processes import name_stage
from mlscale.interlock.training.setup import PipelineSetup, build_pipeline_setup
from mlscale.interlock.training.stored_stages import STAGE_DIR_PREFIX, add_initial_checkpoints
from mlscale.interlock.training.traces import write_trace
from mlscale.supervised.distributed.collectives import exhaust, run_until_all_finish
from mlscale.supervised.distributed.tensor_specs import (
    TensorSpecs,
    broadcast_json,
    check_ranks_have_same_tensors,
    check_same_tensors,
    describe_tensors,
    strip_wrapper_names,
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

WEIGHTS_MESSAGE_TAG = 1 << 20
"""Message tag for gathering weights. It differs from the tags of the pipeline's messages."""
WEIGHTS_CHUNK_BYTES = 2**20
"""Maximum size of such a message, because the timeout applies to a message as a whole."""
KEEPALIVE_INTERVAL_S = 0.5
"""How often rank 0 tells the waiting stages that it is still receiving another stage's weights."""


def join_stage_process_group(
    config: TrainConfig, world: TorchrunWorld
) -> AbstractContextManager[RankSession]:
    """Return the context in which this process is one stage of a torchrun launch."""
    return join_training(
        world,
        "interlock.train",
        get_shared_settings(config),
        check_config=lambda: check_torchrun_config(config, world),
        device=config.device,
        support=get_task_support(config),
        timeout_s=config.timeout,
    )


def check_torchrun_config(config: TrainConfig, world: TorchrunWorld) -> None:
    """Raise `UserError` if an `interlock train` option conflicts with the torchrun launch."""
    check_world_size("--stages", config.stages, world, "pipeline stage")
    if config.engine == "one":
        raise UserError(
            "--engine one runs in a single process and does not support torchrun",
            "run without torchrun, or omit --engine one",
        )
    if config.device == "mps":
        raise UserError("--device mps is not supported under torchrun", "run without torchrun")


def check_stage_device(config: TrainConfig, device: str) -> None:
    """Raise `UserError` if the ranks' agreed device conflicts with this rank's options."""
    if config.device.startswith("cuda") and device == "cpu":
        raise UserError(
            "--device cuda was requested, but another rank trains on the CPU",
            "use the same --device on every machine",
        )
    check_dtype_supported(config.dtype, device)


def broadcast_pipeline(
    start: tuple[PipelineSetup, int] | None, config: TrainConfig, session: RankSession
) -> tuple[PipelineSetup, int]:
    """Return the pipeline with rank 0's split points, and the number of finished steps.

    Args:
        start: The same pair on rank 0, and None on the other ranks.
        config: The settings.
        session: The connection to the other ranks.

    Raises:
        UserError: The ranks have different inputs.
    """
    shared = start and [start[0].split_points, start[0].describe_checks(), start[1]]
    split_points, checks, start_step = session.broadcast(shared)
    with session.heartbeat():
        pipeline = start[0] if start else build_pipeline_setup(config, split_points, checks=checks)
        if start is None:  # The ranks compare the digest of these weights as an input.
            pipeline = add_initial_checkpoints(pipeline, start_step)
    check_same_data(
        session,
        pipeline.task.source,
        num_examples=len(pipeline.task.train),
        has_random_examples=pipeline.task.has_random_examples,
    )
    return pipeline, start_step


def train_torchrun_stage(
    pipeline: PipelineSetup,
    start_step: int,
    observer: PipelineEvaluator,
    *,
    run: Run,
    session: RankSession,
) -> None:
    """Train this torchrun process's pipeline stage, and log each epoch on rank 0.

    Args:
        pipeline: The task and the split points.
        start_step: The number of finished steps.
        observer: Logs each epoch, and receives the trained weights, on rank 0.
        run: Has a directory only on rank 0.
        session: The connection to the other ranks.

    Raises:
        UserError: Training resumes, and not every rank sees the checkpoints.
        WorkFailed: A stage has failed, exited or timed out.
    """
    world = session.world
    config = pipeline.config
    session.name_rank = name_stage
    keep_freed_memory()
    with explain_failures(
        run,
        session,
        STAGE_DIR_PREFIX,
        lambda: describe_checkpoint(pipeline, find_resume_step(pipeline, run)),
    ):
        directory = find_shared_checkpoint_dir(run, session, resumes=start_step > 0)
        checkpoints = None if directory is None else StageCheckpoints(pipeline, directory)
        with session.heartbeat():
            bodies = () if world.rank else observer.network.bodies
            learner = build_stage_trainer(pipeline, world.rank, run.device)
            if checkpoints is not None:
                checkpoints.restore(learner, start_step)
        session.all_gather(None)  # unlike a collective, it waits as long as there are heartbeats
        check_ranks_have_same_tensors(learner.network_specs)
        runner = make_stage_runner(pipeline, learner)
        transport = runner.transport
        if needs_initial_loss(pipeline, start_step):
            observer.show_progress(0, "evaluating")
            metrics = exhaust(compute_pipeline_loss(pipeline, [learner], transport))
            observer.initial_loss.record(transport.all_gather(metrics)[-1])
        with checkpoint_on_interrupt(session, config.checkpoint_every_s) as timer:
            for event in train_steps(pipeline, [learner], runner, start_step, timer):
                observer.show_progress(event.num_steps)
                if not event.should_save:
                    continue
                exhaust(transport.drain())
                if checkpoints is not None:
                    exhaust(checkpoints.save_with_other_stages(learner, event.num_steps, transport))
                if event.reports is not None:
                    observer.show_progress(event.num_steps, "evaluating")
                    metrics = exhaust(evaluate_stages(pipeline, [learner], transport))
                    reports = transport.all_gather(event.reports[0] | metrics)
                    if needs_whole_model(pipeline) or event.num_steps == pipeline.num_steps:
                        _gather_weights(pipeline, learner, bodies, transport, run)
                    logging = () if world.rank else observer.iter_log_epoch(event.epoch, reports)
                    run_until_all_finish(logging, world, config.timeout)
        if world.local_size == world.size:  # the stages' timestamps come from one clock
            for rank, trace in enumerate(session.all_gather(runner.trace)):
                write_trace(observer.traces, rank, trace)


def _gather_weights(
    pipeline: PipelineSetup,
    learner: StageTrainer,
    bodies: Sequence[nn.Module],
    transport: Transport,
    run: Run,
) -> None:
    """Copy the weights of every stage's checkpoint into rank 0's `bodies`, one stage at a time.

    Rank 0 sends each stage True when it is its turn, and again at the end. Meanwhile it sends False
    as chunks arrive, so the stages time out only if the transfer stalls.
    """
    targets = [get_checkpoint_weights(pipeline, {"body": body}) for body in bodies]
    with transport.monitor.watch():
        requested = broadcast_json([describe_tensors(target.items()) for target in targets])
    weights = {strip_wrapper_names(key): value for key, value in learner.get_eval_weights().items()}
    if transport.rank:
        _send_weights(weights, requested[transport.rank], transport)
        return
    scratch = ScratchFile(run.path)
    peers = set(range(1, transport.world_size))
    notified_s = time.monotonic()
    for rank, target in enumerate(targets):
        if rank:
            chunks = _receive_weights(rank, transport, target, scratch)
        else:
            chunks = _copy_weights(weights, target, scratch)
        for _ in chunks:
            if time.monotonic() - notified_s >= KEEPALIVE_INTERVAL_S:
                for peer in peers - {rank}:
                    transport.send(peer, False)
                notified_s = time.monotonic()
    for peer in peers:
        transport.send(peer, True)


def _send_weights(
    weights: Mapping[str, Tensor], requested: TensorSpecs, transport: Transport
) -> None:
    sent = [(key, weights[key]) for key, _ in requested if key in weights]
    owners = ["the evaluated model", f"stage {transport.rank + 1}"]
    check_same_tensors([requested, describe_tensors(sent)], owners)
    _wait_for_rank_0(transport)
    for _, tensor in sent:
        for chunk in _split_into_chunks(tensor.cpu().contiguous()):
            with transport.watch(0):
                dist.send(chunk, 0, tag=WEIGHTS_MESSAGE_TAG)
    _wait_for_rank_0(transport)


def _wait_for_rank_0(transport: Transport) -> None:
    while not transport.receive(0):
        pass


def _copy_weights(
    weights: Mapping[str, Tensor], target: Mapping[str, Tensor], scratch: ScratchFile
) -> Iterator[None]:
    """Fill `target` with rank 0's own weights, yielding after each tensor."""
    for key, tensor in target.items():
        _store(weights[strip_wrapper_names(key)].cpu().contiguous(), tensor, scratch)
        yield


def _receive_weights(
    rank: int, transport: Transport, target: Mapping[str, Tensor], scratch: ScratchFile
) -> Iterator[None]:
    """Fill `target` with another stage's weights, yielding after each chunk."""
    transport.send(rank, True)
    for tensor in target.values():
        values = torch.empty(tensor.shape, dtype=tensor.dtype)
        for chunk in _split_into_chunks(values):
            with transport.watch(rank):
                dist.recv(chunk, rank, tag=WEIGHTS_MESSAGE_TAG)
            yield
        _store(values, tensor, scratch)


def _split_into_chunks(tensor: Tensor) -> Sequence[Tensor]:
    return torch.split(tensor.view(-1), WEIGHTS_CHUNK_BYTES // tensor.element_size())


def _store(values: Tensor, tensor: Tensor, scratch: ScratchFile) -> None:
    """Copy values into a weight. Those of a lazy weight are kept in a temporary file."""
    tensor.copy_(scratch.offload(values) if isinstance(tensor, LazyTensor) else values)
