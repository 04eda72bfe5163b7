"""Averaging over links of a known bandwidth: does what `plan` predicts hold?

Run as root: python benchmarks/decentral_link.py [--ranks 4] [--rate 200] [--params 1M]

Every rank is a process in a network namespace of its own, joined to a bridge by a virtual cable
that lets through --rate Mbit/s each way (tc tbf). Delay cannot be had from the kernel here (netem
is rarely built in), so a message's latency is slept before it is sent: once in a round of gossip,
2 (n - 1) times in a ring all-reduce that is written out below, since gloo's has no place for it.
Without latency that ring is set beside gloo's own all-reduce.

crossover: averages take longer and longer latencies; where the straight lines through the times of
all-reduce and of a graph meet is the measured crossover, beside the one that `plan` predicts from
the nominal rate.

overlap: two ranks train with `Gossip` (waiting), `OverlappedGossip` (hides behind the backward
pass) and `Gossip(algorithm="awc")` (hides behind the whole gradient), the batch chosen so that
computing takes as long as the exchange. Hidden is the share of the exchange by which a step is
shorter than when waiting.

Namespaces, cables and the bridge are called mlsb* and are removed at the end. Within them TCP uses
Reno, which any kernel lets a namespace choose. For the crossover it has small buffers as well:
acknowledgements wait behind the data that a rank has handed to its cable, which slows ranks that
send to each other.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeAlias

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.allocator import keep_freed_memory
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
CROSSING = ("ring", "exp")
"""Graphs that send more than all-reduce, and so are faster only where messages take long."""
BRIDGE, ADDRESS = "mlsbr", "10.77.77"
FEATURES = 256
SOCKET_BYTES = 131_072

Act: TypeAlias = Callable[[], None]


def shell(*command: str) -> None:
    """Run a command that must succeed."""
    subprocess.run(command, check=True, capture_output=True, text=True)


@contextlib.contextmanager
def namespaces(num_ranks: int, rate_mbit: float, socket_bytes: int | None) -> Iterator[None]:
    """Make a namespace for each rank, all on a bridge by cables of a bandwidth each way.

    Args:
        num_ranks: How many.
        rate_mbit: Of every cable each way, in Mbit/s.
        socket_bytes: What TCP may keep for a connection each way; None for the kernel's choice.
    """
    limit = ("root", "tbf", "rate", f"{rate_mbit}mbit", "burst", "20kb", "latency", "200ms")
    remove(num_ranks)  # what a run that was killed left behind
    try:
        shell("ip", "link", "add", BRIDGE, "type", "bridge")
        shell("ip", "link", "set", BRIDGE, "up")
        for rank in range(num_ranks):
            inner, outer, space = f"mlsbi{rank}", f"mlsbo{rank}", f"mlsb{rank}"
            shell("ip", "netns", "add", space)
            shell("ip", "link", "add", outer, "type", "veth", "peer", "name", inner)
            for end in (outer, inner):  # what tbf lets through whole costs little CPU time
                shell("ip", "link", "set", end, "gso_max_size", "16000")
            shell("ip", "link", "set", inner, "netns", space)
            shell("ip", "link", "set", outer, "master", BRIDGE, "up")
            inside = ("ip", "netns", "exec", space)
            shell(*inside, "ip", "addr", "add", f"{ADDRESS}.{rank + 1}/24", "dev", inner)
            shell(*inside, "ip", "link", "set", inner, "up")
            shell(*inside, "ip", "link", "set", "lo", "up")
            shell(*inside, "sysctl", "-w", "net.ipv4.tcp_congestion_control=reno")
            for buffer in ("rmem", "wmem") if socket_bytes else ():
                sizes = f"4096 {socket_bytes} {socket_bytes}"  # least, default, most
                shell(*inside, "sysctl", "-w", f"net.ipv4.tcp_{buffer}={sizes}")
            shell("tc", "qdisc", "add", "dev", outer, *limit)
            shell(*inside, "tc", "qdisc", "add", "dev", inner, *limit)
        yield
    finally:
        remove(num_ranks)


def remove(num_ranks: int) -> None:
    """Remove the namespaces, the cables and the bridge, those that there are."""
    for rank in range(num_ranks):
        for kind, name in (("link", f"mlsbo{rank}"), ("netns", f"mlsb{rank}")):
            quiet("ip", kind, "del", name)
    quiet("ip", "link", "del", BRIDGE)


def quiet(*command: str) -> None:
    """Run a command that may fail."""
    subprocess.run(command, check=False, capture_output=True)


def ring_all_reduce(x_P: torch.Tensor, latency_s: float) -> None:
    """Sum over all ranks in place, in 2 (n - 1) steps that each wait for a message's latency."""
    rank, size = dist.get_rank(), dist.get_world_size()
    pieces = list(x_P.chunk(size))
    buffer = torch.empty_like(pieces[0])
    for step in range(2 * (size - 1)):
        own, coming = pieces[(rank - step) % size], pieces[(rank - step - 1) % size]
        time.sleep(latency_s)
        into = buffer[: len(coming)] if step < size - 1 else coming
        receiving, sending = dist.irecv(into, (rank - 1) % size), dist.isend(own, (rank + 1) % size)
        receiving.wait()
        sending.wait()
        if step < size - 1:
            coming.add_(into)


def averaging(num_params: int, latency_s: float) -> dict[str, Act]:
    """Return who averages a flat tensor, by name."""
    x_P = torch.zeros(num_params)
    size = dist.get_world_size()

    def along(name: str) -> Act:
        mixer = make_mixer(x_P.device, dist.get_rank(), size, make_graph(name, size).at)
        steps = iter(range(10**9))

        def act() -> None:
            time.sleep(latency_s)
            mixer.start(x_P, next(steps))(into=x_P)

        return act

    acts: dict[str, Act] = {"all-reduce": lambda: ring_all_reduce(x_P, latency_s)}
    acts |= {name: along(name) for name in GRAPHS}
    if not latency_s:
        acts["gloo all-reduce"] = lambda: dist.all_reduce(x_P)
    return acts


def timed(acts: dict[str, Act], rounds: int, repeats: int) -> dict[str, list[float]]:
    """Return the seconds of each in each round; a barrier costs what the quickest link allows."""
    times: dict[str, list[float]] = {name: [] for name in acts}
    for act in acts.values():
        act()
    for _ in range(rounds):
        for name, act in acts.items():
            dist.barrier()
            began_s = time.perf_counter()
            for _ in range(repeats):
                act()
            times[name].append((time.perf_counter() - began_s) / repeats)
    return times


def crossover(args: argparse.Namespace) -> dict[str, object]:
    """Return the times of averages at several latencies."""
    found = {}
    for latency_ms in args.latencies:
        acts = averaging(parse_parameter_count(args.params), latency_ms / 1e3)
        found[str(latency_ms)] = timed(acts, args.rounds, 2)
    return found


def training(kind: str, num_params: int, batch: int) -> tuple[Act, Act]:
    """Return a step of training with exchanges, and one without."""
    torch.manual_seed(0)
    depth = 8  # so that backward comes to many layers
    width = round((num_params / depth) ** 0.5)
    layers: list[nn.Module] = [nn.Linear(FEATURES, width)]
    for _ in range(depth):
        layers += [nn.ReLU(), nn.Linear(width, width)]
    model = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    x, y = torch.randn(batch, FEATURES), torch.randint(width, (batch,))

    def backward() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()

    def alone() -> None:
        backward()
        optimizer.step()

    if kind == "alone":
        return alone, alone
    if kind == "OverlappedGossip":
        made: Gossip = OverlappedGossip(model, optimizer, graph="onepeer", bucket_bytes=500_000)
    else:
        made = Gossip(model, optimizer, graph="onepeer", algorithm=kind.split()[-1])

    def together() -> None:
        backward()
        made.step()

    return together, alone


def overlap(args: argparse.Namespace) -> dict[str, object]:
    """Return the times of steps, computing as long as the exchange takes."""
    num_params = parse_parameter_count(args.params)
    exchange = averaging(num_params, 0.0)["onepeer"]
    exchange_s = statistics.median(timed({"": exchange}, 3, 2)[""])
    batch = 64
    for _ in range(3):
        alone = training("alone", num_params, batch)[0]
        seconds = torch.tensor(statistics.median(timed({"": alone}, 3, 2)[""]))
        dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
        batch = max(1, round(batch * exchange_s / float(seconds)))
        agreed = torch.tensor(batch)
        dist.broadcast(agreed, 0)
        batch = int(agreed)
    names = ("Gossip atc", "OverlappedGossip", "Gossip awc")
    acts = {"computing": training("alone", num_params, batch)[0]}
    acts |= {name: training(name, num_params, batch)[0] for name in names}
    return {"batch": batch, "times": timed({"exchange": exchange, **acts}, args.rounds, 3)}


def work(args: argparse.Namespace) -> None:
    """Be one rank."""
    torch.set_num_threads(1)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[args.rank % len(cores)]})  # two ranks on one would share it
    keep_freed_memory()
    os.environ["GLOO_SOCKET_IFNAME"] = f"mlsbi{args.rank}"
    dist.init_process_group(
        "gloo", init_method=f"tcp://{ADDRESS}.1:29577", rank=args.rank, world_size=args.ranks
    )
    found = {"crossover": crossover, "overlap": overlap}[args.measure](args)
    if args.rank == 0:
        Path(args.results).write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


def measure(what: str, args: argparse.Namespace, num_ranks: int, latencies: list[float]) -> dict:
    """Return what rank 0 found, each rank in its namespace."""
    socket_bytes = SOCKET_BYTES if what == "crossover" else None
    with tempfile.TemporaryDirectory() as folder, namespaces(num_ranks, args.rate, socket_bytes):
        results = Path(folder, "results.json")
        command = [sys.executable, __file__, "--measure", what, "--ranks", str(num_ranks)]
        command += ["--params", args.params, "--rounds", str(args.rounds)]
        command += ["--results", str(results), "--latencies", ",".join(map(str, latencies))]
        ranks = [
            subprocess.Popen(
                ["ip", "netns", "exec", f"mlsb{rank}", *command, "--rank", str(rank)]  # noqa: S607
            )
            for rank in range(num_ranks)
        ]
        if any(one.wait() for one in ranks):
            sys.exit("a rank failed")
        found: dict = json.loads(results.read_text())
        return found


def report_crossover(args: argparse.Namespace) -> None:
    """Measure and print where a graph becomes faster than all-reduce."""
    size, bandwidth = 4 * parse_parameter_count(args.params), args.rate * 1e6 / 8
    sends = {name: count_sends(make_graph(name, args.ranks)).busiest for name in GRAPHS}
    predicted = {
        name: 1e3 * compute_break_even_latency_s(size, args.ranks, sends[name], bandwidth=bandwidth)
        for name in CROSSING
    }
    most = max(predicted.values())
    latencies = [0.0, *(round(share * most, 2) for share in (0.5, 1, 1.5, 2))]
    found = measure("crossover", args, args.ranks, latencies)
    base = statistics.median(found["0.0"]["gloo all-reduce"])
    print(f"\nexchange, {args.ranks} ranks, {args.params} parameters, {args.rate} Mbit/s\n")
    print("| contender | ms, median | ratio to gloo's, median (min to max) | bytes |")
    print("| --- | ---: | ---: | ---: |")
    for name, own in found["0.0"].items():
        pairs = zip(own, found["0.0"]["gloo all-reduce"], strict=True)
        ratios = [mine / its for mine, its in pairs]
        share = sends[name] / count_all_reduce_bytes(1, args.ranks) if name in sends else 1
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        ratio = statistics.median(own) / base
        milliseconds = 1e3 * statistics.median(own)
        print(f"| {name} | {milliseconds:.0f} | {ratio:.2f} ({spread}) | {share:.2f} |")
    print("\n| crossover | predicted, ms | measured, ms (by round) | measured / predicted |")
    print("| --- | ---: | ---: | ---: |")
    for name in CROSSING:
        each = [crossing(found, name, number) for number in range(args.rounds)]
        middle = statistics.median(each)
        print(
            f"| {name} | {predicted[name]:.2f} | {middle:.2f} ({min(each):.2f} to {max(each):.2f}) "
            f"| {middle / predicted[name]:.2f} |"
        )


def crossing(found: dict, name: str, number: int) -> float:
    """Return the latency in ms where the lines of all-reduce and of a graph meet, in one round."""
    latencies = sorted(map(float, found))
    lines = [
        np.polyfit(latencies, [found[str(one)][who][number] for one in latencies], 1)
        for who in (name, "all-reduce")
    ]
    (slope, start), (its_slope, its_start) = lines
    return float((start - its_start) / (its_slope - slope))


def report_overlap(args: argparse.Namespace) -> None:
    """Measure and print how much of the exchange is hidden."""
    found = measure("overlap", args, 2, [])
    times = found["times"]
    wire = f"{args.params} parameters, {args.rate} Mbit/s"
    print(f"\noverlap, 2 ranks, {wire}, batches of {found['batch']}\n")
    print("| step | ms, median | exchange hidden, median (min to max) |")
    print("| --- | ---: | ---: |")
    for name, own in times.items():
        hidden = [
            (waiting - mine) / exchange
            for mine, waiting, exchange in zip(
                own, times["Gossip atc"], times["exchange"], strict=True
            )
        ]
        shown = f"{statistics.median(hidden):.0%} ({min(hidden):.0%} to {max(hidden):.0%})"
        shown = "-" if name in {"computing", "exchange"} else shown
        print(f"| {name} | {1e3 * statistics.median(own):.0f} | {shown} |")


def main() -> None:
    """Measure and print, or be one rank of a measurement."""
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
    args = parser.parse_args()
    args.latencies = [float(one) for one in args.latencies.split(",") if one]
    if args.measure:
        work(args)
        return
    if "crossover" in args.tables and args.ranks < 3:
        parser.error("a crossover needs --ranks 3 or more: between two, all send the same bytes")
    if os.geteuid():
        sys.exit("network namespaces need root")
    print(f"Python {platform.python_version()}, torch {torch.__version__}, {platform.machine()}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that what was made is removed
    for name in args.tables.split(","):
        {"crossover": report_crossover, "overlap": report_overlap}[name](args)


if __name__ == "__main__":
    main()
