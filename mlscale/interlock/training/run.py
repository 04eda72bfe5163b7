"""`mlscale interlock train`: learn a task with a network cut into stages."""

from __future__ import annotations

import contextlib
import json
import re
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import save

from mlscale.core.checkpoints import load_checkpoint
from mlscale.core.config import to_dict
from mlscale.core.devices import choice_in_words, use_threads
from mlscale.core.errors import WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.tasks.base import evaluate
from mlscale.core.torchrun import torchrun_world
from mlscale.core.training.optimizers import PARAMETER
from mlscale.core.trust import resume_command
from mlscale.interlock.cut import layers_of
from mlscale.interlock.stage import take_gradients
from mlscale.interlock.training.learner import (
    BUFFER,
    Learner,
    last_common,
    make_pipeline,
    stage_folder,
)
from mlscale.interlock.training.processes import train_in_processes
from mlscale.interlock.training.report import write_report
from mlscale.interlock.training.torchrun import (
    agree,
    join_stages,
    train_together,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.interlock.config import TrainConfig
    from mlscale.interlock.training.learner import Pipeline

    Engine = Callable[[Pipeline, int, "Observer"], None]

PLACES = "stages.json"


def run(config: TrainConfig, run: Run) -> Result:
    """Train for all epochs, from the last one that every stage has a checkpoint of.

    Raises:
        UserError: The network cannot be cut so, or the task's data cannot be had.
        WorkFailed: A stage failed or is gone; the checkpoints are kept.
    """
    use_threads()
    with contextlib.ExitStack() as until_done:
        temporary = Path(until_done.enter_context(tempfile.TemporaryDirectory(prefix="mlscale-")))
        folder, world = run.path or temporary, torchrun_world()
        engine: Engine

        # Where stages train: on this machine, or one in each process of torchrun.
        if world is None:
            engine = train_in_one if config.engine == "one" else train_in_processes
            pipeline, first = begin(config, run, folder)
        else:
            session = until_done.enter_context(join_stages(config, world))
            run.device = session.device
            engine = partial(train_together, run=run, session=session)
            start = begin(config, run, folder) if world.rank == 0 else None
            pipeline, first = agree(start, config, session)

        # Change the run directory only now that the settings and inputs are accepted.
        run.write(PLACES, json.dumps(pipeline.places))
        run.rewind(first)

        # Train, and look at the whole network after each epoch.
        run.reporter.note(choice_in_words("float32", run.device))
        observer = Observer(pipeline, run, folder / "checkpoints", temporary)
        try:
            engine(pipeline, first, observer)
        except WorkFailed as error:
            error.message = re.sub(
                r"\brank (\d+)", lambda rank: f"stage {int(rank[1]) + 1}", error.message
            )
            saved = last_common(folder / "checkpoints", config.stages, len(run.records))
            if saved and run.path is not None:
                resume = f"resume with: {resume_command(run.path, to_dict(config))}"
                error.hint = error.hint or resume
            error.partial = result_of(pipeline, run, "failed")
            write_report(run, error.partial, observer.traces)
            raise
        if first == config.epochs:
            observer.load(first)
        run.write("model.safetensors", observer.exported())
        result = result_of(pipeline, run, "complete")
        write_report(run, result, observer.traces)
    return result


def begin(config: TrainConfig, run: Run, folder: Path) -> tuple[Pipeline, int]:
    """Return what is trained, and how many epochs of it are done."""
    pipeline = make_pipeline(config, _places(folder))
    first = last_common(folder / "checkpoints", config.stages, len(run.records))
    if first:
        run.note(f"resumes from the checkpoint of epoch {first:,}")
    left = len(pipeline.task.train) % config.batch
    if left:
        run.note(f"the last {left} examples of an epoch are left out: they fill no batch")
    return pipeline, first


def _places(folder: Path) -> list[int]:
    """Return where an earlier process has cut; [] where there was none."""
    file = folder / PLACES
    return [int(place) for place in json.loads(file.read_text("utf-8"))] if file.is_file() else []


def train_in_one(pipeline: Pipeline, first: int, observer: Observer) -> None:
    """Train all stages in this process, one after another."""
    config = pipeline.config
    learners = [
        Learner(pipeline, number, stage_folder(observer.checkpoints, number))
        for number in range(config.stages)
    ]
    for learner in learners:
        if first:
            learner.load(first)
    for epoch in range(first, config.epochs):
        losses = []
        for learner in learners:
            learner.begin_epoch(epoch)
        for batch in range(pipeline.num_batches):
            parts = [
                learners[0].examples(epoch, batch, part) for part in range(config.micro_batches)
            ]
            take_gradients([learner.stage for learner in learners], parts)
            losses.append([learner.step(epoch, batch) for learner in learners][-1])
            observer.progress(epoch, batch)
        for learner in learners:
            learner.save(epoch + 1)
        observer.load(epoch + 1)
        observer.take(epoch, [{"loss": sum(losses) / len(losses)}])


class Observer:
    """Looks at the whole network after an epoch.

    Args:
        pipeline: What all stages have in common.
        run: Takes the records.
        checkpoints: Of the run.
        traces: Folder for what each stage computed last.

    Attributes:
        bodies: Each stage's part of a network, to put its weights into.
    """

    def __init__(self, pipeline: Pipeline, run: Run, checkpoints: Path, traces: Path) -> None:
        self._pipeline, self._run = pipeline, run
        self.checkpoints, self.traces = checkpoints, traces
        self._model, self.bodies = pipeline.network()

    def progress(self, epoch: int, batch: int) -> None:
        """Say how far the training is."""
        done = epoch + (batch + 1) / self._pipeline.num_batches
        self._run.reporter.progress(done, self._pipeline.config.epochs, f"batch {batch + 1:,}")

    def load(self, epochs: int) -> None:
        """Take the weights from the stages' checkpoints after so many epochs."""
        for number, body in enumerate(self.bodies):
            tensors, _ = load_checkpoint(stage_folder(self.checkpoints, number), epochs)
            with torch.no_grad():
                for kind, named in (
                    (PARAMETER, body.named_parameters()),
                    (BUFFER, body.named_buffers()),
                ):
                    for name, one in named:
                        one.copy_(tensors[f"{kind}/body.{name}"])

    def take(self, epoch: int, reports: Sequence[Mapping[str, Any]]) -> None:
        """Measure the network after an epoch and log it.

        Args:
            epoch: Which.
            reports: Of all stages in order, or of a process that has all.
        """
        task, model, last = self._pipeline.task, self._model.eval(), reports[-1]
        with torch.no_grad():
            losses, accuracies = evaluate(task, task.test, lambda x_B: iter([model(x_B)]))
        record = {"epoch": epoch + 1, "loss": last["loss"]}
        if "seconds" in last:
            record["seconds"] = max(report["seconds"] for report in reports)
        if last.get("busy") is not None:  # torch's own pipelines say neither
            record["busy"] = sum(report["busy"] for report in reports) / len(reports)
        if last.get("bytes_sent") is not None:
            record["megabytes_sent"] = sum(report["bytes_sent"] for report in reports) / 1e6
        tested = {"test_loss": losses[0], "accuracy": accuracies[0], **task.derived(losses[0])}
        self._run.log({**record, **tested})

    def exported(self) -> bytes:
        """Return the network without heads, as safetensors."""
        state = self._model.state_dict()
        return save({name: one.contiguous() for name, one in state.items()})


def result_of(pipeline: Pipeline, run: Run, status: Status) -> Result:
    """Return what the epochs came to that a run has recorded."""
    config, last = pipeline.config, run.records[-1] if run.records else {}
    units = {"accuracy": "of the test's targets", "test_loss": "nats"}
    return Result(
        study=run.study,
        metrics={name: Metric(last[name], unit, 1) for name, unit in units.items() if name in last},
        protocol={
            "task": config.task,
            "data": pipeline.task.source.name,
            "strategy": config.strategy,
            "finish": config.finish,
            "layers_in_stages": [
                end - begin
                for begin, end in zip(
                    (0, *pipeline.places),
                    (*pipeline.places, len(layers_of(pipeline.task.make_model(0)))),
                    strict=True,
                )
            ],
            "micro_batches": config.micro_batches,
        },
        tables={"epochs": run.records},
        status=status,
    )
