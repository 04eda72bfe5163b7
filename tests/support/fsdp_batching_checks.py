"""Checks of `Batching` with FSDP2. Every rank runs each `check_` function with a 2-D mesh."""

from __future__ import annotations

import copy
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from fsdp_models import Network, assert_same_weights, make_batch, make_llama, shard, shard_llama
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from mlscale.batching import Batching, GradientNoise
from mlscale.core.errors import UserError


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5, weight_decay=0.01)


def feed(model: nn.Module, batching: Batching, steps: range, sizes: str = "equal") -> None:
    for step in steps:
        ids, labels = make_batch([dist.get_rank()], step, sizes)
        if sizes == "ranks":
            batching.backward(model(ids, labels), samples=(labels >= 0).sum())
            batching.step()
        else:
            model(ids, labels).backward()
            batching.step(samples=(labels >= 0).sum())


def train(
    model: nn.Module, sizes: str, num_steps: int = 7, **settings: Any
) -> list[dict[str, Any]]:
    records: list[dict[str, Any]] = []
    batching = Batching(
        model, make_optimizer(model), micro_batch_size=6, log=records.append, **settings
    )
    feed(model, batching, range(num_steps), sizes)
    with torch.no_grad():  # evaluation leaves the root module unsharded
        model(*make_batch([0], 0))
    batching.finish()
    return records


def train_plain_loop(sizes: str, batches: list[range], dtype: Any = torch.float64) -> Network:
    model = Network(dtype=dtype)
    optimizer, ranks = make_optimizer(model), list(range(dist.get_world_size()))
    for steps in batches:
        ids, labels = zip(*(make_batch(ranks, step, sizes) for step in steps), strict=True)
        model(torch.cat(ids), torch.cat(labels)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    return model


def get_fixed_settings() -> dict[str, Any]:
    return {"controller": "fixed", "first_batch": 12 * dist.get_world_size(), "max_grad_norm": 0.5}


def check_weights_match_plain_loop(mesh: Any) -> None:
    for fsdp_mesh, sizes in ((None, "steps"), (None, "ranks"), (mesh, "ranks")):
        model = shard(Network(), fsdp_mesh)
        with mock.patch.object(DTensor, "redistribute", side_effect=AssertionError):
            train(model, sizes, 3, **get_fixed_settings())
        expected = train_plain_loop(sizes, [range(2), range(2, 3)])
        torch.testing.assert_close(model(*make_batch([0], 9)), expected(*make_batch([0], 9)))
        assert_same_weights(model, expected)


def check_noise_and_batch_sizes_match_ddp(mesh: Any) -> None:
    settings = {"controller": "simigrad:0.99", "first_batch": 6 * mesh.size(), "max_grad_norm": 0.5}
    reference = Network()
    expected = train(DistributedDataParallel(reference), "ranks", **settings)
    assert expected[-1]["parts"] > expected[0]["parts"]
    for fsdp_mesh, is_gate_sharded in ((None, True), (mesh, False)):
        model = Network()
        ignored = set() if is_gate_sharded else set(model.gate.parameters())
        records = train(shard(model, fsdp_mesh, ignored_params=ignored), "ranks", **settings)
        assert records == [pytest.approx(record) for record in expected]
        assert_same_weights(model, reference)


def check_gradient_noise_matches_ddp(mesh: Any) -> None:
    estimates = []
    ddp = DistributedDataParallel(Network(), find_unused_parameters=True)
    for model in (ddp, shard(Network(), mesh)):
        noise = GradientNoise(model)
        for step in range(2):
            model(*make_batch([dist.get_rank()], step)).backward()
            noise.add_part(6)
        estimates.append(noise.measure())
    assert estimates[1] == pytest.approx(estimates[0], rel=1e-6)


def check_mixed_precision(mesh: Any) -> None:
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    model, reference = (
        shard(Network(dtype=torch.float32), mesh, mp_policy=policy),
        Network(dtype=torch.float32),
    )
    records = train(model, "ranks", 2, first_batch=12 * mesh.size())
    expected = train(DistributedDataParallel(reference), "ranks", 2, first_batch=12 * mesh.size())
    assert records[0]["trace"] == pytest.approx(expected[0]["trace"], rel=0.05)
    assert_same_weights(model, reference, 5e-3)


def check_scaler_skips_overflow_in_one_shard(mesh: Any) -> None:
    model, scaler = shard(Network(dtype=torch.float32), mesh), torch.amp.GradScaler("cpu")
    batching = Batching(
        model, make_optimizer(model), micro_batch_size=6, scaler=scaler, **get_fixed_settings()
    )
    for step in range(4):
        ids, labels = make_batch([dist.get_rank()], step, "ranks")
        batching.backward(model(ids, labels), samples=(labels >= 0).sum())
        if step == 0:  # this parameter's only row is in the first shard
            model.gate.bias.grad.to_local().detach().fill_(torch.inf)
        batching.step()
    assert scaler.get_scale() == 2.0**15
    assert_same_weights(model, train_plain_loop("ranks", [range(2, 4)], torch.float32), 1e-5)


def check_resume(mesh: Any) -> None:
    def start(seed: int) -> tuple[Any, Any, Batching]:
        model = shard(Network(seed), mesh)
        optimizer = make_optimizer(model)
        return model, optimizer, Batching(model, optimizer, controller="simigrad:0.99")

    first, second = start(0), start(1)
    feed(first[0], first[2], range(2))
    first[2].finish()
    for saved, resumed in zip(first, second, strict=True):
        resumed.load_state_dict(copy.deepcopy(saved.state_dict()))
    for model, _, batching in (first, second):
        feed(model, batching, range(2, 4))
        batching.finish()
    assert second[2].state_dict() == first[2].state_dict()
    assert_same_weights(second[0], first[0], 0)


def check_parameters_added_between_batches(mesh: Any) -> None:
    models, traces = [Network(), Network()], []
    for model in (DistributedDataParallel(models[0]), shard(models[1], mesh)):
        network = getattr(model, "module", model)
        optimizer = make_optimizer(network.head)
        batching = Batching(model, optimizer, first_batch=mesh.size(), max_batch_size=mesh.size())
        feed(model, batching, range(1))
        network.blocks[0].bias.requires_grad_(True)
        optimizer.add_param_group({"params": list(network.blocks.parameters())})
        feed(model, batching, range(1, 3))
        traces.append(batching.plan.noise_scale)
    assert traces[1] == pytest.approx(traces[0])
    assert_same_weights(models[1], models[0])


def check_llama(mesh: Any) -> None:
    model, reference, records = shard_llama(make_llama(), None), make_llama(), []
    batching = Batching(
        model, make_optimizer(model), first_batch=2 * mesh.size(), log=records.append
    )
    batches = [make_batch([rank], step, "ranks") for step in (2, 3) for rank in range(mesh.size())]
    for ids, labels in batches[dist.get_rank() :: mesh.size()]:
        loss = model(ids[None], labels=labels[None]).loss
        batching.backward(loss, samples=1, weight=(labels[1:] >= 0).sum())
        batching.step()
    ids, labels = map(torch.stack, zip(*batches, strict=True))
    reference(ids, labels=labels).loss.backward()
    make_optimizer(reference).step()
    assert_same_weights(model, reference, 1e-5)
    assert records[0]["trace"] > 0


def check_loop_errors(mesh: Any) -> None:
    rank = dist.get_rank()

    def expect_error(message: str, run: Any) -> None:
        model = shard(Network(), mesh)
        batching = Batching(model, make_optimizer(model))
        with pytest.raises(UserError, match=message):  # noqa: PT012
            run(model, batching, lambda: model(*make_batch([rank], 0)))
            batching.step()

    expect_error("differ in size", lambda _, b, loss: (loss().backward(), b.step(1 + rank)))
    expect_error("one backward", lambda _, __, loss: [loss().backward() for _ in range(2)])
    expect_error("same micro-batch", lambda _, b, loss: (b.backward(loss()), loss().backward()))
    expect_error("differs from", lambda _, b, loss: (b.backward(loss(), 2), b.step(3)))
    expect_error(
        "were modified",
        lambda m, _, loss: (loss().backward(), nn.utils.clip_grad_norm_(m.parameters(), 0.01)),
    )
    expect_error(
        "no sharded gradient",
        lambda m, _, loss: (m.blocks[1].set_requires_gradient_sync(False), loss().backward()),
    )


def check_setup_errors(mesh: Any) -> None:
    model = Network()
    optimizer = make_optimizer(model)
    with pytest.raises(UserError, match="none of the model's"):
        Batching(shard(model, mesh), optimizer)
    model.set_gradient_divide_factor(1.0)
    with pytest.raises(UserError, match="divide_factor"):
        Batching(model, make_optimizer(model))

    model = Network(dist.get_rank())
    shard(model, mesh, ignored_params=set(model.gate.parameters()))
    with pytest.raises(UserError, match="does not shard differ"):
        feed(model, Batching(model, make_optimizer(model)), range(1))

    model = Network()
    fully_shard(model.blocks[0], mesh=mesh["shard"])
    fully_shard(model, mesh=mesh["gossip"])
    with pytest.raises(UserError, match="different device meshes"):
        Batching(model, make_optimizer(model))

    model = parallelize_module(nn.Linear(4, 4), mesh["shard"], ColwiseParallel())
    with pytest.raises(UserError, match="tensor parallelism"):
        Batching(model, make_optimizer(model))
    with pytest.raises(UserError, match="tensor parallelism"):
        Batching(fully_shard(model, mesh=mesh["gossip"]), make_optimizer(model))
