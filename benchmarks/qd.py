"""Benchmark MAP-Elites on the planar arm against pyribs, and profile the quadruped task.

Run: pip install ribs && python benchmarks/qd.py [--batches 64,1024] [--rounds 5]

Both libraries run in this process, interleaved within each round, and ratios are computed per
round. They share the evaluation function, the initial population, a 64 x 64 grid, float32,
Iso+LineDD variation (sigmas 0.01 and 0.2) and one thread. The measurement is the CPU time of the
whole ask/evaluate/tell loop, excluding the first generation. If CUDA is available, extra rows
report mlscale's wall time on the GPU.

The last line is the fraction of the quadruped task's CPU time spent in MuJoCo.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import TYPE_CHECKING

import torch

from mlscale.rl.qd.run_config import RunConfig, make_quadruped_preset
from mlscale.rl.qd.run import make_search_loop
from mlscale.rl.qd.tasks.arm import ArmTask
from mlscale.rl.robots.physics import CpuPhysics

if TYPE_CHECKING:
    from collections.abc import Callable

GRID_SIZE, ISO_SIGMA, LINE_SIGMA = 64, 0.01, 0.2


def time_mlscale(
    batch: int, evaluations: int, seed: int, device: str = "cpu"
) -> tuple[float, float]:
    """Run MAP-Elites with mlscale and return the elapsed seconds and the QD-score."""
    config = RunConfig(batch=batch, evaluations=evaluations, seed=seed)
    evolution = make_search_loop(config, device)
    evolution.advance()
    clock = time.process_time if device == "cpu" else time.perf_counter
    start = clock()
    while evolution.step < evaluations:
        evolution.advance()
    score = evolution.archive.qd_score(-1.0)  # synchronizes the GPU
    return clock() - start, score


def time_pyribs(batch: int, evaluations: int, seed: int) -> tuple[float, float]:
    """Run MAP-Elites with pyribs and return the elapsed seconds and the QD-score."""
    from ribs.archives import GridArchive
    from ribs.emitters import IsoLineEmitter
    from ribs.schedulers import Scheduler

    task = ArmTask()
    archive = GridArchive(
        solution_dim=task.num_genes,
        dims=(GRID_SIZE, GRID_SIZE),
        ranges=[(0, 1)] * 2,
        qd_score_offset=-1.0,
        dtype="float32",
        seed=seed,
    )
    first = task.sample(batch, torch.Generator().manual_seed(seed)).numpy()
    emitter = IsoLineEmitter(
        archive,
        iso_sigma=ISO_SIGMA,
        line_sigma=LINE_SIGMA,
        initial_solutions=first,
        batch_size=batch,
        lower_bounds=[0.0] * task.num_genes,
        upper_bounds=[1.0] * task.num_genes,
        seed=seed,
    )
    scheduler = Scheduler(archive, [emitter])
    num, start = 0, 0.0
    while num < evaluations:
        fitness, hands = task.evaluate(torch.from_numpy(scheduler.ask()))
        scheduler.tell(fitness.numpy(), hands.numpy())
        start = start or time.process_time()
        num += batch
    return time.process_time() - start, float(archive.stats.qd_score)


def compare(batches: list[int], rounds: int, evaluations: int) -> None:
    """Print the throughput and QD-score of both libraries at each batch size."""
    print("| batch | mlscale, M/s | pyribs, M/s | ratio, median (min to max) | QD-scores |")
    print("| ---: | ---: | ---: | --- | --- |")
    for batch in batches:
        num = evaluations // batch * batch
        for benchmark in (time_mlscale, time_pyribs):  # warm up; pyribs JIT-compiles on first use
            benchmark(batch, 3 * batch, 0)
        pairs = [(time_mlscale(batch, num, k), time_pyribs(batch, num, k)) for k in range(rounds)]
        ratios = [pyribs[0] / mlscale[0] for mlscale, pyribs in pairs]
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
            times = [time_mlscale(batch, num, k, "cuda")[0] for k in range(rounds)]
            speed = (num - batch) / statistics.median(times) / 1e6
            print(f"| {batch:,} on CUDA | {speed:.2f} (wall time) | | | |", flush=True)


def profile_quadruped_physics(generations: int) -> None:
    """Print the fraction of the quadruped task's CPU time that is spent in physics."""
    spent = 0.0

    def timed(step: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def run(*arguments: object) -> torch.Tensor:
            nonlocal spent
            start = time.process_time()
            result = step(*arguments)
            spent += time.process_time() - start
            return result

        return run

    config = make_quadruped_preset()
    evolution = make_search_loop(config, "cpu")
    evolution.advance()
    CpuPhysics.step = timed(CpuPhysics.step)  # type: ignore[method-assign]
    start = time.process_time()
    for _ in range(generations):
        evolution.advance()
    total = time.process_time() - start
    rate = generations * config.batch / total
    print(f"\nquadruped: {rate:,.0f} evaluations per CPU second, {spent / total:.0%} in physics")


def main() -> None:
    """Run the benchmarks selected on the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--batches", default="64,1024,4096,16384,131072")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--evaluations", type=int, default=1_048_576)
    parser.add_argument(
        "--generations",
        type=int,
        default=2,
        help="Number of quadruped generations to profile; 0 skips the profile.",
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.rounds:
        compare([int(size) for size in args.batches.split(",")], args.rounds, args.evaluations)
    if args.generations:
        profile_quadruped_physics(args.generations)


if __name__ == "__main__":
    main()
