"""What it costs to measure gradient noise: steps with and without, in turns, in one process.

Both take the same micro-batches with `Batching`; the one measures each, the other never. CPU time
of the whole step: forward, backward, optimizer and measurement. The model is a small GPT on bytes.

    python benchmarks/batching.py --rounds 7
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import TYPE_CHECKING

import torch

from mlscale.batching.controllers.schedules import Fixed
from mlscale.batching.loop import Batching
from mlscale.core.tasks.registry import make_task

if TYPE_CHECKING:
    from mlscale.core.tasks.base import Task

PARTS = 4


def make_step(task: Task, micro_batch: int, *, measures: bool, every: int = 1) -> Batching:
    """Return what steps a new model."""
    model = task.make_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    return Batching(
        model,
        optimizer,
        controller=Fixed(measures=measures),
        micro_batch=micro_batch,
        first_batch=PARTS * micro_batch,
        measure_every=every,
    )


def cpu_s(task: Task, batching: Batching, micro_batch: int, steps: int) -> float:
    """Return the CPU time of some steps."""
    x, y = task.train.take(torch.arange(micro_batch).numpy())
    began_s = time.process_time()
    for _ in range(steps * PARTS):
        task.loss(batching._model(x), y).backward()  # type: ignore[no-untyped-call]
        batching.step()
    return time.process_time() - began_s


def main() -> None:
    """Print how much longer steps take that are measured."""
    parser = argparse.ArgumentParser(description="What measuring gradient noise costs.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--steps", type=int, default=4)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    task = make_task("text-gpt", max_train=64)
    print(f"{sum(one.numel() for one in task.make_model(0).parameters()):,} parameters")
    for micro_batch in (1, 4, 16):
        for every in (1, 10):
            plain = make_step(task, micro_batch, measures=False)
            measured = make_step(task, micro_batch, measures=True, every=every)
            steps = max(arguments.steps, every) if micro_batch < 16 or every == 1 else every
            ratios = []
            for round_ in range(arguments.rounds + 1):
                pair = [plain, measured] if round_ % 2 else [measured, plain]
                taken = {one: cpu_s(task, one, micro_batch, steps) for one in pair}
                ratios.append(taken[measured] / taken[plain])
            low, *_, high = sorted(ratios[1:])
            print(
                f"micro-batches of {micro_batch:2}, measured every {every:2} steps: "
                f"{statistics.median(ratios[1:]):.3f} ({low:.3f} to {high:.3f})",
                flush=True,
            )


if __name__ == "__main__":
    main()
