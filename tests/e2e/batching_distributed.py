"""Script that checks `Batching` or `BatchingTrainer` on forked ranks, in one process group."""

from __future__ import annotations

import copy
import datetime
import multiprocessing
import os
import sys
import tempfile
import warnings
from pathlib import Path

import pytest
import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
from batching_cases import Case, assert_same_on_all_ranks, check_case, make_cases

from mlscale.batching.loop import Batching
from mlscale.batching.noise import GradientNoise
from mlscale.core.errors import UserError
from mlscale.core.system.native_output import discard_native_stdout
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.overlap import OverlappedGossip


def make_linear() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(3, 1, dtype=torch.float64)


def sgd(params) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.1)


def check_uneven_inputs_and_outside_parameters(rank: int, world_size: int) -> None:
    """Rank r has 2r + 1 micro-batches. The bias is unfrozen after wrapping."""
    network, reference = make_linear(), make_linear()
    network.bias.requires_grad_(False)
    scales = [torch.tensor(1.0 + r, dtype=torch.float64, requires_grad=True) for r in (rank, 0)]
    params, expected = [*network.parameters(), scales[0]], [*reference.parameters(), scales[1]]
    model, x = DistributedDataParallel(network), torch.randn(world_size, 6, 3, dtype=torch.float64)
    batching = Batching(model, sgd(params), controller="fixed", first_batch=2 * world_size)
    network.bias.requires_grad_(True)
    for row in x[rank, : 2 * rank + 1]:
        (scales[0] * model(row)).square().mean().backward()
        batching.step()
    batching.finish()
    optimizer = sgd(expected)
    for start in range(0, 2 * world_size, 2):
        rows = torch.cat([x[r, : 2 * r + 1][start : start + 2] for r in range(world_size)])
        (scales[1] * reference(rows)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(params, expected)
    batching.close()  # DDP reduces gradients again
    model(x[rank]).sum().backward()
    assert_same_on_all_ranks([network.weight.grad])


def check_sparse_gradients(rank: int, world_size: int) -> None:
    torch.manual_seed(0)
    network = nn.Embedding(30, 2, sparse=True)
    reference, model = copy.deepcopy(network), DistributedDataParallel(network)
    batching = Batching(model, torch.optim.SparseAdam(model.parameters()), controller="fixed")
    optimizer = torch.optim.SparseAdam(reference.parameters())
    for ids in torch.randint(30, (3, world_size, 4)):
        if rank:  # rank 0 has no data
            model(ids[rank]).square().mean().backward()
        batching.step(samples=4 if rank else 0)
        reference(ids[1:]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(network.weight, reference.weight)


def check_subgroup_and_buffers(rank: int, world_size: int) -> None:
    members = [world_size - 2, world_size - 1]
    with discard_native_stdout():
        group = dist.new_group(members)
    if rank in members:
        model = DistributedDataParallel(nn.BatchNorm1d(1), process_group=group)
        batching = Batching(model, sgd(model.parameters()))
        model(torch.tensor([[0.0], [20.0 * (1 + members.index(rank))]])).mean().backward()
        assert batching.step()
        assert model.module.bias.item() == pytest.approx(-0.1)
        assert model.module.running_mean.item() == pytest.approx(1.0)


def check_gossip(rank: int, world_size: int) -> None:
    torch.manual_seed(rank)
    data = torch.randn(4, 8, 3, dtype=torch.float64)
    data[2, 0, 0] = torch.nan if rank else 0
    for algorithm in ("atc", "awc", "allreduce"):
        models = make_linear(), make_linear()
        gossip, plain = (Gossip(m, sgd(m.parameters()), algorithm=algorithm) for m in models)
        batching = Batching(models[0], gossip, max_batch_size=2, max_grad_norm=0.5)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for x in data:
                for rows in (x[:3], x[3:]):
                    models[0](rows).square().mean().backward()
                    batching.step(samples=len(rows))
        assert len(caught) == bool(rank)
        for x in data:
            if x.isfinite().all():
                models[1](x).square().mean().backward()
            plain.step(max_grad_norm=0.5)
            models[1].zero_grad()
        torch.testing.assert_close(*(model.state_dict() for model in models))
    # Ranks with different gradient noise choose the same batch sizes.
    model = make_linear()
    batching = Batching(model, Gossip(model, sgd(model.parameters())))
    for _ in range(40):
        (model(torch.randn(3).double()) - 9 * rank * torch.randn(1)).square().mean().backward()
        batching.step()
    assert_same_on_all_ranks([torch.tensor([batching.plan.batch, batching.plan.steps])])
    model = make_linear()
    with pytest.raises(UserError, match="OverlappedGossip"):
        Batching(model, OverlappedGossip(model, sgd(model.parameters())))


def check_errors(rank: int, world_size: int) -> None:
    model, x = DistributedDataParallel(make_linear()), torch.ones(3, dtype=torch.float64)
    assert GradientNoise(torch.compile(model, backend="eager")).num_ranks == world_size
    model = DistributedDataParallel(make_linear())
    with pytest.raises(UserError, match="without its DistributedDataParallel"):
        Batching(model.module, sgd(model.parameters()))
    batching = Batching(model, torch.optim.SGD([model.module.weight], lr=0.1 + rank))
    model(x).sum().backward()
    with pytest.raises(UserError, match="another optimizer"):
        sgd([model.module.bias]).step()
    with pytest.raises(UserError, match="learning rate differs"):
        batching.step()
    with pytest.raises(UserError, match="join"), model.join():  # noqa: PT012
        model(x).sum().backward()
        batching.step()


def run_rank(entry: str, rank: int, world_size: int, store: str) -> None:
    """Run all checks of one entry point."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(world_size))
    os.environ.update(LOCAL_WORLD_SIZE=str(world_size), MASTER_ADDR="127.0.0.1")
    timeout = datetime.timedelta(seconds=60)
    with discard_native_stdout():
        dist.init_process_group("gloo", store, timeout, world_size, rank)
    cases = make_cases(entry, ("ddp",))
    if entry == "trainer" or world_size > 2:  # a sample, to limit the test's run time
        cases = cases[2::4]
    if world_size == 2:
        cases.append(Case(entry, wrappers=("ddp", "compile"), sizes=(4,)))
    if entry == "loop":
        options = ("find_unused_parameters", "gradient_as_bucket_view", "static_graph")
        cases += [Case(wrappers=(f"ddp:{option}",)) for option in options]
        cases += [Case(wrappers=("compile", "ddp"), sizes=(4,))] * (world_size == 2)
    for case in cases:
        try:
            check_case(case)
        except Exception as error:
            raise AssertionError(case) from error
    if entry == "loop":
        check_uneven_inputs_and_outside_parameters(rank, world_size)
        check_sparse_gradients(rank, world_size)
        check_subgroup_and_buffers(rank, world_size)
        check_gossip(rank, world_size)
        check_errors(rank, world_size)
    dist.barrier()


def main(entry: str, world_size: int) -> int:
    """Fork the ranks, and return 1 if any of them failed."""
    torch.set_num_threads(1)
    if entry == "trainer":
        import mlscale.batching.hf_trainer  # noqa: F401 - imported once, before the fork
    with tempfile.TemporaryDirectory() as directory:
        store, context = Path(directory, "store").as_uri(), multiprocessing.get_context("fork")
        processes = [
            context.Process(target=run_rank, args=(entry, rank, world_size, store))
            for rank in range(world_size)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
    return int(any(process.exitcode for process in processes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2])))
