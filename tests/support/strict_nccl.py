"""NCCL's rules, enforced over gloo for tensors on an emulated device. See `strict_device`.

- Tags are ignored, and a receive must name its source.
- A communicator runs one operation or batch at a time, in order.
- A send completes only when its receive runs.
- The first use of a communicator blocks until all its ranks join: the pair for a single send or
  receive, and the whole group for a batch or a collective. Each rank needs its own GPU.
- A process makes all its NCCL calls from one thread.
- CPU tensors need a gloo backend. Gloo accepts CUDA tensors only in collectives.

This is stricter than NCCL, which buffers small sends and whose `wait` blocks only the stream.
Collectives that DDP issues from C++ are not checked.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NoReturn

import torch
import torch.distributed as dist
from strict_state import (
    ANY_DEVICE,
    DEVICE_TYPE,
    get_label,
    get_physical_name,
    list_tensors,
    parse_label,
)
from torch.distributed import distributed_c10d as c10d

DEADLOCK_EXIT_CODE = 70
POLL_INTERVAL_S = 0.01
BATCH_TAG, PAIR_TAG = 1 << 24, (1 << 24) + 1
COLLECTIVES = (
    "all_reduce", "broadcast", "reduce", "gather", "scatter", "all_gather",
    "all_gather_into_tensor", "reduce_scatter", "reduce_scatter_tensor", "all_to_all_single",
)  # fmt: skip

_gloo = dict(vars(dist))
_backends: dict[dist.ProcessGroup, str] = {}
_communicators: dict[tuple[dist.ProcessGroup, tuple[int, ...]], ThreadPoolExecutor] = {}
_calling_threads: set[threading.Thread] = set()


class Work:
    """The handle of an operation in a communicator's queue."""

    def __init__(self, future: Future) -> None:
        self._future = future

    def is_completed(self) -> bool:
        return self._future.done()

    def wait(self, timeout=None) -> bool:
        try:
            self._future.result(_get_timeout_s())
        except TimeoutError:
            _exit_with_deadlock("a send or receive found no partner")
        return True


def _get_timeout_s() -> float:
    return float(os.environ.get("STRICT_NCCL_TIMEOUT", "120"))


def _exit_with_deadlock(reason: str) -> NoReturn:
    sys.stderr.write(f"NCCL deadlock on rank {dist.get_rank()}: {reason}\n")
    sys.stderr.flush()
    os._exit(DEADLOCK_EXIT_CODE)


def _get_backend(group: dist.ProcessGroup | None = None) -> str:
    return _backends.get(group) or _backends[dist.group.WORLD]


def _uses_nccl(tensor: torch.Tensor, group: dist.ProcessGroup, is_collective: bool = False) -> bool:
    """Return whether NCCL handles a tensor, and raise if no backend of the group does."""
    backend, device_type = _get_backend(group), tensor.device.type
    if device_type == "cuda" and "nccl" in backend:
        if len(threads := _calling_threads | {threading.current_thread()}) > 1:
            names = sorted(thread.name for thread in threads)
            raise RuntimeError(f"NCCL is used from more than one thread: {names}")
        _calling_threads.update(threads)
        return True
    if "gloo" in backend and (device_type == "cpu" or (device_type == "cuda" and is_collective)):
        return False
    raise RuntimeError(f"No backend type associated with device type {device_type}")


def _get_communicator(
    group: dist.ProcessGroup, tensor: torch.Tensor, pair: tuple[int, ...] = ()
) -> ThreadPoolExecutor:
    """Return a communicator's queue. The first call waits for the other ranks."""
    if (group, pair) not in _communicators:
        store, key = c10d._get_default_store(), f"nccl/{group.group_name}/{pair}"
        gpu = get_physical_name(parse_label(tensor.device))
        # Under torchrun, GROUP_RANK identifies the machine.
        if store.add(f"{key}/{os.environ.get('GROUP_RANK')}/{gpu}", 1) > 1:
            raise RuntimeError(f"Duplicate GPU detected: two ranks use {gpu}")
        store.add(key, 1)
        deadline_s = time.monotonic() + _get_timeout_s()
        while store.add(key, 0) < (len(pair) or group.size()):
            if time.monotonic() > deadline_s:
                _exit_with_deadlock("not all ranks took part in a communicator's first call")
            time.sleep(POLL_INTERVAL_S)
        _communicators[group, pair] = ThreadPoolExecutor(1)
    return _communicators[group, pair]


def _enqueue(
    group: dist.ProcessGroup,
    messages: list[tuple[str, torch.Tensor, int]],
    pair: tuple[int, ...] = (),
) -> Work:
    """Queue messages, each a function name, a tensor and a peer, as one operation."""

    def transfer() -> None:
        tag = PAIR_TAG if pair else BATCH_TAG
        for work in [_gloo[name](tensor, peer, group, tag) for name, tensor, peer in messages]:
            work.wait()
        if "irecv=0" in os.environ.get("STRICT_FAULTS", "").split():
            for name, tensor, _ in messages:
                if name == "irecv":
                    tensor.zero_()

    return Work(_get_communicator(group, messages[0][1], pair).submit(transfer))


def _wrap_point_to_point(name: str, peer_argument: str):
    @functools.wraps(_gloo[name])
    def post(tensor, peer=None, group=None, tag=0, **kwargs):
        group, peer = group or dist.group.WORLD, kwargs.get(peer_argument, peer)
        if (group_peer := kwargs.get(f"group_{peer_argument}")) is not None:
            peer = dist.get_global_rank(group, group_peer)
        if not _uses_nccl(tensor, group):
            return _gloo[name](tensor, peer, group, tag)
        if peer is None:
            raise RuntimeError("ProcessGroupNCCL does not support recvAnysource")
        return _enqueue(group, [(name, tensor, peer)], tuple(sorted((dist.get_rank(), peer))))

    return post


def _wrap_collective(name: str):
    signature = inspect.signature(_gloo[name])

    @functools.wraps(_gloo[name])
    def run(*args, **kwargs):
        arguments = signature.bind(*args, **kwargs).arguments
        group = arguments.get("group") or dist.group.WORLD
        tensors = list_tensors(list(arguments.values()))
        if len(labels := set(map(get_label, tensors)) - {ANY_DEVICE}) > 1:
            raise RuntimeError(f"Expected all tensors on the same device: {sorted(labels)}")
        if _uses_nccl(tensors[0], group, is_collective=True):
            # A collective runs after the batches that are queued on the same communicator.
            Work(_get_communicator(group, tensors[0]).submit(list)).wait()
        return _gloo[name](*args, **kwargs)

    return run


def _batch_isend_irecv(ops: list[dist.P2POp]) -> list[Work]:
    if not all(_uses_nccl(op.tensor, op.group) for op in ops):
        return [op.op(op.tensor, op.peer, op.group, op.tag) for op in ops]
    return [_enqueue(ops[0].group, [(op.op.__name__, op.tensor, op.peer) for op in ops])]


def _send(*args, **kwargs) -> None:
    dist.isend(*args, **kwargs).wait()


def _recv(tensor, *args, **kwargs) -> int | None:
    work = dist.irecv(tensor, *args, **kwargs)
    work.wait()
    return None if isinstance(work, Work) else work._source_rank()


def _init_process_group(backend=None, *args, device_id=None, **kwargs) -> None:
    if "nccl" in (backend or "") and DEVICE_TYPE != "cuda":
        raise RuntimeError("Distributed package doesn't have NCCL built in")
    _gloo["init_process_group"]("gloo", *args, **kwargs)
    _calling_threads.clear()
    _backends[dist.group.WORLD] = backend or ("nccl" if DEVICE_TYPE == "cuda" else "gloo")


def _new_group(ranks=None, timeout=None, backend=None, *args, device_id=None, **kwargs):
    group = _gloo["new_group"](ranks, timeout, "gloo", *args, **kwargs)
    _backends[group] = backend or _get_backend()
    return group


def _get_backend_config(group: dist.ProcessGroup | None = None) -> str:
    backend = _get_backend(group)
    return {"nccl": "cuda:nccl", "gloo": "cpu:gloo,cuda:gloo"}.get(backend, backend)


def install() -> None:
    """Replace the functions of `torch.distributed`."""
    c10d._check_op = lambda op: None  # P2POp accepts only the original isend and irecv.
    vars(dist).update(
        {name: _wrap_collective(name) for name in COLLECTIVES},
        isend=_wrap_point_to_point("isend", "dst"),
        irecv=_wrap_point_to_point("irecv", "src"),
        send=_send,
        recv=_recv,
        batch_isend_irecv=_batch_isend_irecv,
        init_process_group=_init_process_group,
        new_group=_new_group,
        is_nccl_available=lambda: DEVICE_TYPE == "cuda",
        get_backend=_get_backend,
        get_backend_config=_get_backend_config,
    )
