"""Run a function on forked ranks, as if torchrun had started them. The caller must not use gloo."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import tempfile
import traceback
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

if TYPE_CHECKING:
    from collections.abc import Callable


def run_on_ranks(num_ranks: int, function: Callable[[], Any], *, is_killed: bool = False) -> list:
    """Return each rank's result. With `is_killed`, the ranks must end by SIGKILL instead."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        pids = []
        for rank in range(num_ranks):
            pids.append(os.fork())
            if not pids[-1]:
                _run_rank(rank, num_ranks, function, directory)
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        if is_killed and -signal.SIGKILL in codes:
            return []
        if is_killed or any(codes):
            raise RuntimeError(f"ranks exited with codes {codes}")
        paths = [directory / str(rank) for rank in range(num_ranks)]
        return [pickle.loads(path.read_bytes()) for path in paths]


def count_collectives() -> int:
    """Return the number of collectives that this rank has started in all process groups."""
    groups = dist.distributed_c10d._world.pg_map
    return sum(group._get_sequence_number_for_group() for group in groups)


def _run_rank(rank: int, num_ranks: int, function: Callable[[], Any], directory: Path) -> None:
    try:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        os.environ.update(
            dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank))
            | dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(num_ranks))
            | {"TORCHELASTIC_RUN_ID": "test", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
            | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}  # unused: the group exists
        )
        torch.set_num_threads(1)
        store = f"file://{directory / 'rendezvous'}"
        dist.init_process_group("gloo", store, timedelta(minutes=3), num_ranks, rank)
        (directory / str(rank)).write_bytes(pickle.dumps(function()))
        if dist.is_initialized():
            dist.barrier()
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
