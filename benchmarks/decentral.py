"""Time of a step: decentralized training against DDP's all-reduce, over gloo on one machine.

Run: python benchmarks/decentral.py [--ranks 2,4,8] [--params 1M,25M] [--rounds 7] [--steps 5]

Three tables, each with all contenders in turns within a round and ratios within a round:

step: forward, backward, optimizer and averaging of a perceptron with two hidden layers, batches of
16 random examples, SGD with momentum, one thread a process. The peer is torch's
DistributedDataParallel with its default buckets; mlscale's contenders are `Gossip` (adapt, then
combine) on each graph. More processes than cores take turns on them.

exchange: averaging alone, of as many values in one flat tensor, against dist.all_reduce of the same
tensor. The last column is the share of bytes, d n / (2 (n - 1)): what a wire alone would give. On
one machine there is no wire, and copying costs CPU time; decentral_link.py has one.

overhead: one rank, `Gossip` against the plain loop. What averages nothing should cost nothing.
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
from pathlib import Path
from typing import Any, TypeAlias

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from mlscale.decentral.exchange.costs import count_all_reduce_bytes
from mlscale.decentral.exchange.doubling import count_sends_per_rank
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.plan.config import parse_parameter_count

GRAPHS = ("onepeer", "ring", "exp")
PEER = "DDP all-reduce"
BATCH = 16
PATIENCE_S = 240
FEATURES = 64

Act: TypeAlias = Callable[[], None]
Times: TypeAlias = dict[str, list[float]]
"""Seconds of a contender in each round."""


def perceptron(num_params: int) -> nn.Module:
    """Return a network of about so many parameters, the same on all ranks."""
    torch.manual_seed(0)
    width = round((-FEATURES + (FEATURES**2 + 4 * num_params) ** 0.5) / 2)
    layers = [nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(width, 10))


def stepping(model: nn.Module, step: Act, zero: Act) -> Act:
    """Return what takes a training step."""
    x, y = torch.randn(BATCH, FEATURES), torch.randint(10, (BATCH,))

    def act() -> None:
        zero()
        nn.functional.cross_entropy(model(x), y).backward()
        step()

    return act


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    """Return the optimizer that all use."""
    return torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)


def plain(num_params: int) -> Act:
    """Return a step of the plain loop."""
    model = perceptron(num_params)
    optimizer = sgd(model)
    return stepping(model, optimizer.step, optimizer.zero_grad)


def ddp(num_params: int) -> Act:
    """Return a step of DistributedDataParallel."""
    model = DistributedDataParallel(perceptron(num_params))
    optimizer = sgd(model)
    return stepping(model, optimizer.step, optimizer.zero_grad)


def gossip(num_params: int, graph: str, algorithm: str = "atc") -> Act:
    """Return a step of `Gossip`."""
    model = perceptron(num_params)
    optimizer = sgd(model)
    made = Gossip(model, optimizer, graph=graph, algorithm=algorithm)
    return stepping(model, made.step, optimizer.zero_grad)


def exchange(num_params: int, graph: str) -> Act:
    """Return a round of averaging of a flat tensor."""
    x_P = torch.randn(num_params)
    mixer = make_mixer(x_P.device, dist.get_rank(), dist.get_world_size(), made_graph(graph).at)
    steps = iter(range(10**9))

    def act() -> None:
        mixer.start(x_P, next(steps))(into=x_P)

    return act


def made_graph(name: str) -> Any:
    """Return the graph among all processes."""
    return make_graph(name, dist.get_world_size())


def all_reduce(num_params: int) -> Act:
    """Return an all-reduce of a flat tensor."""
    x_P = torch.zeros(num_params)

    def act() -> None:
        dist.all_reduce(x_P)
        x_P.div_(dist.get_world_size())

    return act


def step_contenders(num_params: int) -> dict[str, Act]:
    """Return who steps."""
    return {PEER: ddp(num_params)} | {name: gossip(num_params, name) for name in GRAPHS}


def exchange_contenders(num_params: int) -> dict[str, Act]:
    """Return who averages."""
    return {"all-reduce": all_reduce(num_params)} | {
        name: exchange(num_params, name) for name in GRAPHS
    }


def overhead_contenders(num_params: int) -> dict[str, Act]:
    """Return who trains alone."""
    return {
        "plain loop": plain(num_params),
        "Gossip atc": gossip(num_params, "exp"),
        "Gossip awc": gossip(num_params, "exp", "awc"),
    }


TABLES: dict[str, Callable[[int], dict[str, Act]]] = {
    "step": step_contenders,
    "exchange": exchange_contenders,
    "overhead": overhead_contenders,
}


def timed(contenders: dict[str, Act], rounds: int, steps: int) -> Times:
    """Return the seconds of a step of each contender in each round."""
    for act in contenders.values():
        act()
        act()
    times: Times = {name: [] for name in contenders}
    for number in range(rounds):
        order = list(contenders.items())
        for name, act in order if number % 2 else reversed(order):
            dist.barrier()
            began_s = time.perf_counter()
            for _ in range(steps):
                act()
            dist.barrier()
            times[name].append((time.perf_counter() - began_s) / steps)
    return times


def work(
    rank: int, size: int, meeting: str, table: str, settings: dict[str, int], results: Any
) -> None:
    """Be one rank of a measurement, and put rank 0's times where the caller reads them."""
    torch.set_num_threads(1)
    faulthandler.dump_traceback_later(PATIENCE_S - 20)
    dist.init_process_group("gloo", init_method=f"file://{meeting}", rank=rank, world_size=size)
    contenders = TABLES[table](settings["params"])
    times = timed(contenders, settings["rounds"], settings["steps"])
    if rank == 0:
        results.put(times)
    dist.destroy_process_group()


def measure(table: str, size: int, **settings: int) -> Times:
    """Return the times of a measurement with so many processes."""
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    with tempfile.TemporaryDirectory() as folder:
        meeting = str(Path(folder, "meeting"))
        ranks = [
            context.Process(target=work, args=(rank, size, meeting, table, settings, results))
            for rank in range(size)
        ]
        for one in ranks:
            one.start()
        try:
            times: Times = results.get(timeout=PATIENCE_S)
        except queue.Empty:
            sys.exit(f"no times after {PATIENCE_S} s; each rank said above where it was")
        finally:
            for one in ranks:
                one.join(10)
                one.kill()
    return times


def rows(times: Times, shares: dict[str, float]) -> list[str]:
    """Return a Markdown table, ratios to the first contender."""
    base = next(iter(times.values()))
    lines = []
    for name, own in times.items():
        ratios = [mine / its for mine, its in zip(own, base, strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        share = f"{shares[name]:.2f}" if name in shares else "-"
        lines.append(f"| {name} | {1e3 * statistics.median(own):.1f} | {ratio} | {share} |")
    return lines


def byte_shares(size: int) -> dict[str, float]:
    """Return what each graph sends, as a share of what all-reduce sends."""
    shares = {}
    for name in GRAPHS if size > 1 else ():
        graph = make_graph(name, size)
        sends = sum(count_sends_per_rank(graph.at(step)) for step in range(graph.period or 1))
        mean = sends / (graph.period or 1)
        shares[name] = mean / count_all_reduce_bytes(1, size)
    return shares


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", default="2,4,8")
    parser.add_argument("--params", default="1M,25M")
    parser.add_argument("--tables", default=",".join(TABLES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--steps", type=int, default=5)
    args = parser.parse_args()
    print(f"Python {platform.python_version()}, torch {torch.__version__}, {platform.machine()}")
    for table in args.tables.split(","):
        for size in [1] if table == "overhead" else map(int, args.ranks.split(",")):
            for params in args.params.split(","):
                times = measure(
                    table,
                    size,
                    params=parse_parameter_count(params),
                    rounds=args.rounds,
                    steps=args.steps,
                )
                print(f"\n{table}, {size} ranks, {params} parameters, {args.rounds} rounds\n")
                print("| contender | ms, median | ratio, median (min to max) | bytes |")
                print("| --- | ---: | ---: | ---: |")
                print("\n".join(rows(times, byte_shares(size))))
                sys.stdout.flush()


if __name__ == "__main__":
    main()
