"""Script that trains with `Batching` on N forked ranks and prints rank 0's results as JSON."""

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
from mlscale.core.system.native_output import discard_native_stdout

MICRO_BATCH, FIRST_BATCH, NUM_MICRO_BATCHES = 4, 24, 120


def train(rank: int, num_ranks: int, max_batch_size: int) -> dict[str, Any]:
    """Train on the same sequence of micro-batches for any number of ranks."""
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 3))
    model = nn.parallel.DistributedDataParallel(network) if num_ranks > 1 else network
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    records: list[dict[str, Any]] = []
    batching = Batching(
        model,
        optimizer,
        controller=NoiseScale(2.0),
        micro_batch_size=MICRO_BATCH,
        first_batch=FIRST_BATCH,
        min_batch_size=FIRST_BATCH,
        max_batch_size=max_batch_size,
        log=records.append,
    )
    rng = torch.Generator().manual_seed(1)
    x, y = torch.randn(4096, 5, generator=rng), torch.randint(3, (4096,), generator=rng)
    begin = 0
    while begin < NUM_MICRO_BATCHES:
        parts = batching.plan.parts
        for index in range(parts):
            offset = MICRO_BATCH * (begin + rank * parts + index)
            loss = nn.functional.cross_entropy(
                model(x[offset : offset + 4]), y[offset : offset + 4]
            )
            loss.backward()  # type: ignore[no-untyped-call]
            assert batching.step() == (index == parts - 1)
        begin += parts * num_ranks
    weights = torch.cat([param.detach().flatten() for param in network.parameters()])
    return {"records": records, "weights": weights.tolist()}


def main(num_ranks: int) -> None:
    """Fork the ranks and wait for them."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as directory:
        children = []
        for rank in range(1, num_ranks):
            child = os.fork()
            if not child:
                torch.set_num_threads(1)  # again after the fork; see fsdp_ranks.py
                run_rank(rank, num_ranks, directory)
                os._exit(0)
            children.append(child)
        results = run_rank(0, num_ranks, directory)
        for child in children:
            os.waitpid(child, 0)
    sys.stdout.write(json.dumps(results))


def run_rank(rank: int, num_ranks: int, directory: str) -> dict[str, Any]:
    """Join the process group and train with a constant and a growing batch size."""
    if num_ranks > 1:
        rendezvous = Path(directory, "meeting").as_uri()
        with discard_native_stdout():
            dist.init_process_group("gloo", init_method=rendezvous, rank=rank, world_size=num_ranks)
    results = {
        "same": train(rank, num_ranks, FIRST_BATCH),
        "growing": train(rank, num_ranks, 2 * FIRST_BATCH),
    }
    if num_ranks > 1:
        dist.destroy_process_group()
    return results


if __name__ == "__main__":
    main(int(sys.argv[1]))
