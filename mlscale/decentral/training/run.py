"""`mlscale decentral train`: train replicas with gossip averaging and export their mean model."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any

import torch

from mlscale.core.devices import describe_compute_setup, resolve_device, set_torch_threads
from mlscale.core.errors import UserError, WorkFailed
from mlscale.core.results import Metric, Result
from mlscale.core.torchrun import torchrun_world
from mlscale.decentral.training.engines.processes import train_in_processes
from mlscale.decentral.training.engines.simulate import train_simulated
from mlscale.decentral.training.engines.torchrun import (
    join_replica_process_group,
    train_torchrun_replica,
)
from mlscale.decentral.training.observer import EpochEvaluator, load_mean_parameters
from mlscale.decentral.training.setup import build_training_setup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mlscale.core.results import RunStatus
    from mlscale.core.runs import Run
    from mlscale.decentral.training.config import TrainConfig
    from mlscale.decentral.training.setup import TrainingSetup

    Engine = Callable[[TrainingSetup, Run, EpochEvaluator], None]

TRAINING_ENGINES: dict[str, Engine] = {"processes": train_in_processes, "simulate": train_simulated}
METRIC_UNITS = {
    "accuracy": "fraction of test targets, mean model",
    "local_accuracy": "fraction of test targets, mean over replicas",
    "test_loss": "nats, mean model",
    "bits_per_byte": "bits, mean model",
    "perplexity": "exp(test loss), mean model",
    "disagreement": "mean squared distance from the mean model",
    "gini": "tensor norms across replicas, before gossip",
    "sent_bytes_per_step": "bytes per replica",
}


def run(config: TrainConfig, run: Run) -> Result:
    """Run decentralized training, and export the mean model.

    Raises:
        UserError: The task, topology and algorithm are incompatible, or there are too few GPUs.
        WorkFailed: A loss became NaN or infinite, or a replica failed. Checkpoints are kept.
        KeyboardInterrupt: Ctrl-C or SIGTERM. The last finished epoch was saved.
    """
    set_torch_threads()
    with contextlib.ExitStack() as stack:
        # Replicas run either on this machine or in one torchrun process each.
        world = torchrun_world()
        if world is None:
            run.device, engine = choose_device(config), TRAINING_ENGINES[config.engine]
        else:
            session = stack.enter_context(join_replica_process_group(config, world))
            run.device = session.device
            engine = functools.partial(train_torchrun_replica, session=session)

        # Load the task, partition the data, and build and validate the topology.
        setup = build_training_setup(config)
        for note in (
            *setup.warnings,
            setup.task.source.format_summary(),
            *_generate_notes(config, run.device),
        ):
            run.note(note)
        run.reporter.note(describe_compute_setup("float32", run.device))

        # Train from the last checkpoint, evaluating after each epoch.
        observer = EpochEvaluator(setup, run, run.device)
        try:
            engine(setup, run, observer)
        except WorkFailed as error:
            error.partial = build_result(setup, run, "failed")
            raise

        # Export the mean model.
        if run.path is not None and not observer.has_logged:  # resumed after its last epoch
            observer.mean_model.load_parameters(load_mean_parameters(run.path / "checkpoints"))
        run.write("model.safetensors", observer.mean_model.to_safetensors())
        return build_result(setup, run, "complete")


def _generate_notes(config: TrainConfig, device: str) -> Iterator[str]:
    """Yield notes about unused GPUs and about which replicas are evaluated."""
    if config.engine == "processes" and device == "cpu":
        yield (
            f"no GPU is used: {config.gpus} replicas are CPU processes that communicate over gloo"
            + _describe_unused_gpus(config)
        )
    if config.judged < config.gpus:
        yield (
            f"per-replica accuracy is evaluated on {config.judged} evenly spaced replicas of "
            f"{config.gpus:,}"
        )


def choose_device(config: TrainConfig) -> str:
    """Return "cuda" if each replica can have its own GPU, and "cpu" otherwise.

    Raises:
        UserError: CUDA was requested with too few GPUs, with a device index, or with `--on-failure
            continue`.
    """
    device = resolve_device(config.device)
    if config.engine == "simulate" or not device.startswith("cuda"):
        return device if config.engine == "simulate" else "cpu"
    num_gpus = torch.cuda.device_count()
    if num_gpus < config.gpus and config.device == "auto":
        return "cpu"
    if config.on_failure == "continue":
        raise UserError(
            "--on-failure continue is not supported on GPUs: NCCL fails when any rank exits",
            "use --on-failure stop, or --device cpu for CPU processes",
        )
    if ":" in device:
        raise UserError(
            f"--device {device} selects one GPU, but each replica needs its own",
            "use --device cuda, and select the GPUs with CUDA_VISIBLE_DEVICES",
        )
    if num_gpus < config.gpus:
        raise UserError(
            f"--gpus {config.gpus} exceeds the number of available GPUs ({num_gpus})",
            f"use --gpus {num_gpus}, or --device cpu for CPU processes",
        )
    return "cuda"


def _describe_unused_gpus(config: TrainConfig) -> str:
    """Return a note suffix that explains why available GPUs are unused, or "" if there are none."""
    num_gpus = torch.cuda.device_count() if config.device == "auto" else 0
    if not num_gpus:
        return ""
    world = torchrun_world()
    if world and num_gpus >= world.local_size:
        return "; another machine has fewer GPUs than processes"
    flag = "--nproc-per-node" if world else "--gpus"
    return f"; {flag} {num_gpus} would use the available GPUs"


def build_result(setup: TrainingSetup, run: Run, status: RunStatus) -> Result:
    """Build the result from the epochs that the run has logged."""
    last = run.records[-1] if run.records else {}
    return Result(
        study=run.study,
        metrics={
            name: Metric(last[name], unit, 1) for name, unit in METRIC_UNITS.items() if name in last
        },
        protocol=build_protocol(setup),
        tables={"epochs": run.records},
        status=status,
    )


def build_protocol(setup: TrainingSetup) -> dict[str, Any]:
    """Describe the training conditions for the result's protocol."""
    config = setup.config
    return {
        "task": config.task,
        "source": setup.task.source.to_json(),
        "graphs": [
            {"epoch": epoch + 1, "graph": graph.name} for epoch, graph in setup.topology.stages
        ],
        "algorithm": config.algorithm,
        "replicas": config.gpus,
        "replicas_judged": len(setup.get_evaluated_ranks(config.epochs - 1)),
        "engine": config.engine,
        "batch_per_replica": setup.batch,
        "steps_per_epoch": setup.steps_per_epoch,
        "train_examples": sum(map(len, setup.parts)),
        "test_examples": len(setup.task.test),
    }
