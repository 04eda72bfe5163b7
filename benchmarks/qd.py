"""MAP-Elites on the planar arm against pyribs, and what the quadruped's time is spent on.

Run: pip install ribs && python benchmarks/qd.py [--batches 64,1024] [--rounds 5] [--evaluations 1M]

Both contenders run in this process, in turns within a round, and ratios are taken within a round.
They share the evaluation function, the first batch, 64 x 64 cells, float32, the variation iso+line
with 0.01 and 0.2, and one thread. What is counted is the CPU time of the whole loop: proposing,
evaluating and adding, without the first generation. On a CUDA device there are rows for mlscale
there too, by wall time.

The second table is the share of the quadruped's CPU time that MuJoCo takes.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import TYPE_CHECKING

import torch

from mlscale.rl.qd.config import RunConfig, quadruped
from mlscale.rl.qd.run import make_evolution
from mlscale.rl.qd.tasks.arm import Arm
from mlscale.rl.robots.physics import CpuPhysics

if TYPE_CHECKING:
    from collections.abc import Callable

SIDE, ISO, LINE = 64, 0.01, 0.2


def ours(batch: int, evaluations: int, seed: int, device: str = "cpu") -> tuple[float, float]:
    """Return the seconds and the QD-score of mlscale."""
    config = RunConfig(batch=batch, evaluations=evaluations, seed=seed)
    evolution = make_evolution(config, device)
    evolution.advance()
    clock = time.process_time if device == "cpu" else time.perf_counter
    began = clock()
    while evolution.step < evaluations:
        evolution.advance()
    score = evolution.archive.qd_score(-1.0)  # waits for a GPU
    return clock() - began, score


def theirs(batch: int, evaluations: int, seed: int) -> tuple[float, float]:
    """Return the same of pyribs."""
    from ribs.archives import GridArchive
    from ribs.emitters import IsoLineEmitter
    from ribs.schedulers import Scheduler

    task = Arm()
    archive = GridArchive(
        solution_dim=task.num_genes,
        dims=(SIDE, SIDE),
        ranges=[(0, 1)] * 2,
        qd_score_offset=-1.0,
        dtype="float32",
        seed=seed,
    )
    first = task.sample(batch, torch.Generator().manual_seed(seed)).numpy()
    emitter = IsoLineEmitter(
        archive,
        iso_sigma=ISO,
        line_sigma=LINE,
        initial_solutions=first,
        batch_size=batch,
        lower_bounds=[0.0] * task.num_genes,
        upper_bounds=[1.0] * task.num_genes,
        seed=seed,
    )
    scheduler = Scheduler(archive, [emitter])
    num, began = 0, 0.0
    while num < evaluations:
        fitness, hands = task.evaluate(torch.from_numpy(scheduler.ask()))
        scheduler.tell(fitness.numpy(), hands.numpy())
        began = began or time.process_time()
        num += batch
    return time.process_time() - began, float(archive.stats.qd_score)


def compare(batches: list[int], rounds: int, evaluations: int) -> None:
    """Print speed and score of both at each batch size."""
    print("| batch | mlscale, M/s | pyribs, M/s | ratio, median (min to max) | QD-scores |")
    print("| ---: | ---: | ---: | --- | --- |")
    for batch in batches:
        num = evaluations // batch * batch
        for contender in (ours, theirs):  # pyribs compiles code at first
            contender(batch, 3 * batch, 0)
        pairs = [(ours(batch, num, k), theirs(batch, num, k)) for k in range(rounds)]
        ratios = [their[0] / own[0] for own, their in pairs]
        speeds = [
            statistics.median((num - batch) / pair[side][0] / 1e6 for pair in pairs)
            for side in (0, 1)
        ]
        scores = [statistics.mean(pair[side][1] for pair in pairs) for side in (0, 1)]
        print(
            f"| {batch:,} | {speeds[0]:.2f} | {speeds[1]:.2f} | {statistics.median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f}) | {scores[0]:,.0f}, {scores[1]:,.0f} |",
            flush=True,
        )
        if torch.cuda.is_available():
            times = [ours(batch, num, k, "cuda")[0] for k in range(rounds)]
            speed = (num - batch) / statistics.median(times) / 1e6
            print(f"| {batch:,} on CUDA | {speed:.2f} (wall time) | | | |", flush=True)


def physics_share(generations: int) -> None:
    """Print how much of the quadruped's time is physics."""
    spent = 0.0

    def timed(step: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def run(*arguments: object) -> torch.Tensor:
            nonlocal spent
            began = time.process_time()
            found = step(*arguments)
            spent += time.process_time() - began
            return found

        return run

    config = quadruped()
    evolution = make_evolution(config, "cpu")
    evolution.advance()
    CpuPhysics.step = timed(CpuPhysics.step)  # type: ignore[method-assign]
    began = time.process_time()
    for _ in range(generations):
        evolution.advance()
    whole = time.process_time() - began
    rate = generations * config.batch / whole
    print(f"\nquadruped: {rate:,.0f} evaluations per CPU second, {spent / whole:.0%} in physics")


def main() -> None:
    """Measure what the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--batches", default="64,1024,4096,16384,131072")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--evaluations", type=int, default=1_048_576)
    parser.add_argument("--generations", type=int, default=2, help="of the quadruped; 0 for none")
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.rounds:
        compare([int(one) for one in given.batches.split(",")], given.rounds, given.evaluations)
    if given.generations:
        physics_share(given.generations)


if __name__ == "__main__":
    main()
