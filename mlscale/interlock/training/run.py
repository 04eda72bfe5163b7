"""`mlscale interlock train`: train a network that is split into pipeline stages."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from mlscale.core.config.serialization import to_dict
from mlscale.core.errors import InsufficientMemoryError, UserError, WorkFailed
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.resources.devices import (
    activate_device,
    describe_compute_setup,
    set_torch_threads,
)
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.seeding import derive_seed
from mlscale.core.system.interrupts import defer_interrupts
from mlscale.core.system.torchrun import torchrun_world
from mlscale.core.training.precision import check_dtype_supported
from mlscale.core.user_code.trust import format_resume_command
from mlscale.interlock.config import TrainConfig
from mlscale.interlock.strategies import BASELINE_STRATEGIES
from mlscale.interlock.training.checkpoints import (
    StageCheckpoints,
    describe_checkpoint,
    find_resume_step,
)
from mlscale.interlock.training.devices import StagePlacement, place_stages
from mlscale.interlock.training.evaluation import (
    compute_pipeline_loss,
    evaluate_stages,
    needs_initial_loss,
)
from mlscale.interlock.training.learner import build_stage_trainers, check_stages
from mlscale.interlock.training.loop import SingleProcessRunner, train_steps
from mlscale.interlock.training.memory import (
    check_stage_memory,
    estimate_stages,
    make_pipeline_estimator,
)
from mlscale.interlock.training.observer import PipelineEvaluator
from mlscale.interlock.training.processes import train_in_processes
from mlscale.interlock.training.report import write_report
from mlscale.interlock.training.setup import PipelineSetup, build_pipeline_setup
from mlscale.interlock.training.stored_stages import add_initial_checkpoints, find_last_checkpoints
from mlscale.interlock.training.torchrun import (
    broadcast_pipeline,
    check_stage_device,
    join_stage_process_group,
    train_torchrun_stage,
)
from mlscale.supervised.distributed.checkpoint_timer import CheckpointTimer
from mlscale.supervised.distributed.collectives import exhaust
from mlscale.supervised.distributed.training import CHECKPOINTS_DIR
from mlscale.supervised.tasks.continuation import has_begun
from mlscale.supervised.tasks.devices import resolve_task_dtype
from mlscale.supervised.tasks.fingerprint import report_task
from mlscale.supervised.tasks.reference_scores import add_reference_scores
from mlscale.supervised.tasks.registry import load_task
from mlscale.supervised.tasks.saving import save_model

if TYPE_CHECKING:
    Engine = Callable[[PipelineSetup, int, PipelineEvaluator], None]

SPLIT_POINTS_FILE = "stages.json"


def run(config: TrainConfig, run: Run) -> Result:
    """Train the pipeline, resuming from the last step for which every stage has a checkpoint.

    Raises:
        UserError: The task or the device is invalid, or the network cannot be split as requested.
        WorkFailed: A stage failed, exited or timed out. The checkpoints are kept.
    """
    set_torch_threads()
    check_sizes(config, estimate_stages)
    with contextlib.ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mlscale-")))
        directory = run.path or temporary
        world = torchrun_world()
        process_group = stack.enter_context(contextlib.ExitStack())
        engine: Engine

        # Stages run either on this machine or in one torchrun process each.
        if world is None:
            engine, (pipeline, start_step) = _prepare_local_pipeline(config, run, directory)
        else:
            session = process_group.enter_context(join_stage_process_group(config, world))
            run.device = device = session.device
            config = resolve_task_dtype(config, device, session)
            check_stage_device(config, device)
            run.reporter.note(describe_compute_setup(config.dtype, device))
            engine = partial(train_torchrun_stage, run=run, session=session)
            with session.heartbeat():
                start = None if world.rank else prepare_pipeline(config, run, directory, [device])
            pipeline, start_step = broadcast_pipeline(start, config, session)

        # Change the run directory only now that the settings and inputs are accepted.
        run.store_choices(dtype=pipeline.config.dtype)
        run.write(SPLIT_POINTS_FILE, json.dumps(pipeline.split_points))
        run.rewind(start_step // pipeline.num_batches)

        # Train, and evaluate after each epoch.
        checkpoints = StageCheckpoints(pipeline, directory / CHECKPOINTS_DIR)
        observer = PipelineEvaluator(pipeline, run, checkpoints, temporary)
        observer.repeat_warning()
        is_trained = start_step >= pipeline.num_steps
        if not is_trained:
            _train(pipeline, start_step, observer, engine, run)

        # Export on rank 0, without keeping the other ranks waiting.
        process_group.close()
        if run.path is not None:
            if world is None or is_trained:  # torchrun's stages have just sent their weights
                observer.load_checkpoints(config.epochs)
            save_model(pipeline.task, observer.network.model, run)
            checkpoints.remove_timed()
        result = build_result(pipeline, run, "complete")
        result = add_reference_scores(result, pipeline.task, observer.initial_loss)
        write_report(run, result, observer.traces)
    return result


def _train(
    pipeline: PipelineSetup, start_step: int, observer: PipelineEvaluator, engine: Engine, run: Run
) -> None:
    """Train the remaining steps. If that fails, report the finished epochs."""
    try:
        engine(pipeline, start_step, observer)
    except WorkFailed as error:
        if error.hint is None and run.path is not None and find_resume_step(pipeline, run):
            error.hint = f"resume with: {format_resume_command(run.path, to_dict(run.config))}"
        error.partial = build_result(pipeline, run, "failed")
        write_report(run, error.partial, observer.traces)
        raise


def _prepare_local_pipeline(
    config: TrainConfig, run: Run, directory: Path
) -> tuple[Engine, tuple[PipelineSetup, int]]:
    """Place the stages and prepare them. "auto" uses the CPU if they do not fit on shared GPUs."""

    def prepare(placement: StagePlacement) -> tuple[Engine, tuple[PipelineSetup, int]]:
        run.device = placement.devices[0]
        activate_device(run.device)
        resolved = resolve_task_dtype(config, run.device)
        check_dtype_supported(resolved.dtype, run.device)
        devices = ", ".join(dict.fromkeys(placement.devices))
        run.reporter.note(describe_compute_setup(resolved.dtype, devices))
        start = prepare_pipeline(resolved, run, directory, placement.devices)
        if placement.note:
            run.note(placement.note)
        if config.engine == "one":
            return partial(train_in_single_process, device=run.device), start
        return partial(train_in_processes, placement=placement), start

    if config.device != "auto" or config.engine == "one":
        return prepare(place_stages(config))
    obstacle = None
    if run.device == "cpu" and has_begun(run):
        obstacle = UserError("the run began on the CPU", "to move it, use --device cuda")
    placement = place_stages(config, obstacle)
    try:
        return prepare(placement)
    except InsufficientMemoryError as error:
        if not placement.shares_gpus:
            raise
        obstacle = UserError(error.message, error.hint)  # without the traceback, which has the task
    return prepare(place_stages(config, obstacle))


def prepare_pipeline(
    config: TrainConfig, run: Run, directory: Path, devices: Sequence[str]
) -> tuple[PipelineSetup, int]:
    """Build and validate the pipeline, and return it with the number of finished steps.

    `devices` has the device of each stage, or under torchrun only that of rank 0.
    """
    task = load_task(config, lazy=True)
    report_task(run, task)
    if config.model is None:  # splitting a custom model runs a whole micro-batch
        check_sizes(config, make_pipeline_estimator(config, task, run.device))
    pipeline = build_pipeline_setup(config, _find_split_points(config, run, directory), task)
    start_step = find_resume_step(pipeline, run)
    pipeline = add_initial_checkpoints(pipeline, start_step)
    if config.model is not None:
        check_stage_memory(pipeline, devices)
    if config.strategy in BASELINE_STRATEGIES:
        from mlscale.interlock.training.baselines import check_fixed_shapes

        check_fixed_shapes(pipeline)
    for note in check_stages(pipeline):
        run.note(note)
    if config.local_loss_weight and not config.supports_local_loss:
        run.note(
            "--local-loss-weight has no effect: no stage with an auxiliary head is trained on a "
            "downstream loss"
        )
    if start_step:
        run.note(f"resuming from the checkpoint of {describe_checkpoint(pipeline, start_step)}")
    num_dropped = len(pipeline.task.train) % config.batch_size
    if num_dropped:
        run.note(
            f"the last {num_dropped} examples of each epoch are dropped: they do not fill a batch"
        )
    return pipeline, start_step


def _find_split_points(config: TrainConfig, run: Run, directory: Path) -> list[int]:
    """Return the split points of this run so far, or of the run whose weights it starts from."""
    if config.continue_from is None or has_begun(run):
        return _read_split_points(directory)
    checkpoints = find_last_checkpoints(config.continue_from)
    split_points = _read_split_points(config.continue_from)
    if (
        len(checkpoints) != config.stages
        or list(config.split_points or split_points) != split_points
    ):
        raise UserError(
            f"{config.continue_from} has {len(checkpoints)} stages, split at {split_points}",
            "pass its config.json as --config",
        )
    return split_points


@pause_file_tracking()
def _read_split_points(directory: Path) -> list[int]:
    """Return the split points that an earlier process saved, or [] if there are none."""
    file = directory / SPLIT_POINTS_FILE
    return [int(point) for point in json.loads(file.read_text("utf-8"))] if file.is_file() else []


def train_in_single_process(
    pipeline: PipelineSetup, start_step: int, observer: PipelineEvaluator, *, device: str
) -> None:
    """Train all stages in this process (`--engine one`). Ctrl-C saves a checkpoint first."""
    learners = build_stage_trainers(pipeline, pipeline.build_network(), device)
    torch.manual_seed(derive_seed(pipeline.config.seed, "stages"))
    for learner in learners:
        observer.checkpoints.restore(learner, start_step)
    runner = SingleProcessRunner(
        [learner.stage for learner in learners], pipeline.config.max_grad_norm
    )
    if needs_initial_loss(pipeline, start_step):
        observer.show_progress(0, "evaluating")
        observer.initial_loss.record(exhaust(compute_pipeline_loss(pipeline, learners)))
    with defer_interrupts() as interrupts:
        every_s = pipeline.config.checkpoint_every_s
        timer = CheckpointTimer(every_s, should_stop=lambda: interrupts.pending)
        for event in train_steps(pipeline, learners, runner, start_step, timer):
            observer.show_progress(event.num_steps)
            for learner in learners if event.should_save else ():
                observer.checkpoints.save(learner, event.num_steps)
            if event.reports is not None:
                observer.show_progress(event.num_steps, "evaluating")
                event.reports[-1] |= exhaust(evaluate_stages(pipeline, learners))
                observer.log_epoch(event.epoch, event.reports)


def build_result(pipeline: PipelineSetup, run: Run, status: RunStatus) -> Result:
    """Build the result from the epochs that the run has logged."""
    config = pipeline.config
    task = pipeline.task
    last = run.records[-1] if run.records else {}
    units = {"accuracy": "fraction of test targets", "test_loss": task.loss_unit}
    units |= {name: "" for name in task.metric_names if name not in units}
    return Result(
        study=run.study,
        metrics={name: Metric(last[name], unit, 1) for name, unit in units.items() if name in last},
        protocol={
            "task": config.task_label,
            "data": task.source.name,
            "strategy": config.strategy,
            "final_strategy": config.final_strategy,
            "local_loss_weight": config.local_loss_weight,
            "layers_in_stages": list(map(len, pipeline.layer_ranges)),
            "micro_batches": config.micro_batches,
            "learning_rate": config.lr,
        },
        tables={"epochs": run.records},
        status=status,
    )
