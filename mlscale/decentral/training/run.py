"""`mlscale decentral train`: train replicas with gossip averaging and export their mean model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.distributed.launch import MISSING_NCCL
from mlscale.core.distributed.session import RankSession
from mlscale.core.engine.standby import discard_standby_workers
from mlscale.core.errors import InsufficientMemoryError, UserError, WorkFailed
from mlscale.core.resources.devices import (
    DeviceNote,
    activate_device,
    choose_device,
    describe_compute_setup,
    set_torch_threads,
)
from mlscale.core.resources.gpu_support import count_usable_gpus
from mlscale.core.resources.size_checks import Estimator, check_sizes
from mlscale.core.runs.reporter import InfoNote
from mlscale.core.runs.results import Metric, Result, RunStatus
from mlscale.core.runs.run import Run
from mlscale.core.system.torchrun import torchrun_world
from mlscale.core.training.precision import check_dtype_supported
from mlscale.decentral.elastic.engine import ElasticEngine
from mlscale.decentral.elastic.membership import import_torchft
from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.graphs.function_schedule import FunctionSchedule
from mlscale.decentral.training.answer import describe_engine
from mlscale.decentral.training.checks import check_optimizer
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.devices import ReplicaPlacement, place_replicas
from mlscale.decentral.training.engines.processes import train_in_processes
from mlscale.decentral.training.engines.simulate import train_simulated
from mlscale.decentral.training.engines.torchrun import (
    join_replica_process_group,
    train_torchrun_replica,
)
from mlscale.decentral.training.graph_function import list_logged_stages
from mlscale.decentral.training.memory import estimate_topology, make_replica_estimator
from mlscale.decentral.training.observer import EpochEvaluator
from mlscale.decentral.training.records import (
    TASK_METRIC_UNIT,
    compute_mean_traffic,
    list_task_metrics,
)
from mlscale.decentral.training.setup import (
    TrainingSetup,
    build_training_setup,
    describe_label_skew,
)
from mlscale.supervised.tasks.devices import get_task_support, resolve_task_dtype
from mlscale.supervised.tasks.fingerprint import report_task
from mlscale.supervised.tasks.reference_scores import add_reference_scores

METRIC_UNITS = {
    "accuracy": "fraction of test targets, mean model",
    "local_accuracy": "fraction of test targets, mean over replicas",
    "test_loss": "{loss_unit}, mean model",
    "local_test_loss": "{loss_unit}, mean over replicas",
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
        KeyboardInterrupt: Ctrl-C or a termination signal. The current step was saved.
    """
    set_torch_threads()
    with contextlib.ExitStack() as stack:
        stack.callback(discard_standby_workers)

        # Replicas run either on this machine or in one torchrun process each.
        world = torchrun_world()
        session = None
        if config.elastic:
            placement = ReplicaPlacement("processes", _prepare_elastic_replica(config))
        elif world is None:
            placement = place_replicas(config)
        else:
            session = stack.enter_context(join_replica_process_group(config, world))
            placement = ReplicaPlacement("processes", session.device)
        resolved = _apply_placement(config, placement, run, session)

        # Load the task, partition the data, and validate the topology, optimizer and memory.
        with session.heartbeat() if session else contextlib.nullcontext():
            setup = build_training_setup(resolved)
            observer = None
            if world is None or world.rank == 0:
                setup, placement = _fit_replicas(config, setup, placement, run)
                run.store_choices(engine=setup.config.engine, dtype=setup.config.dtype)
                observer = EpochEvaluator(setup, run, build_checked_model(setup, run.device))
                report_task(run, setup.task)
                observer.measure_initial_loss()
        for note in (
            *setup.warnings,
            InfoNote(setup.task.source.format_summary()),
            *_generate_notes(setup.config, run.device, is_explained=bool(placement.reason)),
            InfoNote(describe_compute_setup(setup.config.dtype, run.device)),
        ):
            run.note(note)

        # Train from the last checkpoint, evaluating after each epoch.
        elastic = ElasticEngine(setup, run, observer) if config.elastic and observer else None
        try:
            if elastic is not None:
                elastic.train()
            elif session is not None:
                train_torchrun_replica(setup, run, observer, session=session)
            elif observer is not None:
                train = train_simulated if placement.engine == "simulate" else train_in_processes
                train(setup, run, observer)
        except WorkFailed as error:
            error.partial = _add_membership(build_result(setup, run, "failed"), elastic)
            raise

    return _add_engine_reason(_add_membership(_finish(setup, run, observer), elastic), placement)


def _apply_placement(
    config: TrainConfig, placement: ReplicaPlacement, run: Run, session: RankSession | None = None
) -> TrainConfig:
    """Announce where the replicas run, and return the config with its engine and dtype."""
    run.device = placement.device
    config = resolve_task_dtype(replace(config, engine=placement.engine), run.device, session)
    text = describe_compute_setup(config.dtype, run.device)
    if placement.reason:
        text = DeviceNote(f"{text}; {describe_engine(config.engine, run.device, placement.reason)}")
    run.reporter.note(text)
    if config.engine == "simulate":
        discard_standby_workers()
    _check_sizes(config, estimate_topology)
    return config


def _fit_replicas(
    requested: TrainConfig, setup: TrainingSetup, placement: ReplicaPlacement, run: Run
) -> tuple[TrainingSetup, ReplicaPlacement]:
    """Check the memory. CPU processes replace a simulation that "auto" chose and that is too large.

    Raises:
        UserError: The replicas do not fit.
    """
    try:
        _check_sizes(setup.config, make_replica_estimator(setup, run.device))
    except InsufficientMemoryError:
        is_left_open = requested.engine == requested.device == "auto"
        if not is_left_open or placement.engine != "simulate":
            raise
    else:
        return setup, placement
    reason = f"{placement.reason}, and the replicas do not fit on one GPU"
    placement = ReplicaPlacement("processes", "cpu", reason)
    config = _apply_placement(requested, placement, run)
    if config.dtype == setup.config.dtype:
        setup = replace(setup, config=replace(setup.config, engine=config.engine))
    else:  # The task holds its frozen weights in the dtype.
        setup = build_training_setup(config)
    _check_sizes(setup.config, make_replica_estimator(setup, run.device))
    return setup, placement


def _check_sizes(config: TrainConfig, estimate: Estimator[TrainConfig]) -> None:
    """Check the sizes. The estimate includes the replicas' processes, which may already run."""
    try:
        check_sizes(config, estimate)
    except UserError:
        if not discard_standby_workers():
            raise
        check_sizes(config, estimate)


def _finish(setup: TrainingSetup, run: Run, observer: EpochEvaluator | None) -> Result:
    """Save the mean model, and return the result. Only rank 0 has an observer."""
    if observer is None:
        return build_result(setup, run, "complete")
    if run.path is not None:
        observer.save_final_model()
    if observer.mean_model.has_recomputed_statistics and setup.config.gpus > 1:
        run.note(
            "batch norm statistics were recomputed for the mean model but not for the replicas, so "
            "their scores can differ even if their parameters are equal"
        )
    result = _add_all_reduce_traffic(build_result(setup, run, "complete"), setup.config, observer)
    return add_reference_scores(result, setup.task, observer.initial_loss)


def _add_all_reduce_traffic(
    result: Result, config: TrainConfig, observer: EpochEvaluator
) -> Result:
    """Add the bytes that a replica would send per step in a ring all-reduce of the gradients."""
    if config.elastic:
        return result
    model_bytes = torch.float32.itemsize * observer.num_trained_values
    sent_bytes = count_all_reduce_bytes(model_bytes, config.gpus)
    tables = {**result.tables, "all_reduce": {"sent_bytes_per_step": sent_bytes}}
    return replace(result, tables=tables)


def _prepare_elastic_replica(config: TrainConfig) -> str:
    """Check that this process can be an elastic replica, and return its device."""
    if torchrun_world() is not None:
        raise UserError(
            "--elastic does not support torchrun", "start the command once per machine or GPU"
        )
    import_torchft()
    device = choose_device(config.device, support=get_task_support(config)).device
    activate_device(device)
    return device


def _add_engine_reason(result: Result, placement: ReplicaPlacement) -> Result:
    if not placement.reason:
        return result
    return replace(result, protocol={**result.protocol, "engine_reason": placement.reason})


def _add_membership(result: Result, elastic: ElasticEngine | None) -> Result:
    if elastic is None:
        return result
    return replace(
        result,
        protocol={**result.protocol, **elastic.describe_state()},
        tables={**result.tables, "membership": elastic.membership_changes},
    )


def build_checked_model(setup: TrainingSetup, device: str) -> nn.Module:
    """Build the task's model or its skeleton, and check that it can be trained.

    Raises:
        UserError: The dtype or optimizer is not supported.
    """
    check_dtype_supported(setup.config.dtype, device)
    model = setup.task.make_skeleton(setup.config.seed)
    check_optimizer(setup.config, setup.task, model)
    return model


def _generate_notes(
    config: TrainConfig, device: str, *, is_explained: bool = False
) -> Iterator[str]:
    """Yield notes about unused GPUs and about which replicas are evaluated."""
    if config.engine == "processes" and device == "cpu" and not config.elastic:
        note = (
            f"no GPU is used: {config.gpus} replicas are CPU processes that communicate over gloo"
            + _describe_unused_gpus(config)
        )
        yield InfoNote(note) if config.device == "cpu" or is_explained else note
    if config.max_evaluated_replicas < config.gpus:
        yield (
            f"per-replica accuracy is evaluated on {config.max_evaluated_replicas} evenly spaced "
            f"replicas of {config.gpus:,}"
        )


def _describe_unused_gpus(config: TrainConfig) -> str:
    """Return a note suffix that explains why available GPUs are unused, or "" if there are none."""
    num_gpus = count_usable_gpus() if config.device == "auto" else 0
    if not num_gpus:
        return ""
    if not dist.is_nccl_available():
        return f"; {MISSING_NCCL}, but --engine simulate can use a GPU"
    world = torchrun_world()
    if world and num_gpus >= world.local_size:
        return "; another machine has fewer GPUs than processes"
    if num_gpus >= config.gpus:
        return "; bitsandbytes cannot use the GPUs"
    flag = "--nproc-per-node" if world else "--gpus"
    return f"; {flag} {num_gpus} would use the available GPUs"


def build_result(setup: TrainingSetup, run: Run, status: RunStatus) -> Result:
    """Build the result from the epochs that the run has logged."""
    values = {}
    if run.records:
        values = run.records[-1] | {"sent_bytes_per_step": compute_mean_traffic(run.records)}
    units = {
        name: unit.format(loss_unit=setup.task.loss_unit) for name, unit in METRIC_UNITS.items()
    }
    custom = {name: TASK_METRIC_UNIT for name in list_task_metrics(values) if name not in units}
    return Result(
        study=run.study,
        metrics={
            name: Metric(values[name], unit, 1)
            for name, unit in (units | custom).items()
            if name in values
        },
        protocol=build_protocol(setup, run.records),
        tables={"epochs": run.records},
        status=status,
    )


def build_protocol(
    setup: TrainingSetup, records: Sequence[Mapping[str, Any]] = ()
) -> dict[str, Any]:
    """Describe the training conditions for the result's protocol."""
    config = setup.config
    graphs: dict[str, Any] = {}
    if isinstance(setup.topology, FunctionSchedule):
        graphs["graph_function"] = config.graph
        stages = list_logged_stages(records)
    else:
        stages = [(epoch, graph.name) for epoch, graph in setup.topology.stages]
    graphs["graphs"] = [{"epoch": epoch + 1, "graph": name} for epoch, name in stages]
    return {
        "task": setup.task.name,
        "source": setup.task.source.to_json(),
        **graphs,
        **setup.describe_algorithm(),
        "replicas": config.gpus,
        "evaluated_replicas": len(setup.get_evaluated_ranks(config.epochs - 1)),
        "engine": config.engine,
        "dtype": config.dtype,
        "optimizer": "Task.optimizer" if setup.task.optimizer else config.optimizer,
        "lr": config.lr,
        "batch_size_per_replica": setup.batch_size,
        "steps_per_epoch": setup.steps_per_epoch,
        "train_examples": sum(map(len, setup.parts)),
        "test_examples": len(setup.task.test),
        **describe_label_skew(setup.task, [config]),
    }
