"""Run as a script: so many forked ranks train with `Batching`, and rank 0 prints what it found."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn

from mlscale.batching.controllers.noise_scale import NoiseScale
from mlscale.batching.loop import Batching
from mlscale.core.native_output import discard_native_stdout

MICRO_BATCH, FIRST, MICRO_BATCHES = 4, 24, 120


def train(rank: int, num_ranks: int, max_batch: int) -> dict[str, Any]:
    """Train on the same micro-batches, however many ranks share them out."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))
    model = nn.parallel.DistributedDataParallel(network) if num_ranks > 1 else network
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    records: list[dict[str, Any]] = []
    batching = Batching(
        model,
        optimizer,
        controller=NoiseScale(2.0),
        micro_batch=MICRO_BATCH,
        first_batch=FIRST,
        min_batch=FIRST,
        max_batch=max_batch,
        log=records.append,
    )
    rng = torch.Generator().manual_seed(1)
    x, y = torch.randn(4096, 5, generator=rng), torch.randint(3, (4096,), generator=rng)
    begin = 0
    while begin < MICRO_BATCHES:
        parts = batching.plan.parts
        for number in range(parts):
            at = MICRO_BATCH * (begin + rank * parts + number)
            loss = nn.functional.cross_entropy(model(x[at : at + 4]), y[at : at + 4])
            loss.backward()  # type: ignore[no-untyped-call]
            assert batching.step() == (number == parts - 1)
        begin += parts * num_ranks
    weights = torch.cat([one.detach().flatten() for one in network.parameters()])
    return {"records": records, "weights": weights.tolist()}


def main(num_ranks: int) -> None:
    """Fork the ranks and wait for them."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        children = []
        for rank in range(1, num_ranks):
            child = os.fork()
            if not child:
                join(rank, num_ranks, folder)
                os._exit(0)
            children.append(child)
        found = join(0, num_ranks, folder)
        for child in children:
            os.waitpid(child, 0)
    sys.stdout.write(json.dumps(found))


def join(rank: int, num_ranks: int, folder: str) -> dict[str, Any]:
    """Train as one of the ranks."""
    if num_ranks > 1:
        meeting = Path(folder, "meeting").as_uri()
        with discard_native_stdout():
            dist.init_process_group("gloo", init_method=meeting, rank=rank, world_size=num_ranks)
    found = {"same": train(rank, num_ranks, FIRST), "growing": train(rank, num_ranks, 2 * FIRST)}
    if num_ranks > 1:
        dist.destroy_process_group()
    return found


if __name__ == "__main__":
    main(int(sys.argv[1]))
