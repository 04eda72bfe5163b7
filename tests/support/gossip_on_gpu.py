"""Train with each gossip algorithm on the CPU and on GPUs, and print the differences as JSON.

Usage: gossip_on_gpu.py BACKEND NUM_RANKS DIRECTORY [CASE...]. The ranks share the GPUs if needed.
"""

import json
import multiprocessing
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from mlscale.decentral import Gossip, OverlappedGossip
from mlscale.decentral.exchange.group import NcclMixer
from mlscale.decentral.exchange.processes import ProcessMixer

NUM_STEPS = 5
CASES = {
    **{
        name: {"algorithm": name}
        for name in ("atc", "awc", "sgp", "qg-dsgdm", "decentlam", "tracking", "d2", "allreduce")
    },
    **{name: {"algorithm": name, "inner_steps": 2} for name in ("pga", "local", "diloco")},
    "choco": {"algorithm": "choco", "codec": "top-k"},
    "overlapped-sync": {"algorithm": "diloco", "inner_steps": 4, "overlap_sync": True},
    "overlapped": {},
    "ddp": {},
}


def train(name, device):
    """Return this rank's parameters after training, and the state of the mean model."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(9, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3))
    model.to(device)
    batches = torch.randn(dist.get_world_size(), NUM_STEPS, 8, 9)[dist.get_rank()].to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if name == "ddp":
        forward, stepper = nn.parallel.DistributedDataParallel(model), optimizer
    else:
        gossip_type = OverlappedGossip if name == "overlapped" else Gossip
        forward, stepper = model, gossip_type(model, optimizer, form="lazy", **CASES[name])
    for batch in batches:
        optimizer.zero_grad()
        (forward(batch) - batch[:, :3]).square().mean().backward()
        stepper.step()
    local = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
    if name != "ddp":
        stepper.finish()
    state = [tensor.flatten().float().cpu() for tensor in model.state_dict().values()]
    return local, torch.cat(state)


def run_rank(rank, backend, num_ranks, directory, names):
    ProcessMixer.bucket_bytes = NcclMixer.bucket_bytes = 256  # several buckets for each message
    torch.cuda.set_device(rank % torch.cuda.device_count())
    results = {}
    for device, device_backend in (("cpu", "gloo"), ("cuda", backend)):
        store = (directory / device).as_uri()
        dist.init_process_group(device_backend, store, rank=rank, world_size=num_ranks)
        results[device] = {name: train(name, device) for name in names}
        dist.destroy_process_group()
    errors = {
        name: float((torch.cat(results["cuda"][name]) - torch.cat(results["cpu"][name])).norm())
        for name in names
    }
    if {"allreduce", "ddp"} <= set(names):
        difference = results["cuda"]["allreduce"][0] - results["cuda"]["ddp"][0]
        errors["allreduce against ddp"] = float(difference.norm())
    (directory / f"{rank}.json").write_text(json.dumps(errors))


def main(backend, num_ranks, directory, names):
    ranks = [
        multiprocessing.get_context("fork").Process(
            target=run_rank, args=(rank, backend, num_ranks, directory, names)
        )
        for rank in range(num_ranks)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    errors = [json.loads((directory / f"{rank}.json").read_text()) for rank in range(num_ranks)]
    sys.stdout.write(json.dumps(errors) + "\n")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), sys.argv[4:] or list(CASES))
