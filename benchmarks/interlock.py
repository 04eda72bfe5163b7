"""How fast pipelines turn: measured in real processes, beside what `interlock plan` predicts.

Stages are padded by sleeps, so that two cores can show eight of them: a forward pass of a batch
takes `--unit` seconds, a backward pass twice that, a gradient that is only passed on as long as a
forward pass, a head 0.3 of it. GPipe and 1F1B are torch's own, padded alike, in the same run.

With `--rounds` two stages of a small GPT compute, without sleeps, beside one process that trains
all of it; strategies take turns.

    python benchmarks/interlock.py --stages 4,8 --micro-batches 1,4
    python benchmarks/interlock.py --rounds 5
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import multiprocessing
import tempfile
import time
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn

from mlscale.core.tasks.registry import make_task
from mlscale.core.tasks.text_models import ByteGPT
from mlscale.interlock.config import BASELINE_STRATEGIES, TrainConfig, get_strategy_name, reach_of
from mlscale.interlock.plan.simulation import pipeline_period, simulate
from mlscale.interlock.stage import Stage, take_gradients
from mlscale.interlock.training.learner import Learner, Pipeline
from mlscale.interlock.training.worker import train_stage_epochs

if TYPE_CHECKING:
    from torch import Tensor

HEAD = 0.3
WIDTH = 64
BATCHES, WARM_UP = 14, 5


class Sleeps(torch.autograd.Function):
    """Passes values on, taking its time forwards and twice that backwards."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        """Return the same values."""
        ctx.seconds = seconds
        time.sleep(seconds)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        """Return the same gradient."""
        time.sleep(2 * ctx.seconds)
        return gradients[0], None


class Padded(nn.Module):
    """A stage of an ordinary pipeline that takes its time."""

    def __init__(self, body: nn.Module, seconds: float) -> None:
        super().__init__()
        self.body, self.seconds = body, seconds

    def forward(self, x: Tensor) -> Tensor:
        """Return what the stage gives."""
        found: Tensor = Sleeps.apply(self.body(x), self.seconds)
        return found


class PaddedStage(Stage):
    """A stage that takes its time; `unit_s` is that of a forward pass of a micro-batch."""

    unit_s = 0.0

    def forward(self, part: int, inputs: Tensor) -> Tensor:
        """Return what the next stage takes."""
        time.sleep(self.unit_s)
        return super().forward(part, inputs)

    def learn_head(self, part: int, targets: Tensor) -> None:
        """Take the own loss."""
        time.sleep(HEAD * self.unit_s if self.head is not None else 0)
        super().learn_head(part, targets)

    def back(self, part: int, loss: int, gradient: Tensor | None = None) -> Tensor | None:
        """Take a loss's gradient through the stage."""
        time.sleep(self.unit_s * (2 if loss == self.route.training_loss else 1))
        return super().back(part, loss, gradient)


def make_layers(num: int) -> nn.Module:
    """Return a perceptron of so many layers on 8 x 8 digits."""
    between = [
        nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH), nn.ReLU())
        for _ in range(num - 1)
    ]
    return nn.Sequential(nn.Flatten(), *between, nn.Linear(WIDTH, 10))


def pipeline_of(config: TrainConfig, *, computes: bool) -> Pipeline:
    """Return two halves of a small GPT that compute, or small layers to be padded."""
    if computes:
        text = make_task("text-gpt", max_train=BATCHES * config.batch)
        return Pipeline(
            config, dataclasses.replace(text, build=partial(ByteGPT, 128, num_layers=4)), (3,)
        )
    digits = make_task("digits", max_train=BATCHES * config.batch)
    task = dataclasses.replace(digits, build=partial(make_layers, config.stages))
    return Pipeline(config, task, tuple(range(1, config.stages)))


def run_stage(number: int, config: TrainConfig, unit_s: float, meeting: str, sent: Any) -> None:
    """Train a stage and send when each batch ended, by the clock and in CPU time."""
    torch.set_num_threads(1)
    pipeline = pipeline_of(config, computes=not unit_s)
    learner = Learner(pipeline, number, None)
    dist.init_process_group(
        "gloo",
        init_method=f"file://{meeting}",
        rank=number,
        world_size=config.stages,
        timeout=timedelta(minutes=5),
    )
    if unit_s and config.strategy in BASELINE_STRATEGIES:
        learner.stage.body = Padded(learner.stage.body, unit_s)
    elif unit_s:
        learner.stage.__class__ = PaddedStage
        learner.stage.unit_s = unit_s  # type: ignore[attr-defined]
    reports = train_stage_epochs(pipeline, learner, 0)
    sent.put([(time.time(), time.process_time()) for *_, report in reports if report is None])
    dist.destroy_process_group()


def run_all(config: TrainConfig, sent: Any) -> None:
    """Train all stages in one process, and send the same."""
    torch.set_num_threads(1)
    pipeline = pipeline_of(config, computes=True)
    learners = [Learner(pipeline, number, None) for number in range(config.stages)]
    ends = []
    for batch in range(BATCHES):
        take_gradients([one.stage for one in learners], [learners[0].examples(0, batch, 0)])
        for learner in learners:
            learner.step(0, batch)
        ends.append((time.time(), time.process_time()))
    sent.put(ends)


def period_s(config: TrainConfig, unit_s: float) -> tuple[float, float, float]:
    """Return the time from batch to batch once the rhythm is steady.

    Beside it the CPU time of all stages, and of the one that takes the most: no pipeline turns
    faster, whatever else the machine does.
    """
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder:
        sent = context.Queue()
        meeting = str(Path(folder, "meeting"))
        processes = [
            context.Process(target=run_stage, args=(number, config, unit_s, meeting, sent))
            for number in range(config.stages)
        ]
        if config.engine == "one":
            processes = [context.Process(target=run_all, args=(config, sent))]
        for process in processes:
            process.start()
        ends = [sent.get(timeout=300) for _ in processes]
        for process in processes:
            process.join()
    whole = [max(stage[batch][0] for stage in ends) for batch in range(BATCHES)]
    used = [stage[-1][1] - stage[WARM_UP][1] for stage in ends]
    num = BATCHES - 1 - WARM_UP
    return (whole[-1] - whole[WARM_UP]) / num, sum(used) / num, max(used) / num


def compare_computing(num_rounds: int) -> None:
    """Print how long two stages of a small GPT take for a batch, strategy by strategy."""
    whole = TrainConfig(
        strategy="end-to-end", stages=2, batch=16, micro_batches=1, epochs=1, lr=0.01, engine="one"
    )
    settings = {"one process": whole}
    for name in ("local", "end-to-end", "gpipe", "1f1b"):
        settings[name] = dataclasses.replace(
            whole, strategy=name, micro_batches=4, engine="processes"
        )
    found: dict[str, list[tuple[float, float, float]]] = {name: [] for name in settings}
    for _ in range(num_rounds):
        for name, config in settings.items():
            found[name].append(period_s(config, 0))
    print("| strategy | ms | CPU ms | busier stage | speed over 1F1B | predicted |")
    print("| --- | ---: | ---: | ---: | --- | ---: |")
    for name, times in found.items():
        ratios = [other[0] / own[0] for own, other in zip(times, found["1f1b"], strict=True)]
        period = {"one process": 6.0, "local": simulate(2, 1, num_parts=4, head=HEAD).period}
        predicted = pipeline_period(2, 4) / period.get(name, pipeline_period(2, 4))
        wall, used, most = (1e3 * median(column) for column in zip(*times, strict=True))
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {name} | {wall:.0f} | {used:.0f} | {most:.0f} | {spread} | {predicted:.2f} |")


def main() -> None:
    """Print measured and predicted periods."""
    parser = argparse.ArgumentParser(description="How fast pipelines turn.")
    parser.add_argument("--stages", default="4,8")
    parser.add_argument("--micro-batches", default="1,4")
    parser.add_argument("--unit", type=float, default=0.1, help="seconds of a forward pass")
    parser.add_argument("--rounds", type=int, default=0, help="of two stages that compute")
    arguments = parser.parse_args()
    if arguments.rounds:
        compare_computing(arguments.rounds)
        return
    print("| stages | strategy | micro-batches | measured | predicted | ratio |")
    print("| ---: | --- | ---: | ---: | ---: | ---: |")
    for stages, parts in itertools.product(
        map(int, arguments.stages.split(",")), map(int, arguments.micro_batches.split(","))
    ):
        names = [get_strategy_name(reach, stages) for reach in (1, 2, 3, stages)] + ["gpipe"]
        names += ["1f1b"] if parts >= stages else []
        for name in names:
            config = TrainConfig(
                strategy=name, stages=stages, micro_batches=parts, batch=32, epochs=1, lr=0.01
            )
            measured = period_s(config, arguments.unit / parts)[0] / arguments.unit
            predicted = pipeline_period(stages, parts)
            if name not in BASELINE_STRATEGIES:
                reach = reach_of(name, stages)
                predicted = simulate(stages, reach, num_parts=parts, head=HEAD).period
            row = f"{measured:.2f} | {predicted:.2f} | {measured / predicted:.2f}"
            print(f"| {stages} | {name} | {parts} | {row} |", flush=True)


if __name__ == "__main__":
    main()
