"""Script that runs the FSDP2 checks on forked gloo ranks, and prints their failures as JSON.

Usage: fsdp_ranks.py REPLICAS SHARDS [NAME_FILTER]
"""

from __future__ import annotations

import datetime
import json
import os
import sys
import tempfile
import traceback
import warnings
from pathlib import Path

import pytest
import torch
import torch._dynamo
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
import fsdp_batching_checks
import fsdp_gossip_checks
from fsdp_models import make_llama

from mlscale.core.system.native_output import discard_native_stdout


def run_checks(shape: tuple[int, int], name_filter: str, output: Path) -> None:
    """Run checks until one fails, after which the ranks' collectives would not match."""
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("gossip", "shard"))
    results: dict[str, str | None] = {}
    for module in (fsdp_batching_checks, fsdp_gossip_checks):
        for name, check in list(vars(module).items()):
            full_name = f"{module.__name__}.{name}"
            if name.startswith("check_") and name_filter in full_name and not any(results.values()):
                try:
                    check(mesh)
                    results[full_name] = None
                except (Exception, pytest.fail.Exception):  # noqa: BLE001 - reported as JSON
                    results[full_name] = traceback.format_exc()
    output.write_text(json.dumps(results))


def main(num_replicas: int, num_shards: int, name_filter: str = "") -> None:
    torch.set_num_threads(1)
    if name_filter in "check_llama":
        make_llama()  # import Transformers once, before the fork
    warnings.filterwarnings("error", module="mlscale|fsdp_")
    world_size = num_replicas * num_shards
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for rank in range(world_size):
            if os.fork() == 0:
                # PyTorch rebuilds its thread pool after a fork, and aborts if two of autograd's
                # threads do so at once.
                torch.set_num_threads(1)
                try:
                    store, timeout = (directory / "store").as_uri(), datetime.timedelta(seconds=120)
                    with discard_native_stdout():
                        dist.init_process_group("gloo", store, timeout, world_size, rank)
                        run_checks((num_replicas, num_shards), name_filter, directory / str(rank))
                except Exception:  # noqa: BLE001 - a forked child must not return
                    traceback.print_exc()
                finally:
                    os._exit(0)
        for _ in range(world_size):
            os.wait()
        results = [json.loads((directory / str(rank)).read_text()) for rank in range(world_size)]
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:])
