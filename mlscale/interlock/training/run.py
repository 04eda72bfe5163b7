"""`mlscale interlock train`: train a network that is split into pipeline stages."""

from __future__ import annotations

import contextlib
import json
import re
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from mlscale.core.config import to_dict
from mlscale.core.devices import describe_compute_setup, set_torch_threads
from mlscale.core.distributed.training import find_common_checkpoint
from mlscale.core.errors import WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.torchrun import torchrun_world
from mlscale.core.trust import format_resume_command
from mlscale.interlock.partition import get_sequential_layers
from mlscale.interlock.stage import accumulate_pipeline_gradients
from mlscale.interlock.training.learner import (
    STAGE_DIR_PREFIX,
    StageTrainer,
    build_pipeline_setup,
    get_stage_checkpoint_dir,
)
from mlscale.interlock.training.observer import PipelineEvaluator
from mlscale.interlock.training.processes import train_in_processes
from mlscale.interlock.training.report import write_report
from mlscale.interlock.training.torchrun import (
    broadcast_pipeline,
    join_stage_process_group,
    train_torchrun_stage,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.training.learner import PipelineSetup

    Engine = Callable[[PipelineSetup, int, PipelineEvaluator], None]

SPLIT_POINTS_FILE = "stages.json"


def run(config: TrainConfig, run: Run) -> Result:
    """Train the pipeline, resuming from the last epoch for which every stage has a checkpoint.

    Raises:
        UserError: The network cannot be split as requested, or the data is unavailable.
        WorkFailed: A stage failed, exited or timed out. The checkpoints are kept.
    """
    set_torch_threads()
    with contextlib.ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mlscale-")))
        directory, world = run.path or temporary, torchrun_world()
        engine: Engine

        # Stages run either on this machine or in one torchrun process each.
        if world is None:
            engine = train_in_single_process if config.engine == "one" else train_in_processes
            pipeline, start_epoch = prepare_pipeline(config, run, directory)
        else:
            session = stack.enter_context(join_stage_process_group(config, world))
            run.device = session.device
            engine = partial(train_torchrun_stage, run=run, session=session)
            start = prepare_pipeline(config, run, directory) if world.rank == 0 else None
            pipeline, start_epoch = broadcast_pipeline(start, config, session)

        # Change the run directory only now that the settings and inputs are accepted.
        run.write(SPLIT_POINTS_FILE, json.dumps(pipeline.split_points))
        run.rewind(start_epoch)

        # Train, and evaluate the full network after each epoch.
        run.reporter.note(describe_compute_setup("float32", run.device))
        observer = PipelineEvaluator(pipeline, run, directory / "checkpoints", temporary)
        try:
            engine(pipeline, start_epoch, observer)
        except WorkFailed as error:
            error.message = re.sub(
                r"\brank (\d+)", lambda rank: f"stage {int(rank[1]) + 1}", error.message
            )
            saved_epoch = find_common_checkpoint(run, config.stages, STAGE_DIR_PREFIX)
            if saved_epoch and run.path is not None:
                resume = f"resume with: {format_resume_command(run.path, to_dict(config))}"
                error.hint = error.hint or resume
            error.partial = build_result(pipeline, run, "failed")
            write_report(run, error.partial, observer.traces)
            raise
        if start_epoch == config.epochs:
            observer.load_checkpoints(start_epoch)
        run.write("model.safetensors", observer.to_safetensors())
        result = build_result(pipeline, run, "complete")
        write_report(run, result, observer.traces)
    return result


def prepare_pipeline(config: TrainConfig, run: Run, directory: Path) -> tuple[PipelineSetup, int]:
    """Build the pipeline, and return it with the number of epochs that are already finished."""
    pipeline = build_pipeline_setup(config, _read_split_points(directory))
    start_epoch = find_common_checkpoint(run, config.stages, STAGE_DIR_PREFIX)
    if start_epoch:
        run.note(f"resuming from the checkpoint of epoch {start_epoch:,}")
    num_dropped = len(pipeline.task.train) % config.batch
    if num_dropped:
        run.note(
            f"the last {num_dropped} examples of each epoch are dropped: they do not fill a batch"
        )
    return pipeline, start_epoch


def _read_split_points(directory: Path) -> list[int]:
    """Return the split points that an earlier process saved, or [] if there are none."""
    file = directory / SPLIT_POINTS_FILE
    return [int(point) for point in json.loads(file.read_text("utf-8"))] if file.is_file() else []


def train_in_single_process(
    pipeline: PipelineSetup, start_epoch: int, observer: PipelineEvaluator
) -> None:
    """Train all stages sequentially in this process (`--engine one`)."""
    config = pipeline.config
    learners = [
        StageTrainer(pipeline, index, get_stage_checkpoint_dir(observer.checkpoints, index))
        for index in range(config.stages)
    ]
    for learner in learners:
        if start_epoch:
            learner.load_checkpoint(start_epoch)
    for epoch in range(start_epoch, config.epochs):
        losses = []
        for learner in learners:
            learner.begin_epoch(epoch)
        for batch in range(pipeline.num_batches):
            micro_batches = [
                learners[0].get_micro_batch(epoch, batch, micro_batch)
                for micro_batch in range(config.micro_batches)
            ]
            accumulate_pipeline_gradients([learner.stage for learner in learners], micro_batches)
            losses.append([learner.step(epoch, batch) for learner in learners][-1])
            observer.show_progress(epoch, batch)
        for learner in learners:
            learner.save_checkpoint(epoch + 1)
        observer.load_checkpoints(epoch + 1)
        observer.log_epoch(epoch, [{"loss": sum(losses) / len(losses)}])


def build_result(pipeline: PipelineSetup, run: Run, status: RunStatus) -> Result:
    """Build the result from the epochs that the run has logged."""
    config, last = pipeline.config, run.records[-1] if run.records else {}
    units = {"accuracy": "fraction of test targets", "test_loss": "nats"}
    return Result(
        study=run.study,
        metrics={name: Metric(last[name], unit, 1) for name, unit in units.items() if name in last},
        protocol={
            "task": config.task,
            "data": pipeline.task.source.name,
            "strategy": config.strategy,
            "finish": config.finish,
            "layers_in_stages": [
                end - start
                for start, end in zip(
                    (0, *pipeline.split_points),
                    (
                        *pipeline.split_points,
                        len(get_sequential_layers(pipeline.task.make_model(0))),
                    ),
                    strict=True,
                )
            ],
            "micro_batches": config.micro_batches,
        },
        tables={"epochs": run.records},
        status=status,
    )
