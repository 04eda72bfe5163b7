"""A stage in a process of its own: computes what is ready, while threads receive what comes."""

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
from mlscale.interlock.config import PIPELINES
from mlscale.interlock.schedule import Task, Worker, arriving, first_task, follow_ups

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from torch import Tensor

    from mlscale.interlock.routing import Route
    from mlscale.interlock.training.learner import Learner, Pipeline

AHEAD = 2
"""Batches that a stage may have sent before the next one takes them."""
TRACED = 3
"""Batches at an epoch's end whose tasks are noted."""

Arrival = tuple[Task, "Tensor"]
Span = tuple[str, float, float]
"""Kind of task, begin and end in seconds."""
Groups = dict[tuple[int, int, int], "dist.ProcessGroup"]
"""By sender, receiver and loss (-1 of activations), where messages need groups of their own."""


def groups_of(table: Sequence[Route], device: str, timeout_s: float = 600.0) -> Groups:
    """Return a group for each kind of message; {} for gloo, which tells them apart by tags.

    NCCL has no tags, and two stages that sent to each other in one group would wait for ever. All
    ranks make all groups, in the same order.

    Args:
        table: What each stage does.
        device: Where stages compute.
        timeout_s: Timeout of the groups, which do not inherit that of the default group.
    """
    if not device.startswith("cuda"):
        return {}
    kinds = [
        kind
        for stage, route in enumerate(table[1:], start=1)
        for kind in [(stage - 1, stage, -1), *((stage, stage - 1, one) for one in route.passes)]
    ]
    timeout = timedelta(seconds=timeout_s)
    return {
        kind: dist.new_group(sorted(kind[:2]), backend="nccl", timeout=timeout) for kind in kinds
    }


class Talking:
    """Sends to the neighbors and receives from them, for an epoch.

    A receive of NCCL that waits holds a part of the GPU. So a word goes ahead over gloo, and values
    are received when they are on their way.

    Args:
        pipeline: What all stages have in common.
        learner: The own stage.
        epoch: Which.
        examples: Of a micro-batch's inputs and outputs, for their shapes.
        monitor: Finds out who is missing.
        groups: Of `groups_of`.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        learner: Learner,
        epoch: int,
        examples: tuple[Tensor, Tensor],
        monitor: RankMonitor,
        groups: Groups,
    ) -> None:
        self._monitor, self._groups = monitor, groups
        self._num_parts = pipeline.config.micro_batches
        self._num_batches = pipeline.num_batches
        self._table, self._number = pipeline.table(epoch), learner.stage.number
        self._arrived: queue.SimpleQueue[Arrival | WorkFailed] = queue.SimpleQueue()
        self._sent: list[tuple[dist.Work | None, Tensor]] = []
        self.bytes_sent, self.waited_s = 0, 0.0
        route = self._table[self._number]
        sources = [(self._number + 1, loss, examples[1]) for loss in route.receives]
        if self._number:
            sources.append((self._number - 1, -1, examples[0]))
        self._threads = [
            threading.Thread(target=self._receive, args=source, daemon=True) for source in sources
        ]
        for thread in self._threads:
            thread.start()

    def _receive(self, peer: int, loss: int, example: Tensor) -> None:
        """Take every message of one kind, which come in order."""
        group, tag = self._groups.get((peer, self._number, loss)), loss + 1
        if example.is_cuda:
            torch.cuda.set_device(example.device)  # each thread has its own
        for batch in range(self._num_batches):
            for part in range(self._num_parts):
                values = torch.empty_like(example)
                try:
                    if group is not None:
                        dist.recv(torch.empty(1), peer, tag=tag)
                    dist.recv(values, peer, group, tag)
                except RuntimeError as error:
                    self._arrived.put(self._monitor.missing(error, peer))
                    return
                task = arriving(batch, part, loss, self._table[self._number])
                self._arrived.put((task, values))

    def take(self, *, waits: bool) -> Iterator[Arrival]:
        """Yield what has come; wait for something where nothing else can be done.

        Raises:
            MissingRankError: A neighbor is gone or late.
        """
        while True:
            try:
                began_s = time.perf_counter()
                found = self._arrived.get(block=waits)
                self.waited_s += time.perf_counter() - began_s if waits else 0.0
            except queue.Empty:
                return
            if isinstance(found, WorkFailed):
                raise found
            yield found
            waits = False

    def send(self, values: Tensor, peer: int, loss: int = -1) -> None:
        """Send without waiting, unless the other stage is far behind."""
        group, tag, values = (
            self._groups.get((self._number, peer, loss)),
            loss + 1,
            values.contiguous(),
        )
        self.bytes_sent += values.nbytes
        try:
            if group is not None:
                word = torch.zeros(1)
                self._sent.append((dist.isend(word, peer, tag=tag), word))
            self._sent.append((dist.isend(values, peer, group, tag), values))
            while len(self._sent) > AHEAD * self._num_parts * (len(self._threads) + 1):
                self._wait(self._sent.pop(0)[0])
        except RuntimeError as error:
            raise self._monitor.missing(error, peer) from None

    def _wait(self, work: dist.Work | None) -> None:
        if work is not None:
            began_s = time.perf_counter()
            work.wait()
            self.waited_s += time.perf_counter() - began_s

    def end(self) -> None:
        """Wait for everything that is under way."""
        with self._monitor.watching():
            for work, _ in self._sent:
                self._wait(work)
        for thread in self._threads:
            thread.join()


class StageEpoch:
    """A stage's way through an epoch.

    Args:
        pipeline: What all stages have in common.
        learner: The own stage.
        epoch: Which.
        talking: With the neighbors.
    """

    def __init__(self, pipeline: Pipeline, learner: Learner, epoch: int, talking: Talking) -> None:
        self._pipeline, self._learner, self._epoch = pipeline, learner, epoch
        self._talking, self._table = talking, pipeline.table(epoch)
        self._stage, self._number = learner.stage, learner.stage.number
        self._worker = Worker(learner.stage.route)
        self._values: dict[Task, Tensor] = {}
        self._targets: dict[int, Tensor] = {}
        self._held: dict[int, Task] = {}
        self.trace: list[Span] = []
        """Of the last batches."""

    def train(self) -> Iterator[dict[str, Any] | None]:
        """Train; yield None after each batch, and a report at the end."""
        worker, num_parts = self._worker, self._pipeline.config.micro_batches
        began_s, losses = time.perf_counter(), []
        for batch in range(self._pipeline.num_batches):
            for part in range(0 if self._number else num_parts):
                worker.offer(first_task(batch, part))
            while worker.batch == batch:
                self._take_what_came()
                if worker.ready:
                    self._do(heapq.heappop(worker.ready))
            losses.append(self._learner.step(self._epoch, batch))
            yield None
        self._talking.end()
        seconds = time.perf_counter() - began_s
        yield {
            "loss": sum(losses) / len(losses) if self._stage.route.has_loss else None,
            "seconds": seconds,
            # A GPU computes after the process has told it to, so that a clock here says little.
            "busy": None if self._learner.device != "cpu" else 1 - self._talking.waited_s / seconds,
            "bytes_sent": self._talking.bytes_sent,
        }

    def _take_what_came(self) -> None:
        for task, values in self._talking.take(waits=not self._worker.ready):
            self._values[task] = values
            self._worker.offer(task)

    def _do(self, task: Task) -> None:
        """Compute a task, and note what can be done after it."""
        if task.kind == "weights" and not self._worker.may_end(task):
            self._held[task.part] = task
            return
        began_s = time.time()  # the same clock in all processes
        if task.kind == "forward":
            self._forward(task)
        elif task.kind == "head":
            self._stage.learn_head(task.part, self._targets[task.part])
        else:
            back = self._stage.back(task.part, task.loss, self._values.pop(task, None))
            if back is not None:
                self._talking.send(back, self._number - 1, task.loss)
            if task.kind == "weights":
                self._worker.end_part(self._pipeline.config.micro_batches)
            else:
                self._worker.note_passed(task)
            if self._worker.num_ended in self._held:
                self._worker.offer(self._held.pop(self._worker.num_ended))
        if task.batch >= self._pipeline.num_batches - TRACED:
            self.trace.append((task.kind, began_s, time.time()))
        for other, follow_up in follow_ups(task, self._number, self._table):
            if other == self._number:
                self._worker.offer(follow_up)

    def _forward(self, task: Task) -> None:
        inputs, targets = self._learner.examples(self._epoch, task.batch, task.part)
        self._targets[task.part] = targets
        if self._number:
            inputs = self._values.pop(task)
        hidden = self._stage.forward(task.part, inputs)
        if self._stage.route.is_last:
            self._stage.learn_head(task.part, targets)
        else:
            self._talking.send(hidden, self._number + 1)


def stage_epochs(
    pipeline: Pipeline, learner: Learner, first: int
) -> Iterator[tuple[int, int, dict[str, Any] | None]]:
    """Train a stage beside the others, in a process group of all of them.

    Args:
        pipeline: What all stages have in common.
        learner: The own stage.
        first: Epochs that are done.

    Yields:
        Epoch and batch after each batch; once more at an epoch's end, with a report of it.

    Raises:
        WorkFailed: A loss is no finite number.
        MissingRankError: Another stage is gone or late.
    """
    config, examples = pipeline.config, _examples(pipeline, learner)
    monitor = RankMonitor(learner.stage.number, config.stages)
    groups: Groups = {}
    for epoch in (0, config.epochs - 1):
        groups |= groups_of(pipeline.table(epoch), learner.device, config.silence_limit_s)
    ordinary = None
    if config.strategy in PIPELINES:
        from mlscale.interlock.training.baselines import OrdinaryPipeline

        ordinary = OrdinaryPipeline(pipeline, learner, examples)
    for epoch in range(first, config.epochs):
        learner.begin_epoch(epoch)
        trace: list[Span] = []
        if ordinary is not None:
            reports = ordinary.train(epoch)
        else:
            talking = Talking(pipeline, learner, epoch, examples, monitor, groups)
            trained = StageEpoch(pipeline, learner, epoch, talking)
            reports, trace = trained.train(), trained.trace
        for batch, report in enumerate(reports):
            yield epoch, batch, None if report is None else {**report, "trace": trace}
    with monitor.watching():
        dist.all_reduce(torch.zeros(1))  # nobody leaves while others still talk


def write_trace(folder: Path, number: int, trace: Sequence[Span]) -> None:
    """Keep what a stage computed last."""
    (folder / f"{number}.json").write_text(json.dumps(trace), "utf-8")


def _examples(pipeline: Pipeline, learner: Learner) -> tuple[Tensor, Tensor]:
    """Return what goes into a stage and comes out of it for a micro-batch."""
    size = pipeline.config.batch // pipeline.config.micro_batches
    hidden, _ = pipeline.task.train.take(np.arange(size))
    hidden = inputs = pipeline.task.augment(hidden, torch.Generator())
    _, bodies = pipeline.network()
    with torch.no_grad():
        for body in bodies[: learner.stage.number + 1]:
            inputs, hidden = hidden, body.eval()(hidden)
    return inputs.to(learner.device), hidden.to(learner.device)
