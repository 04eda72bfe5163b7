"""Benchmark the step time of gossip against DDP's all-reduce, over gloo on one machine.

Run: python benchmarks/decentral.py [--ranks 2,4,8] [--params 1M,25M] [--rounds 7] [--steps 5]

There are three tables. Methods are interleaved within each round, and ratios are computed per
round.

step: forward, backward, optimizer step and averaging for an MLP with two hidden layers, with
batches of 16 random examples, SGD with momentum, and one thread per process. The baseline is
DistributedDataParallel with its default settings. It is compared with DDP with
`gradient_as_bucket_view`, which saves a copy, and with `Gossip` (adapt-then-combine) on each
topology. With two ranks, every method averages over all ranks. With more, gossip averages over
neighbors only. If there are more processes than cores, they share the cores.

exchange: only the averaging of one flat tensor of the same size, against dist.all_reduce. The last
column is the traffic ratio, d n / (2 (n - 1)), which a bandwidth-limited link would give. On one
machine, copying costs CPU time instead. decentral_link.py uses rate-limited links.

overhead: `Gossip` against a plain loop on a single rank, where it should cost nothing.
"""

from __future__ import annotations

import argparse
import faulthandler
import multiprocessing
import platform
import queue
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch._dynamo
import torch.distributed as dist
from helpers.measure import alternate, format_ratios
from helpers.tiny_mode import parse_arguments
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.exchange.doubling import count_sends_per_rank
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.plan.config import parse_parameter_count

GRAPHS = ("onepeer", "ring", "exp")
BASELINE_NAME = "DDP all-reduce"
BATCH_SIZE = 16
TIMEOUT_S = 240
NUM_FEATURES = 64

type StepFunction = Callable[[], None]
type TimesByMethod = dict[str, list[float]]
"""Each method's seconds per step in each round."""


def build_mlp(num_params: int) -> nn.Module:
    """Build an MLP with about `num_params` parameters, identical on all ranks."""
    torch.manual_seed(0)
    width = round((-NUM_FEATURES + (NUM_FEATURES**2 + 4 * num_params) ** 0.5) / 2)
    layers = [nn.Linear(NUM_FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(width, 10))


def make_training_step(
    model: nn.Module, step: StepFunction, zero_grad: StepFunction
) -> StepFunction:
    """Return a function that runs one training step."""
    x, y = torch.randn(BATCH_SIZE, NUM_FEATURES), torch.randint(10, (BATCH_SIZE,))

    def run_step() -> None:
        zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        step()

    return run_step


def make_sgd(model: nn.Module) -> torch.optim.Optimizer:
    """Build the optimizer that all methods use."""
    return torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)


def make_plain_step(num_params: int) -> StepFunction:
    """Return a training step without communication."""
    model = build_mlp(num_params)
    optimizer = make_sgd(model)
    return make_training_step(model, optimizer.step, optimizer.zero_grad)


def make_ddp_step(num_params: int, *, bucket_views: bool = False) -> StepFunction:
    """Return a training step with DistributedDataParallel."""
    model = DistributedDataParallel(build_mlp(num_params), gradient_as_bucket_view=bucket_views)
    optimizer = make_sgd(model)
    return make_training_step(model, optimizer.step, optimizer.zero_grad)


def make_gossip_step(num_params: int, graph: str, algorithm: str = "atc") -> StepFunction:
    """Return a training step with `Gossip`."""
    model = build_mlp(num_params)
    optimizer = make_sgd(model)
    wrapper = Gossip(model, optimizer, graph=graph, algorithm=algorithm)
    return make_training_step(model, wrapper.step, optimizer.zero_grad)


def make_gossip_exchange(num_params: int, graph: str) -> StepFunction:
    """Return a function that runs one gossip round on a flat tensor."""
    x_P = torch.randn(num_params)
    mixer = make_mixer(
        x_P.device, dist.get_rank(), dist.get_world_size(), make_world_graph(graph).at
    )
    steps = iter(range(10**9))

    def run_exchange() -> None:
        mixer.start(x_P, next(steps))(into=x_P)

    return run_exchange


def make_world_graph(name: str) -> Any:
    """Build a topology for the current world size."""
    return make_graph(name, dist.get_world_size())


def make_all_reduce_exchange(num_params: int) -> StepFunction:
    """Return a function that averages a flat tensor with all-reduce."""
    x_P = torch.zeros(num_params)

    def run_exchange() -> None:
        dist.all_reduce(x_P)
        x_P.div_(dist.get_world_size())

    return run_exchange


def build_step_methods(num_params: int) -> dict[str, StepFunction]:
    """Return the methods of the "step" table."""
    return {
        BASELINE_NAME: make_ddp_step(num_params),
        "DDP, bucket views": make_ddp_step(num_params, bucket_views=True),
        **{name: make_gossip_step(num_params, name) for name in GRAPHS},
    }


def build_exchange_methods(num_params: int) -> dict[str, StepFunction]:
    """Return the methods of the "exchange" table."""
    return {"all-reduce": make_all_reduce_exchange(num_params)} | {
        name: make_gossip_exchange(num_params, name) for name in GRAPHS
    }


def build_overhead_methods(num_params: int) -> dict[str, StepFunction]:
    """Return the methods of the "overhead" table."""
    return {
        "plain loop": make_plain_step(num_params),
        "Gossip atc": make_gossip_step(num_params, "exp"),
        "Gossip awc": make_gossip_step(num_params, "exp", "awc"),
    }


TABLES: dict[str, Callable[[int], dict[str, StepFunction]]] = {
    "step": build_step_methods,
    "exchange": build_exchange_methods,
    "overhead": build_overhead_methods,
}


def time_methods(methods: dict[str, StepFunction], rounds: int, steps: int) -> TimesByMethod:
    """Measure each method's seconds per step in each round."""
    for method in methods.values():
        method()
        method()

    def time_steps(method: StepFunction) -> float:
        dist.barrier()
        start_s = time.perf_counter()
        for _ in range(steps):
            method()
        dist.barrier()
        return (time.perf_counter() - start_s) / steps

    return alternate({name: partial(time_steps, step) for name, step in methods.items()}, rounds)


def run_rank(
    rank: int, size: int, rendezvous: str, table: str, settings: dict[str, int], results: Any
) -> None:
    """Run one rank of a measurement. Rank 0 puts its times in the results queue."""
    torch.set_num_threads(1)
    faulthandler.dump_traceback_later(TIMEOUT_S - 20)
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=size)
    methods = TABLES[table](settings["params"])
    times = time_methods(methods, settings["rounds"], settings["steps"])
    if rank == 0:
        results.put(times)
    dist.destroy_process_group()


def measure_table(table: str, size: int, **settings: int) -> TimesByMethod:
    """Measure one table with `size` processes."""
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    with tempfile.TemporaryDirectory() as directory:
        rendezvous = str(Path(directory, "rendezvous"))
        ranks = [
            context.Process(
                target=run_rank, args=(rank, size, rendezvous, table, settings, results)
            )
            for rank in range(size)
        ]
        for process in ranks:
            process.start()
        try:
            times: TimesByMethod = results.get(timeout=TIMEOUT_S)
        except queue.Empty:
            sys.exit(f"no result after {TIMEOUT_S} s; see each rank's stack trace above")
        finally:
            for process in ranks:
                process.join(10)
                process.kill()
    return times


def format_rows(times: TimesByMethod, traffic_ratios: dict[str, float]) -> list[str]:
    """Format Markdown table rows, with ratios relative to the first method."""
    base = next(iter(times.values()))
    lines = []
    for name, method_times in times.items():
        ratio = format_ratios(method_times, base)
        traffic = f"{traffic_ratios[name]:.2f}" if name in traffic_ratios else "-"
        lines.append(
            f"| {name} | {1e3 * statistics.median(method_times):.1f} | {ratio} | {traffic} |"
        )
    return lines


def compute_traffic_ratios(size: int) -> dict[str, float]:
    """Return each topology's traffic relative to all-reduce."""
    ratios = {}
    for name in GRAPHS if size > 1 else ():
        graph = make_graph(name, size)
        sends = sum(count_sends_per_rank(graph.at(step)) for step in range(graph.period or 1))
        mean = sends / (graph.period or 1)
        ratios[name] = mean / count_all_reduce_bytes(1, size)
    return ratios


def main() -> None:
    """Run the benchmarks and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", default="2,4,8")
    parser.add_argument("--params", default="1M,25M")
    parser.add_argument("--tables", default=",".join(TABLES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--steps", type=int, default=5)
    args = parse_arguments(parser, ranks="2", params="10k", rounds=1, steps=1)
    print(f"Python {platform.python_version()}, torch {torch.__version__}, {platform.machine()}")
    for table in args.tables.split(","):
        for size in [1] if table == "overhead" else map(int, args.ranks.split(",")):
            for params in args.params.split(","):
                times = measure_table(
                    table,
                    size,
                    params=parse_parameter_count(params),
                    rounds=args.rounds,
                    steps=args.steps,
                )
                print(f"\n{table}, {size} ranks, {params} parameters, {args.rounds} rounds\n")
                print("| method | ms, median | ratio, median (min to max) | bytes |")
                print("| --- | ---: | ---: | ---: |")
                print("\n".join(format_rows(times, compute_traffic_ratios(size))))
                sys.stdout.flush()


if __name__ == "__main__":
    main()
