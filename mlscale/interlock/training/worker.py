"""Run one pipeline stage in its own process, with background threads that receive messages."""

from __future__ import annotations

import heapq
import json
import queue
import threading
import time
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist

from mlscale.core.distributed import RankMonitor
from mlscale.core.errors import WorkFailed
from mlscale.interlock.config import BASELINE_STRATEGIES
from mlscale.interlock.schedule import (
    StageQueue,
    StageTask,
    iter_enabled_tasks,
    make_forward_task,
    make_task_for_message,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from torch import Tensor

    from mlscale.interlock.routing import GradientRoute
    from mlscale.interlock.training.learner import PipelineSetup, StageTrainer

MAX_BATCHES_IN_FLIGHT = 2
"""Number of batches that a stage may send ahead of its neighbor's receives."""
NUM_TRACED_BATCHES = 3
"""Number of batches at the end of an epoch whose tasks are recorded for the timeline."""

ReceivedTensor = tuple[StageTask, "Tensor"]
TraceSpan = tuple[str, float, float]
"""Task kind, start time and end time in seconds."""
MessageGroups = dict[tuple[int, int, int], "dist.ProcessGroup"]
"""NCCL process groups by (sender, receiver, loss index). Activations use loss index -1."""


def create_message_groups(
    stage_routes: Sequence[GradientRoute], device: str, timeout_s: float = 600.0
) -> MessageGroups:
    """Create one NCCL process group per message stream. Return {} for gloo, which uses tags.

    NCCL has no tags, and two stages that send to each other in one group would deadlock. All ranks
    create all groups in the same order.

    Args:
        stage_routes: Each stage's gradient route.
        device: The stages' compute device.
        timeout_s: Timeout of the groups, which do not inherit that of the default group.
    """
    if not device.startswith("cuda"):
        return {}
    streams = [
        stream
        for stage, route in enumerate(stage_routes[1:], start=1)
        for stream in [
            (stage - 1, stage, -1),
            *((stage, stage - 1, loss) for loss in route.relayed_losses),
        ]
    ]
    timeout = timedelta(seconds=timeout_s)
    return {
        stream: dist.new_group(sorted(stream[:2]), backend="nccl", timeout=timeout)
        for stream in streams
    }


class StageCommunicator:
    """Exchanges activations and gradients with the neighboring stages for one epoch.

    A pending NCCL receive occupies part of the GPU. A one-element signal is therefore sent over
    gloo first, and the NCCL receive is posted only once the tensor is on its way.

    Args:
        pipeline: The task and the split points.
        learner: This process's stage.
        epoch: The zero-based epoch.
        examples: Example input and output of the stage, for the shapes of the receive buffers.
        monitor: Identifies the missing rank if communication fails.
        groups: The result of `create_message_groups`.
    """

    def __init__(
        self,
        pipeline: PipelineSetup,
        learner: StageTrainer,
        epoch: int,
        examples: tuple[Tensor, Tensor],
        monitor: RankMonitor,
        groups: MessageGroups,
    ) -> None:
        self._monitor, self._groups = monitor, groups
        self._num_micro_batches = pipeline.config.micro_batches
        self._num_batches = pipeline.num_batches
        self._routes, self._stage_index = pipeline.get_routes(epoch), learner.stage.number
        self._inbox: queue.SimpleQueue[ReceivedTensor | WorkFailed] = queue.SimpleQueue()
        self._pending_sends: list[tuple[dist.Work | None, Tensor]] = []
        self.bytes_sent, self.waited_s = 0, 0.0
        route = self._routes[self._stage_index]
        sources = [(self._stage_index + 1, loss, examples[1]) for loss in route.received_losses]
        if self._stage_index:
            sources.append((self._stage_index - 1, -1, examples[0]))
        self._threads = [
            threading.Thread(target=self._receive, args=source, daemon=True) for source in sources
        ]
        for thread in self._threads:
            thread.start()

    def _receive(self, peer: int, loss: int, example: Tensor) -> None:
        """Receive all messages of one stream, which arrive in order."""
        group, tag = self._groups.get((peer, self._stage_index, loss)), loss + 1
        if example.is_cuda:
            torch.cuda.set_device(example.device)  # the current device is per thread
        for batch in range(self._num_batches):
            for micro_batch in range(self._num_micro_batches):
                tensor = torch.empty_like(example)
                try:
                    if group is not None:
                        dist.recv(torch.empty(1), peer, tag=tag)
                    dist.recv(tensor, peer, group, tag)
                except RuntimeError as error:
                    self._inbox.put(self._monitor.diagnose(error, peer))
                    return
                task = make_task_for_message(
                    batch, micro_batch, loss, self._routes[self._stage_index]
                )
                self._inbox.put((task, tensor))

    def receive(self, *, block: bool) -> Iterator[ReceivedTensor]:
        """Yield the received tensors. If `block` is set, block until there is at least one.

        Raises:
            MissingRankError: A neighboring stage exited or timed out.
        """
        while True:
            try:
                start_s = time.perf_counter()
                message = self._inbox.get(block=block)
                self.waited_s += time.perf_counter() - start_s if block else 0.0
            except queue.Empty:
                return
            if isinstance(message, WorkFailed):
                raise message
            yield message
            block = False

    def send(self, tensor: Tensor, peer: int, loss: int = -1) -> None:
        """Send a tensor asynchronously, blocking only if too many sends are in flight."""
        group, tag, tensor = (
            self._groups.get((self._stage_index, peer, loss)),
            loss + 1,
            tensor.contiguous(),
        )
        self.bytes_sent += tensor.nbytes
        try:
            if group is not None:
                signal = torch.zeros(1)
                self._pending_sends.append((dist.isend(signal, peer, tag=tag), signal))
            self._pending_sends.append((dist.isend(tensor, peer, group, tag), tensor))
            while len(self._pending_sends) > MAX_BATCHES_IN_FLIGHT * self._num_micro_batches * (
                len(self._threads) + 1
            ):
                self._wait(self._pending_sends.pop(0)[0])
        except RuntimeError as error:
            raise self._monitor.diagnose(error, peer) from None

    def _wait(self, work: dist.Work | None) -> None:
        if work is not None:
            start_s = time.perf_counter()
            work.wait()
            self.waited_s += time.perf_counter() - start_s

    def finish(self) -> None:
        """Wait for all pending sends and receives."""
        with self._monitor.watch():
            for work, _ in self._pending_sends:
                self._wait(work)
        for thread in self._threads:
            thread.join()


class StageEpochRunner:
    """Executes one stage's tasks for an epoch, in priority order as their inputs arrive."""

    def __init__(
        self,
        pipeline: PipelineSetup,
        learner: StageTrainer,
        epoch: int,
        communicator: StageCommunicator,
    ) -> None:
        self._pipeline, self._learner, self._epoch = pipeline, learner, epoch
        self._communicator, self._routes = communicator, pipeline.get_routes(epoch)
        self._stage, self._stage_index = learner.stage, learner.stage.number
        self._worker = StageQueue(learner.stage.route)
        self._received: dict[StageTask, Tensor] = {}
        self._targets: dict[int, Tensor] = {}
        self._deferred: dict[int, StageTask] = {}
        self.trace: list[TraceSpan] = []
        """Timeline of the last batches."""

    def train(self) -> Iterator[dict[str, Any] | None]:
        """Train one epoch, yielding None after each batch and a report at the end."""
        worker, num_micro_batches = self._worker, self._pipeline.config.micro_batches
        start_s, losses = time.perf_counter(), []
        for batch in range(self._pipeline.num_batches):
            for micro_batch in range(0 if self._stage_index else num_micro_batches):
                worker.enqueue(make_forward_task(batch, micro_batch))
            while worker.batch == batch:
                self._enqueue_received()
                if worker.ready:
                    self._execute(heapq.heappop(worker.ready))
            losses.append(self._learner.step(self._epoch, batch))
            yield None
        self._communicator.finish()
        seconds = time.perf_counter() - start_s
        yield {
            "loss": sum(losses) / len(losses) if self._stage.route.has_loss else None,
            "seconds": seconds,
            # GPU kernels run asynchronously, so host-side timing does not measure utilization.
            "busy": None
            if self._learner.device != "cpu"
            else 1 - self._communicator.waited_s / seconds,
            "bytes_sent": self._communicator.bytes_sent,
        }

    def _enqueue_received(self) -> None:
        for task, values in self._communicator.receive(block=not self._worker.ready):
            self._received[task] = values
            self._worker.enqueue(task)

    def _execute(self, task: StageTask) -> None:
        """Execute a task, and enqueue the local tasks that it unblocks."""
        if task.kind == "weights" and not self._worker.can_finish(task):
            self._deferred[task.part] = task
            return
        start_s = time.time()  # wall-clock time is comparable across processes
        if task.kind == "forward":
            self._forward(task)
        elif task.kind == "head":
            self._stage.compute_loss(task.part, self._targets[task.part])
        else:
            input_grad = self._stage.backward(task.part, task.loss, self._received.pop(task, None))
            if input_grad is not None:
                self._communicator.send(input_grad, self._stage_index - 1, task.loss)
            if task.kind == "weights":
                self._worker.finish_micro_batch(self._pipeline.config.micro_batches)
            else:
                self._worker.record_relayed(task)
            if self._worker.num_finished in self._deferred:
                self._worker.enqueue(self._deferred.pop(self._worker.num_finished))
        if task.batch >= self._pipeline.num_batches - NUM_TRACED_BATCHES:
            self.trace.append((task.kind, start_s, time.time()))
        for stage_index, follow_up in iter_enabled_tasks(task, self._stage_index, self._routes):
            if stage_index == self._stage_index:
                self._worker.enqueue(follow_up)

    def _forward(self, task: StageTask) -> None:
        inputs, targets = self._learner.get_micro_batch(self._epoch, task.batch, task.part)
        self._targets[task.part] = targets
        if self._stage_index:
            inputs = self._received.pop(task)
        hidden = self._stage.forward(task.part, inputs)
        if self._stage.route.is_last:
            self._stage.compute_loss(task.part, targets)
        else:
            self._communicator.send(hidden, self._stage_index + 1)


def train_stage_epochs(
    pipeline: PipelineSetup, learner: StageTrainer, start_epoch: int
) -> Iterator[tuple[int, int, dict[str, Any] | None]]:
    """Train one stage in the default process group, which contains all stages.

    Args:
        pipeline: The task and the split points.
        learner: This process's stage.
        start_epoch: The number of finished epochs.

    Yields:
        (epoch, batch, None) after each batch, and (epoch, batch, report) at the end of each epoch.

    Raises:
        WorkFailed: The loss is NaN or infinite.
        MissingRankError: Another stage exited or timed out.
    """
    config, examples = pipeline.config, _make_example_tensors(pipeline, learner)
    monitor = RankMonitor(learner.stage.number, config.stages)
    groups: MessageGroups = {}
    for epoch in (0, config.epochs - 1):
        groups |= create_message_groups(
            pipeline.get_routes(epoch), learner.device, config.silence_limit_s
        )
    baseline = None
    if config.strategy in BASELINE_STRATEGIES:
        from mlscale.interlock.training.baselines import BaselinePipelineStage

        baseline = BaselinePipelineStage(pipeline, learner, examples)
    for epoch in range(start_epoch, config.epochs):
        learner.begin_epoch(epoch)
        trace: list[TraceSpan] = []
        if baseline is not None:
            reports = baseline.train(epoch)
        else:
            communicator = StageCommunicator(pipeline, learner, epoch, examples, monitor, groups)
            runner = StageEpochRunner(pipeline, learner, epoch, communicator)
            reports, trace = runner.train(), runner.trace
        for batch, report in enumerate(reports):
            yield epoch, batch, None if report is None else {**report, "trace": trace}
    with monitor.watch():
        dist.all_reduce(torch.zeros(1))  # no rank exits while messages are in flight


def write_trace(directory: Path, stage_index: int, trace: Sequence[TraceSpan]) -> None:
    """Write a stage's timeline trace as JSON."""
    (directory / f"{stage_index}.json").write_text(json.dumps(trace), "utf-8")


def _make_example_tensors(pipeline: PipelineSetup, learner: StageTrainer) -> tuple[Tensor, Tensor]:
    """Return an example input and output of the stage for one micro-batch."""
    size = pipeline.config.batch // pipeline.config.micro_batches
    hidden, _ = pipeline.task.train.take(np.arange(size))
    hidden = inputs = pipeline.task.augment(hidden, torch.Generator())
    _, bodies = pipeline.build_network()
    with torch.no_grad():
        for body in bodies[: learner.stage.number + 1]:
            inputs, hidden = hidden, body.eval()(hidden)
    return inputs.to(learner.device), hidden.to(learner.device)
