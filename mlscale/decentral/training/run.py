"""`mlscale decentral train`: replicas that average with their neighbors, and one mean model."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any

from mlscale.core.devices import choice_in_words, resolve_device, use_threads
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.torchrun import torchrun_world
from mlscale.decentral.training.engines.processes import train_in_processes
from mlscale.decentral.training.engines.simulate import simulate
from mlscale.decentral.training.engines.torchrun import (
    join_replicas,
    train_together,
)
from mlscale.decentral.training.observer import Observer, kept_mean
from mlscale.decentral.training.setup import make_setup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.core.results import Status
    from mlscale.core.runs import Run
    from mlscale.decentral.training.config import TrainConfig
    from mlscale.decentral.training.setup import Setup

    Engine = Callable[[Setup, Run, Observer], None]

ENGINES: dict[str, Engine] = {"processes": train_in_processes, "simulate": simulate}
REPORTED = {
    "accuracy": "share of test targets, mean model",
    "local_accuracy": "share of test targets, mean of replicas",
    "test_loss": "nats, mean model",
    "bits_per_byte": "bits, mean model",
    "perplexity": "exp of test_loss, mean model",
    "disagreement": "mean squared distance from the mean",
    "gini": "of tensor norms over replicas before mixing",
    "sent_bytes_per_step": "bytes a replica",
}


def run(config: TrainConfig, run: Run) -> Result:
    """Train, and export the mean model.

    Raises:
        UserError: Task, graph and algorithm do not go together, or there are too few GPUs.
        WorkFailed: A loss became NaN or infinite, or a replica is gone; checkpoints are kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM; the last epoch was saved.
    """
    use_threads()
    with contextlib.ExitStack() as until_done:
        # Where replicas train: on this machine, or one in each process of torchrun.
        world = torchrun_world()
        if world is None:
            run.device, engine = choose_device(config), ENGINES[config.engine]
        else:
            session = until_done.enter_context(join_replicas(config, world))
            run.device = session.device
            engine = functools.partial(train_together, session=session)

        # The task, each replica's examples, and the graphs; what does not fit is refused here.
        setup = make_setup(config)
        for note in (*setup.warnings, setup.task.source.sentence(), *_notes(config, run.device)):
            run.note(note)
        run.reporter.note(choice_in_words("float32", run.device))

        # Train from the last checkpoint on; all replicas are measured after each epoch.
        observer = Observer(setup, run, run.device)
        try:
            engine(setup, run, observer)
        except WorkFailed as error:
            error.partial = result_of(setup, run, "failed")
            raise

        # Export the mean model.
        if run.path is not None and not observer.has_measured:  # resumed after its last epoch
            observer.mean_model.load(kept_mean(run.path / "checkpoints"))
        run.write("model.safetensors", observer.mean_model.exported())
        return result_of(setup, run, "complete")


def _notes(config: TrainConfig, device: str) -> Iterator[str]:
    """Yield what the user should know of the device and of what is measured."""
    if config.engine == "processes" and device == "cpu":
        yield (
            f"no GPU is used: {config.gpus} replicas are CPU processes that talk over gloo"
            + _unused_gpus(config)
        )
    if config.judged < config.gpus:
        yield (
            f"the accuracy of replicas by themselves is that of {config.judged} of "
            f"{config.gpus:,}, chosen evenly"
        )


def choose_device(config: TrainConfig) -> str:
    """Return the device of the replicas: "cpu", or "cuda" where there is a GPU for each.

    Raises:
        UserError: GPUs are asked for by name and are too few, one of them is named, or replicas
            may fall out.
    """
    import torch

    device = resolve_device(config.device)
    if config.engine == "simulate" or not device.startswith("cuda"):
        return device if config.engine == "simulate" else "cpu"
    found = torch.cuda.device_count()
    if found < config.gpus and config.device == "auto":
        return "cpu"
    if config.on_failure == "continue":
        raise UserError(
            "exchanges between GPUs end with any of them, so none can continue",
            "use --on-failure stop, or --device cpu for CPU processes",
        )
    if ":" in device:
        raise UserError(
            f"--device {device}: each replica has a GPU of its own",
            "use --device cuda; CUDA_VISIBLE_DEVICES says which GPUs they take",
        )
    if found < config.gpus:
        raise UserError(
            f"--gpus {config.gpus} asks for more GPUs than the {found} here",
            f"use --gpus {found}, or --device cpu for CPU processes",
        )
    return "cuda"


def _unused_gpus(config: TrainConfig) -> str:
    """Return the end of a note on what GPUs there are, if they are too few to be used."""
    import torch

    found = torch.cuda.device_count() if config.device == "auto" else 0
    if not found:
        return ""
    world = torchrun_world()
    if world and found >= world.local_size:
        return "; another machine has fewer GPUs than processes"
    flag = "--nproc-per-node" if world else "--gpus"
    return f"; {flag} {found} would use the {found} here"


def result_of(setup: Setup, run: Run, status: Status) -> Result:
    """Return the result of the epochs that a run has recorded."""
    last = run.records[-1] if run.records else {}
    return Result(
        study=run.study,
        metrics={
            name: Metric(last[name], unit, 1) for name, unit in REPORTED.items() if name in last
        },
        protocol=protocol_of(setup),
        tables={"epochs": run.records},
        status=status,
    )


def protocol_of(setup: Setup) -> dict[str, Any]:
    """Return what the numbers hold under."""
    config = setup.config
    return {
        "task": config.task,
        "source": setup.task.source.to_json(),
        "graphs": [
            {"epoch": epoch + 1, "graph": graph.name} for epoch, graph in setup.topology.stages
        ],
        "algorithm": config.algorithm,
        "replicas": config.gpus,
        "replicas_judged": len(setup.judged(config.epochs - 1)),
        "engine": config.engine,
        "batch_per_replica": setup.batch,
        "steps_per_epoch": setup.steps_per_epoch,
        "train_examples": sum(map(len, setup.parts)),
        "test_examples": len(setup.task.test),
    }
