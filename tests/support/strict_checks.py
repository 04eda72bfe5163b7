"""Checks of the device emulation itself, which tests/e2e/test_emulated_rules.py runs under it.

Usage: python strict_checks.py [RANK DIRECTORY]. With arguments, this is one of two NCCL ranks.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from strict_device import reset_usage, usage
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader


def check_placement(device: str) -> None:
    x = torch.ones(3, device=device)
    assert (x[1:] * torch.tensor(2.0))[torch.tensor([0])].device == torch.device(device, 0)
    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(3)
    with pytest.raises(RuntimeError, match="same device"):
        torch.nn.Linear(3, 1)(x)
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3)[x.long()]
    with pytest.raises(RuntimeError, match="same device"), ThreadPoolExecutor() as pool:
        pool.submit(lambda: x + torch.ones(3)).result()
    with pytest.raises(TypeError, match="numpy"):
        x.numpy()
    weight = torch.ones(3, requires_grad=True)
    (weight.to(device) * x).sum().backward()
    assert weight.grad.device.type == "cpu"


def check_generators(device: str) -> None:
    with pytest.raises(RuntimeError, match="generator"):
        torch.rand(3, device=device, generator=torch.Generator())
    with pytest.raises(RuntimeError, match="generator"):
        torch.rand(3, generator=torch.Generator(device))
    with pytest.raises(RuntimeError, match="wrong size"):
        torch.Generator(device).set_state(torch.get_rng_state())
    module, x = torch.get_device_module(device), torch.ones(64, device=device)
    cpu_state, device_state = torch.get_rng_state(), module.get_rng_state()
    mask = torch.dropout(x, 0.5, True)
    assert torch.equal(torch.get_rng_state(), cpu_state)
    assert not torch.equal(torch.dropout(x, 0.5, True), mask)
    module.set_rng_state(device_state)
    assert torch.equal(torch.dropout(x, 0.5, True), mask)


def check_transfers(device: str) -> None:
    reset_usage()
    x = torch.ones(3).pin_memory().to(device, non_blocking=True)
    torch.ones(3).to(device)
    assert (usage.async_copies, usage.blocking_copies.total()) == ({"pinned": 1}, 1)
    with pytest.raises(RuntimeError, match="cannot pin"):
        x.pin_memory()
    copies = [x.to("cpu", non_blocking=True), torch.empty(3).copy_(x, non_blocking=True)]
    assert torch.stack(copies).isnan().all()
    assert not usage.syncs
    torch.accelerator.synchronize()
    assert torch.stack(copies).eq(1).all()
    for read in (x.cpu, x.tolist, x[0].item, x.nonzero, lambda: x[x > 0], lambda: bool(x[0])):
        reset_usage()
        read()
        assert usage.syncs.total() == 1


def check_loader_workers(device: str) -> None:
    forked = {"num_workers": 1, "multiprocessing_context": "fork"}  # not the default in Python 3.14
    loader = DataLoader([1], collate_fn=lambda _: torch.ones(1, device=device), **forked)
    with pytest.raises(RuntimeError, match="forked subprocess"):
        list(loader)
    if device == "cuda":
        assert all(batch.is_pinned() for batch in DataLoader([1], pin_memory=True, **forked))


def check_mixed_precision(device: str) -> None:
    model, x = torch.nn.Linear(3, 1).to(device), torch.ones(2, 3, device=device)
    with torch.autocast("cpu", torch.bfloat16):
        assert model(x).dtype == torch.float32
    with torch.autocast(device, torch.float16):
        assert (torch.eye(2) @ torch.eye(2)).dtype == torch.float32
        output = model(x)
    assert output.dtype == torch.float16
    scaler = torch.amp.GradScaler(device, init_scale=2.0**20)
    scaler.scale(output.float().sum()).backward()  # overflows float16
    scaler.step(torch.optim.SGD(model.parameters()))
    scaler.update()
    assert scaler.get_scale() == 2.0**19
    assert model.weight.isfinite().all()
    reset_usage()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer.zero_grad()
    scaler.scale(model(x).sum()).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    assert not usage.syncs
    assert model.weight.isfinite().all()


def check_fused_optimizers(device: str) -> None:
    columns = torch.ones(2, 4, device=device)[:, :2]
    transposed = torch.ones(2, 2, device=device).T
    for param in (columns, transposed):
        param.grad = torch.ones(2, 2, device=device)
        for optimizer_type in (torch.optim.SGD, torch.optim.AdamW):
            with pytest.raises(RuntimeError, match="dense tensors with the same layout"):
                optimizer_type([param], fused=True).step()


def check_mps() -> None:
    x = torch.eye(2, device="mps")
    with pytest.raises(TypeError, match="float64"):
        x.double()
    with pytest.raises(TypeError, match="float64"):
        torch.ones(2, dtype=torch.float64).to("mps")
    with pytest.raises(NotImplementedError, match="MPS"):
        torch.ormqr(x, x[0], x)


def check_cuda() -> None:
    """Check a machine with three GPUs, before this process has used any of them."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    assert not torch.cuda.is_available()
    os.environ["CUDA_VISIBLE_DEVICES"] = "2,0"
    x = torch.ones(64, device="cuda", requires_grad=True)
    assert set(usage.ops) == {"cuda:2"}
    del os.environ["CUDA_VISIBLE_DEVICES"]
    assert torch.cuda.device_count() == 2
    with pytest.raises(RuntimeError, match="ordinal"):
        x.to("cuda:2")
    with pytest.raises(RuntimeError, match="same device"):
        x + x.to("cuda:1")
    output = checkpoint(torch.nn.Dropout(), x, use_reentrant=False)
    output.sum().backward()
    assert torch.equal(x.grad, output)


def check_nccl(rank: int, directory: str) -> None:
    """Check two ranks. The last exchange deadlocks, which ends the process."""
    dist.init_process_group("nccl", f"file://{directory}/store", rank=rank, world_size=2)
    x, peer = torch.ones(1, device=rank), 1 - rank
    dist.all_reduce(x)
    assert x.item() == 2
    with pytest.raises(RuntimeError, match="No backend type"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(RuntimeError, match="recvAnysource"):
        dist.recv(x)
    for tag in (1, 2):  # Messages are matched by their order, not by their tags.
        if rank == 0:
            dist.send(x * tag, peer, tag=tag)
        else:
            dist.recv(x, peer, tag=3 - tag)
            assert x.item() == 2 * tag
    with pytest.raises(RuntimeError, match="more than one thread"), ThreadPoolExecutor() as pool:
        pool.submit(dist.all_reduce, x).result()
    dist.barrier()
    os.environ["STRICT_NCCL_TIMEOUT"] = "0.2"
    for work in [dist.isend(x, peer), dist.irecv(x.clone(), peer)]:
        work.wait()


if __name__ == "__main__":
    if sys.argv[1:]:
        check_nccl(int(sys.argv[1]), sys.argv[2])
    else:
        device_type = torch.accelerator.current_accelerator().type
        check_cuda() if device_type == "cuda" else check_mps()
        check_placement(device_type)
        check_generators(device_type)
        check_transfers(device_type)
        check_loader_workers(device_type)
        check_mixed_precision(device_type)
        check_fused_optimizers(device_type)
