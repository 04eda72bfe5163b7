"""Validate the predictions of `decentral plan` over links with a known bandwidth.

Run as root: python benchmarks/decentral_link.py [--ranks 4] [--rate 200] [--params 1M]

Each rank runs in its own network namespace, connected to a bridge by a veth pair that is limited to
--rate Mbit/s in each direction (tc tbf). Because netem is rarely available, latency is emulated by
sleeping before each send: once per gossip round, and 2 (n - 1) times in the ring all-reduce below,
since gloo's implementation has no hook for it. At zero latency, that ring is also compared with
gloo's all-reduce.

crossover: averaging is timed at increasing latencies. The measured break-even latency is where the
fitted lines of all-reduce and a topology intersect. It is compared with the prediction of `plan`
for the nominal rate.

overlap: two ranks train with `Gossip` (blocking), `OverlappedGossip` (overlaps the backward pass)
and `Gossip(algorithm="awc")` (overlaps both passes). The batch size is chosen so that computation
takes as long as the exchange. "Hidden" is the time saved against the blocking step, as a fraction
of the exchange time.

The namespaces, links and bridge are named mlsb* and are removed at the end. TCP uses Reno, which
any kernel allows in a namespace. The crossover measurement also uses small socket buffers, because
otherwise ACKs queue behind outgoing data and slow down ranks that send to each other.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from helpers.measure import format_median_and_range, format_ratios
from helpers.namespaces import ADDRESS, create_namespaces
from helpers.tiny_mode import parse_arguments
from torch import nn

from mlscale.core.resources.allocator import keep_freed_memory
from mlscale.decentral.exchange.costs import (
    compute_break_even_latency_s,
    count_all_reduce_bytes,
    count_sends,
)
from mlscale.decentral.exchange.group import make_mixer
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.overlap import OverlappedGossip
from mlscale.decentral.plan.config import parse_parameter_count

GRAPHS = ("onepeer", "ring", "exp")
CROSSOVER_GRAPHS = ("ring", "exp")
"""Topologies that send more than all-reduce, and are therefore faster only at high latency."""
NUM_FEATURES = 256
SOCKET_BYTES = 131_072

type StepFunction = Callable[[], None]


def ring_all_reduce(x_P: torch.Tensor, latency_s: float) -> None:
    """Sum over all ranks in place, in 2 (n - 1) steps that each pay the message latency."""
    rank, size = dist.get_rank(), dist.get_world_size()
    chunks = list(x_P.chunk(size))
    buffer = torch.empty_like(chunks[0])
    for step in range(2 * (size - 1)):
        outgoing, incoming = chunks[(rank - step) % size], chunks[(rank - step - 1) % size]
        time.sleep(latency_s)
        into = buffer[: len(incoming)] if step < size - 1 else incoming
        receiving, sending = (
            dist.irecv(into, (rank - 1) % size),
            dist.isend(outgoing, (rank + 1) % size),
        )
        receiving.wait()
        sending.wait()
        if step < size - 1:
            incoming.add_(into)


def build_averaging_methods(num_params: int, latency_s: float) -> dict[str, StepFunction]:
    """Return the methods that average a flat tensor, by name."""
    x_P = torch.zeros(num_params)
    size = dist.get_world_size()

    def make_gossip(name: str) -> StepFunction:
        mixer = make_mixer(x_P.device, dist.get_rank(), size, make_graph(name, size).at)
        steps = iter(range(10**9))

        def run_exchange() -> None:
            time.sleep(latency_s)
            mixer.start(x_P, next(steps))(into=x_P)

        return run_exchange

    methods: dict[str, StepFunction] = {"all-reduce": lambda: ring_all_reduce(x_P, latency_s)}
    methods |= {name: make_gossip(name) for name in GRAPHS}
    if not latency_s:
        methods["gloo all-reduce"] = lambda: dist.all_reduce(x_P)
    return methods


def time_methods(
    methods: dict[str, StepFunction], rounds: int, repeats: int
) -> dict[str, list[float]]:
    """Measure each method's seconds per call in each round, starting from a barrier."""
    times: dict[str, list[float]] = {name: [] for name in methods}
    for method in methods.values():
        method()
    for _ in range(rounds):
        for name, method in methods.items():
            dist.barrier()
            start_s = time.perf_counter()
            for _ in range(repeats):
                method()
            times[name].append((time.perf_counter() - start_s) / repeats)
    return times


def measure_crossover(args: argparse.Namespace) -> dict[str, object]:
    """Time the averaging methods at several latencies."""
    times = {}
    for latency_ms in args.latencies:
        methods = build_averaging_methods(parse_parameter_count(args.params), latency_ms / 1e3)
        times[str(latency_ms)] = time_methods(methods, args.rounds, 2)
    return times


def make_training_steps(
    kind: str, num_params: int, batch: int
) -> tuple[StepFunction, StepFunction]:
    """Return a training step with gossip and one without."""
    torch.manual_seed(0)
    depth = 8  # enough layers for several buckets to overlap
    width = round((num_params / depth) ** 0.5)
    layers: list[nn.Module] = [nn.Linear(NUM_FEATURES, width)]
    for _ in range(depth):
        layers += [nn.ReLU(), nn.Linear(width, width)]
    model = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    x, y = torch.randn(batch, NUM_FEATURES), torch.randint(width, (batch,))

    def backward() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()

    def local_step() -> None:
        backward()
        optimizer.step()

    if kind == "local":
        return local_step, local_step
    if kind == "OverlappedGossip":
        wrapper: Gossip = OverlappedGossip(model, optimizer, graph="onepeer", bucket_bytes=500_000)
    else:
        wrapper = Gossip(model, optimizer, graph="onepeer", algorithm=kind.split()[-1])

    def gossip_step() -> None:
        backward()
        wrapper.step()

    return gossip_step, local_step


def measure_overlap(args: argparse.Namespace) -> dict[str, object]:
    """Time training steps whose computation takes as long as the exchange."""
    num_params = parse_parameter_count(args.params)
    exchange = build_averaging_methods(num_params, 0.0)["onepeer"]
    exchange_s = statistics.median(time_methods({"": exchange}, 3, 2)[""])
    batch = 64
    for _ in range(3):
        local_step = make_training_steps("local", num_params, batch)[0]
        seconds = torch.tensor(statistics.median(time_methods({"": local_step}, 3, 2)[""]))
        dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
        batch = max(1, round(batch * exchange_s / float(seconds)))
        agreed = torch.tensor(batch)
        dist.broadcast(agreed, 0)
        batch = int(agreed)
    names = ("Gossip atc", "OverlappedGossip", "Gossip awc")
    methods = {"computing": make_training_steps("local", num_params, batch)[0]}
    methods |= {name: make_training_steps(name, num_params, batch)[0] for name in names}
    return {
        "batch": batch,
        "times": time_methods({"exchange": exchange, **methods}, args.rounds, 3),
    }


def run_rank(args: argparse.Namespace) -> None:
    """Run one rank of a measurement."""
    torch.set_num_threads(1)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[args.rank % len(cores)]})  # pin ranks to different cores
    keep_freed_memory()
    os.environ["GLOO_SOCKET_IFNAME"] = f"mlsbi{args.rank}"
    dist.init_process_group(
        "gloo", init_method=f"tcp://{ADDRESS}.1:29577", rank=args.rank, world_size=args.ranks
    )
    results = {"crossover": measure_crossover, "overlap": measure_overlap}[args.measure](args)
    if args.rank == 0:
        Path(args.results).write_text(json.dumps(results))
    dist.barrier()
    dist.destroy_process_group()


def launch_measurement(
    table: str, args: argparse.Namespace, num_ranks: int, latencies: list[float]
) -> dict:
    """Run each rank in its namespace, and return rank 0's results."""
    socket_bytes = SOCKET_BYTES if table == "crossover" else None
    with (
        tempfile.TemporaryDirectory() as directory,
        create_namespaces(num_ranks, args.rate, socket_bytes),
    ):
        results = Path(directory, "results.json")
        command = [sys.executable, __file__, "--measure", table, "--ranks", str(num_ranks)]
        command += ["--params", args.params, "--rounds", str(args.rounds)]
        command += ["--results", str(results), "--latencies", ",".join(map(str, latencies))]
        ranks = [
            subprocess.Popen(
                ["ip", "netns", "exec", f"mlsb{rank}", *command, "--rank", str(rank)]  # noqa: S607
            )
            for rank in range(num_ranks)
        ]
        if any(process.wait() for process in ranks):
            sys.exit("a rank failed")
        measured: dict = json.loads(results.read_text())
        return measured


def report_crossover(args: argparse.Namespace) -> None:
    """Measure and print the latency at which each topology beats all-reduce."""
    size, bandwidth = 4 * parse_parameter_count(args.params), args.rate * 1e6 / 8
    sends = {name: count_sends(make_graph(name, args.ranks)).busiest for name in GRAPHS}
    predicted = {
        name: 1e3 * compute_break_even_latency_s(size, args.ranks, sends[name], bandwidth=bandwidth)
        for name in CROSSOVER_GRAPHS
    }
    max_latency = max(predicted.values())
    latencies = [
        0.0,
        *(round(ratio_of_bytes * max_latency, 2) for ratio_of_bytes in (0.5, 1, 1.5, 2)),
    ]
    times = launch_measurement("crossover", args, args.ranks, latencies)
    print(f"\nexchange, {args.ranks} ranks, {args.params} parameters, {args.rate} Mbit/s\n")
    print("| method | ms, median | ratio to gloo's, median (min to max) | bytes |")
    print("| --- | ---: | ---: | ---: |")
    for name, method_times in times["0.0"].items():
        ratio_of_bytes = sends[name] / count_all_reduce_bytes(1, args.ranks) if name in sends else 1
        ratio = format_ratios(method_times, times["0.0"]["gloo all-reduce"])
        milliseconds = 1e3 * statistics.median(method_times)
        print(f"| {name} | {milliseconds:.0f} | {ratio} | {ratio_of_bytes:.2f} |")
    print("\n| crossover | predicted, ms | measured, ms (by round) | measured / predicted |")
    print("| --- | ---: | ---: | ---: |")
    for name in CROSSOVER_GRAPHS:
        crossovers = [fit_crossover(times, name, round_index) for round_index in range(args.rounds)]
        median_ms = statistics.median(crossovers)
        print(
            f"| {name} | {predicted[name]:.2f} | {format_median_and_range(crossovers)} "
            f"| {median_ms / predicted[name]:.2f} |"
        )


def fit_crossover(times: dict, name: str, round_index: int) -> float:
    """Return the latency in ms at which the fitted times of a topology and all-reduce intersect."""
    latencies = sorted(map(float, times))
    lines = [
        np.polyfit(
            latencies, [times[str(latency)][method][round_index] for latency in latencies], 1
        )
        for method in (name, "all-reduce")
    ]
    (slope, start), (baseline_slope, baseline_start) = lines
    return float((start - baseline_start) / (baseline_slope - slope))


def report_overlap(args: argparse.Namespace) -> None:
    """Measure and print how much of the exchange is hidden."""
    results = launch_measurement("overlap", args, 2, [])
    times = results["times"]
    setup = f"{args.params} parameters, {args.rate} Mbit/s"
    print(f"\noverlap, 2 ranks, {setup}, batch size {results['batch']}\n")
    print("| step | ms, median | exchange hidden, median (min to max) |")
    print("| --- | ---: | ---: |")
    for name, method_times in times.items():
        hidden = [
            (waiting - seconds) / exchange
            for seconds, waiting, exchange in zip(
                method_times, times["Gossip atc"], times["exchange"], strict=True
            )
        ]
        shown = format_median_and_range(hidden, ".0%")
        shown = "-" if name in {"computing", "exchange"} else shown
        print(f"| {name} | {1e3 * statistics.median(method_times):.0f} | {shown} |")


def main() -> None:
    """Run the benchmarks, or one rank of a measurement if --measure is given."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--rate", type=float, default=200, help="Mbit/s")
    parser.add_argument("--params", default="1M")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tables", default="crossover,overlap")
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--results", help=argparse.SUPPRESS)
    parser.add_argument("--latencies", default="", help=argparse.SUPPRESS)
    args = parse_arguments(parser, ranks=3, params="50k", rounds=1)
    args.latencies = [float(latency) for latency in args.latencies.split(",") if latency]
    if args.measure:
        run_rank(args)
        return
    if "crossover" in args.tables and args.ranks < 3:
        parser.error(
            "crossover requires --ranks 3 or more: with two ranks, all methods send the same bytes"
        )
    if os.geteuid():
        sys.exit("network namespaces need root")
    print(f"Python {platform.python_version()}, torch {torch.__version__}, {platform.machine()}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ensures that the namespaces are removed
    for name in args.tables.split(","):
        {"crossover": report_crossover, "overlap": report_overlap}[name](args)


if __name__ == "__main__":
    main()
