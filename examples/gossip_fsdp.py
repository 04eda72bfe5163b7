"""Shard a model within each group of ranks with FSDP2, and gossip between the groups.

torchrun --nproc-per-node 4 examples/gossip_fsdp.py
"""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from mlscale.decentral import Gossip

NUM_SHARDS = 2  # ranks per replica; on a cluster, usually the GPUs of one node

has_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
device = "cuda" if has_gpus else "cpu"
if has_gpus:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if has_gpus else "gloo")
shape = (dist.get_world_size() // NUM_SHARDS, NUM_SHARDS)
mesh = init_device_mesh(device, shape, mesh_dim_names=("gossip", "shard"))

torch.manual_seed(0)
teacher = torch.randn(16, 4, device=device)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
fully_shard(model[0], mesh=mesh["shard"])
fully_shard(model, mesh=mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
gossip = Gossip(model, optimizer, graph="ring", form="lazy", group=mesh["gossip"])

torch.manual_seed(1 + dist.get_rank())  # every rank has its own data
for _ in range(30):
    inputs = torch.randn(32, 16, device=device)
    loss = nn.functional.cross_entropy(model(inputs), (inputs @ teacher).argmax(dim=1))
    loss.backward()
    gossip.step(max_grad_norm=1.0)
    optimizer.zero_grad()

distance = gossip.disagreement()
model.load_state_dict(gossip.mean_state())  # the mean model, still sharded
with torch.no_grad():
    inputs = torch.randn(1000, 16, device=device)
    accuracy = (model(inputs).argmax(dim=1) == (inputs @ teacher).argmax(dim=1)).float().mean()
if dist.get_rank() == 0:
    print(f"accuracy {accuracy:.2f}, consensus distance {distance:.3g}")
dist.destroy_process_group()
