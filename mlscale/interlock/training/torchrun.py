"""Pipeline training under torchrun: each process is one stage, and rank 0 logs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from mlscale.core.distributed import RankMonitor
from mlscale.core.distributed.agreement import get_shared_settings
from mlscale.core.distributed.collectives import run_until_all_finish
from mlscale.core.distributed.tensor_specs import (
    broadcast_json,
    check_ranks_have_same_tensors,
    check_same_tensors,
    describe_tensors,
    strip_wrapper_names,
)
from mlscale.core.distributed.training import (
    check_same_data,
    check_world_size,
    checkpoint_on_interrupt,
    explain_failures,
    find_shared_checkpoint_dir,
    join_training,
)
from mlscale.core.errors import UserError
from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.core.streaming.files import ScratchFile
from mlscale.core.streaming.tensor import LazyTensor
from mlscale.core.training.precision import check_dtype_supported
from mlscale.interlock.training.checkpoints import (
    STAGE_DIR_PREFIX,
    StageCheckpoints,
    describe_checkpoint,
    find_resume_step,
)
from mlscale.interlock.training.evaluation import evaluate_stages, exhaust, needs_whole_model
from mlscale.interlock.training.learner import build_stage_trainer, get_checkpoint_weights
from mlscale.interlock.training.loop import make_stage_runner, train_steps
from mlscale.interlock.training.setup import build_pipeline_setup
from mlscale.interlock.training.traces import write_trace

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from mlscale.core.distributed import RankSession
    from mlscale.core.runs.run import Run
    from mlscale.core.system.torchrun import TorchrunWorld
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.training.learner import StageTrainer
    from mlscale.interlock.training.observer import PipelineEvaluator
    from mlscale.interlock.training.setup import PipelineSetup

WEIGHTS_MESSAGE_TAG = 1 << 20
"""Message tag for gathering weights. It differs from the tags of the pipeline's messages."""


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
        timeout_s=config.timeout_s,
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
    pipeline = start[0] if start else build_pipeline_setup(config, split_points, checks=checks)
    check_same_data(session, pipeline.task.source)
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
    keep_freed_memory()
    with explain_failures(
        run,
        session,
        STAGE_DIR_PREFIX,
        lambda: describe_checkpoint(pipeline, find_resume_step(pipeline, run)),
    ):
        directory = find_shared_checkpoint_dir(run, session, resumes=start_step > 0)
        learner = build_stage_trainer(pipeline, world.rank, run.device)
        check_ranks_have_same_tensors(learner.network_specs)
        checkpoints = None
        if directory is not None:
            checkpoints = StageCheckpoints(pipeline, directory)
            checkpoints.restore(learner, start_step)
        runner = make_stage_runner(pipeline, learner)
        with checkpoint_on_interrupt(session, config.checkpoint_every_s) as timer:
            for event in train_steps(pipeline, [learner], runner, start_step, timer):
                observer.show_progress(event.num_steps)
                if event.should_save and checkpoints is not None:
                    checkpoints.save(learner, event.num_steps)
                    runner.barrier()  # no stage prunes until all stages have a later checkpoint
                if event.reports is not None:
                    observer.show_progress(event.num_steps, "evaluating")
                    metrics = exhaust(evaluate_stages(pipeline, [learner], runner.transport))
                    reports = runner.transport.all_gather(event.reports[0] | metrics)
                    if needs_whole_model(pipeline) or event.num_steps == pipeline.num_steps:
                        _gather_weights(pipeline, learner, observer, run, world)
                    logging = () if world.rank else observer.iter_log_epoch(event.epoch, reports)
                    run_until_all_finish(logging, world, config.timeout_s)
        if world.local_size == world.size:  # the stages' timestamps come from one clock
            for rank, trace in enumerate(session.all_gather(runner.trace)):
                write_trace(observer.traces, rank, trace)


def _gather_weights(
    pipeline: PipelineSetup,
    learner: StageTrainer,
    observer: PipelineEvaluator,
    run: Run,
    world: TorchrunWorld,
) -> None:
    """Copy the weights of every stage's checkpoint into rank 0's network, one tensor at a time.

    Those that are lazy in the network are kept in a temporary file.
    """
    monitor = RankMonitor(world.rank, world.size)
    bodies = () if world.rank else observer.network.bodies
    targets = [get_checkpoint_weights(pipeline, {"body": body}) for body in bodies]
    with monitor.watch():
        requested = broadcast_json([describe_tensors(target.items()) for target in targets])
    weights = {strip_wrapper_names(key): value for key, value in learner.get_eval_weights().items()}
    if world.rank:
        sent = [(key, weights[key]) for key, _ in requested[world.rank] if key in weights]
        owners = ["the evaluated model", f"stage {world.rank + 1}"]
        check_same_tensors([requested[world.rank], describe_tensors(sent)], owners)
        for _, tensor in sent:
            with monitor.watch():
                dist.send(tensor.cpu().contiguous(), 0, tag=WEIGHTS_MESSAGE_TAG)
        return
    scratch = ScratchFile(run.path)
    for rank, target in enumerate(targets):
        for key, tensor in target.items():
            if rank:
                values = torch.empty(tensor.shape, dtype=tensor.dtype)
                with monitor.watch():
                    dist.recv(values, rank, tag=WEIGHTS_MESSAGE_TAG)
            else:
                values = weights[strip_wrapper_names(key)].cpu().contiguous()
            tensor.copy_(scratch.offload(values) if isinstance(tensor, LazyTensor) else values)
