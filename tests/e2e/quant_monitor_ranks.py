"""One of two ranks that check the monitor under DDP and FSDP2. Arguments: rank, directory."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from training_loops import collate, make_llama, make_sequences

from mlscale.core.training.sharding import get_local
from mlscale.quant import OutlierMonitor, probe_model


def wrap(kind):
    model = make_llama()
    if kind == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model)
    for module in (*model.model.layers, model):
        fully_shard(module)
    return model


def train(kind, rank, *, monitored):
    model = wrap(kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    monitor = OutlierMonitor(model, every=1)
    for step in range(3):
        batch = collate(make_sequences((6, 4 + 2 * rank), seed=2 * step + rank))
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if monitored and (kind == "fsdp" or rank == 0):  # DDP needs no other rank
            assert monitor.step(batch)
    return [get_local(param) for param in model.parameters()]


def main():
    rank, folder = int(sys.argv[1]), Path(sys.argv[2])
    dist.init_process_group("gloo", (folder / "store").as_uri(), world_size=2, rank=rank)
    batch = collate(make_sequences((6, 4 + 2 * rank)))
    expected = probe_model(make_llama(), batch)
    for kind in ("ddp", "fsdp"):
        assert probe_model(wrap(kind), batch).tables == expected.tables
        monitored, plain = (train(kind, rank, monitored=flag) for flag in (True, False))
        assert all(map(torch.equal, monitored, plain))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
