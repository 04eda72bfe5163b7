"""Checks of `Gossip` with FSDP2. Every rank runs each `check_` function with a 2-D mesh.

The reference is an unsharded replica that trains on the batches of all ranks of its shard group.
"""

from __future__ import annotations

import io
import warnings
from typing import Any

import pytest
import torch
import torch.distributed as dist
from fsdp_models import (
    Network,
    assert_same_weights,
    gather,
    make_batch,
    make_llama,
    shard,
    shard_llama,
)
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from mlscale.batching import Batching
from mlscale.core.errors import UserError
from mlscale.decentral import Gossip, OverlappedGossip
from mlscale.decentral.algorithms.registry import ALGORITHMS
from mlscale.decentral.compression.sharded import shard_codec
from mlscale.decentral.compression.top_k import TopKCodec
from mlscale.decentral.graphs.registry import make_graph

OPTIONS: dict[str, Any] = {"graph": "ring", "form": "lazy", "inner_steps": 2}
"""The lazy form keeps two replicas apart."""


def make_optimizer(model: nn.Module, algorithm: str = "atc") -> torch.optim.Optimizer:
    momentum = 0 if ALGORITHMS[algorithm].has_builtin_momentum else 0.5
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=momentum, weight_decay=0.01)


def make_gossip(model: nn.Module, algorithm: str = "atc", **options: Any) -> Gossip:
    return Gossip(model, make_optimizer(model, algorithm), algorithm=algorithm, **OPTIONS | options)


def make_pair(mesh: Any, dtype: Any = torch.float64, **options: Any) -> tuple[Gossip, Gossip]:
    """Return a sharded and an unsharded `Gossip`. The broadcast makes the replicas equal."""
    models = [Network(mesh["gossip"].get_local_rank(), dtype) for _ in range(2)]
    return (
        make_gossip(shard(models[0], mesh["shard"]), **options),
        make_gossip(models[1], group=mesh["gossip"], **options),
    )


def get_data_ranks(model: nn.Module, mesh: Any) -> list[int]:
    return [dist.get_rank()] if hasattr(model, "reshard") else mesh["shard"].mesh.tolist()


def train(gossip: Gossip, mesh: Any, steps: range, **step_options: Any) -> None:
    for step in steps:
        gossip.optimizer.zero_grad()
        gossip.model(*make_batch(get_data_ranks(gossip.model, mesh), step)).backward()
        gossip.step(**step_options)


def check_atc_matches_mixing_matrix(mesh: Any) -> None:
    gossip = make_gossip(shard(Network(), mesh["shard"]), group=mesh.get_group("gossip"))
    train(gossip, mesh, range(2))
    models = [Network() for _ in mesh.mesh]
    optimizers = [make_optimizer(model) for model in models]
    w_NN = torch.from_numpy(make_graph("ring", len(models), form="lazy").at(0).to_dense())
    for step in range(2):
        for model, optimizer, ranks in zip(models, optimizers, mesh.mesh.tolist(), strict=True):
            model(*make_batch(ranks, step)).backward()
            optimizer.step()
            optimizer.zero_grad()
        x_NP = w_NN @ torch.stack([nn.utils.parameters_to_vector(m.parameters()) for m in models])
        for model, x_P in zip(models, x_NP.detach(), strict=True):
            nn.utils.vector_to_parameters(x_P, model.parameters())
    assert_same_weights(gossip.model, models[mesh["gossip"].get_local_rank()])

    with torch.no_grad():  # evaluation leaves the root module unsharded
        gossip.model(*make_batch([0], 0))
    assert gossip.disagreement() == pytest.approx(x_NP.detach().var(0, correction=0).sum().item())
    gossip.model.offset.fill_(1 + dist.get_rank())
    mean = gossip.mean_state()
    assert isinstance(mean["head.weight"], DTensor)
    nn.utils.vector_to_parameters(x_NP.detach().mean(0), models[0].parameters())
    models[0].offset.fill_(1)  # that of rank 0
    torch.testing.assert_close(gather(mean), models[0].state_dict())
    gossip.model.load_state_dict(mean)
    torch.testing.assert_close(*(m(*make_batch([0], 0)) for m in (gossip.model, models[0])))


def check_algorithms_match_unsharded(mesh: Any) -> None:
    for algorithm, codec in [*((name, "top-k") for name in ALGORITHMS), ("choco", "sign")]:
        pair = make_pair(mesh, algorithm=algorithm, codec=codec)
        for gossip in pair:
            train(gossip, mesh, range(2), max_grad_norm=0.5)
        try:  # codecs send float32
            assert_same_weights(
                pair[0].model, pair[1].model, 1e-7 if algorithm == "choco" else 1e-9
            )
            assert 0 < pair[0].traffic.sent_bytes < pair[1].traffic.sent_bytes
        except AssertionError as error:
            raise AssertionError(algorithm, codec) from error


def check_stochastic_codec_is_close_to_unsharded(mesh: Any) -> None:
    pair = make_pair(mesh, algorithm="choco", codec="quantize")
    for gossip in pair:
        train(gossip, mesh, range(2))
    assert_same_weights(pair[0].model, pair[1].model, 3e-3)


def check_top_k_selects_exactly_k_among_ties(mesh: Any) -> None:
    x_P, index = torch.tensor([1.0, -1, 1, 0, 3, 1, -1, 1] * mesh.size(1)), mesh.get_local_rank(1)
    for fraction in (0.01, 0.2, 0.5, 1.0):
        whole = TopKCodec(fraction)
        codec = shard_codec(whole, len(x_P), mesh.get_group("shard"), mesh.get_group("gossip"))
        part_P = codec.decode(codec.encode(x_P.split(8)[index], torch.Generator()), 8)
        expected_P = whole.decode(whole.encode(x_P, torch.Generator()), len(x_P))
        total = part_P.abs().sum()
        dist.all_reduce(total, group=mesh.get_group("shard"))
        assert total == expected_P.abs().sum()


def check_rank_without_parameters(mesh: Any) -> None:
    cases = [("choco", codec) for codec in ("top-k", "sign", "quantize")]
    for algorithm, codec in [*cases, ("sgp", "sign"), ("allreduce", "sign")]:
        models = []
        for is_sharded in (True, False):
            torch.manual_seed(0)
            model = nn.Linear(6, 1, dtype=torch.float64)
            if is_sharded:
                fully_shard(model, mesh=mesh["shard"])
            gossip = make_gossip(model, algorithm, codec=codec, group=mesh["gossip"])
            x = make_batch(get_data_ranks(model, mesh), 0)[0].view(-1, 6).double()
            model(x).sin().mean().backward()
            gossip.step(max_grad_norm=0.5)
            models.append(model)
        assert_same_weights(*models, 3e-3 if codec == "quantize" else 1e-7)


def check_resume(mesh: Any) -> None:
    for algorithm, dtype in (("choco", torch.float64), ("diloco", torch.bfloat16)):
        first, second = (
            make_gossip(shard(Network(seed, dtype), mesh["shard"]), algorithm) for seed in (0, 1)
        )
        train(first, mesh, range(3))
        file = io.BytesIO()
        torch.save([part.state_dict() for part in (first.model, first.optimizer, first)], file)
        states = torch.load(io.BytesIO(file.getvalue()))
        for part, state in zip((second.model, second.optimizer, second), states, strict=True):
            part.load_state_dict(state)
        for gossip in (first, second):
            train(gossip, mesh, range(3, 4))
        assert_same_weights(second.model, first.model, 0)
    with pytest.raises(UserError, match="state of shard 7 of 8"):
        second.load_state_dict(states[2] | {"shard": "shard 7 of 8"})


def check_mixed_precision_and_scaler(mesh: Any) -> None:
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    sharded = make_gossip(shard(Network(0, torch.float32), mesh["shard"], mp_policy=policy))
    reference = make_gossip(Network(0, torch.float32), group=mesh["gossip"])
    for gossip in (sharded, reference):
        model, scaler = gossip.model, torch.amp.GradScaler("cpu")
        for step in range(2):
            model.zero_grad()
            scaler.scale(model(*make_batch(get_data_ranks(model, mesh), step))).backward()
            if step == mesh["gossip"].get_local_rank():  # only the first shard has this row
                model.gate.bias.grad.mul_(torch.inf)
            gossip.step(scaler=scaler, max_grad_norm=0.5)
            scaler.update()
    assert_same_weights(sharded.model, reference.model, 5e-3)


def check_uneven_inputs(mesh: Any) -> None:
    for algorithm in ("awc", "allreduce"):
        pair = make_pair(mesh, algorithm=algorithm)
        for gossip in pair:
            with gossip.join():
                train(gossip, mesh, range(1 + mesh["gossip"].get_local_rank()))
        assert_same_weights(pair[0].model, pair[1].model)


def check_batching(mesh: Any) -> None:
    pair, plans = make_pair(mesh), []
    for gossip in pair:
        ranks = get_data_ranks(gossip.model, mesh)
        size = 12 * mesh.size(1)
        batching = Batching(
            gossip.model,
            gossip,
            micro_batch_size=6,
            first_batch=size,
            max_batch_size=size,
            min_batch_size=size,
            max_grad_norm=0.5,
        )
        for step in range(3):
            for rank in ranks:
                ids, labels = make_batch([rank], step, "ranks")
                batching.backward(gossip.model(ids, labels), samples=(labels >= 0).sum())
                batching.step()
        batching.finish()
        plans.append(batching.state_dict() | {"num_ranks": 0})
    assert plans[0] == pytest.approx(plans[1])
    assert_same_weights(pair[0].model, pair[1].model)


def check_llama(mesh: Any) -> None:
    models = shard_llama(make_llama(), mesh["shard"]), make_llama()
    for model, group in zip(models, (None, mesh["gossip"]), strict=True):
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-4)
        gossip = Gossip(model, optimizer, group=group, **OPTIONS)
        for step in range(2):
            ids = make_batch(get_data_ranks(model, mesh), step)[0].view(-1, 6)
            model(ids, labels=ids).loss.backward()
            gossip.step(max_grad_norm=0.5)
            optimizer.zero_grad()
    assert_same_weights(*models, 1e-5)


def check_custom_algorithm_must_be_elementwise(mesh: Any) -> None:
    class Clipped(ALGORITHMS["awc"]):
        def transform_gradient(self, g: torch.Tensor) -> None:
            g /= g.norm().clamp(min=1.0)

    def run(algorithm: type, *, is_sharded: bool) -> nn.Module:
        model = Network(0, torch.float64)
        model = shard(model, mesh["shard"]) if is_sharded else model
        gossip = Gossip(model, make_optimizer(model), algorithm=algorithm, group=mesh["gossip"])
        train(gossip, mesh, range(2))
        return model

    declared = type("Declared", (ALGORITHMS["atc"],), {"is_elementwise": True})
    plain = run(declared, is_sharded=False)
    assert_same_weights(run(declared, is_sharded=True), plain, 1e-9)
    with pytest.warns(UserWarning, match="Inherited sees only this rank's shard"):
        undeclared = run(type("Inherited", (declared,), {}), is_sharded=True)
    assert_same_weights(undeclared, plain, 1e-9)
    for name, builtin in ALGORITHMS.items():  # the guard allows the hooks that a class inherits
        model = shard(Network(0, torch.float64), mesh["shard"])
        with pytest.warns(UserWarning, match=f"{name} sees only"):
            gossip = Gossip(
                model,
                torch.optim.SGD(model.parameters(), lr=0.1),
                graph="complete",
                algorithm=type(name, (builtin,), {}),
                inner_steps=2 if name in ("local", "pga", "diloco") else None,
                group=mesh["gossip"],
            )
        train(gossip, mesh, range(2))
    with pytest.warns(UserWarning, match="Clipped"), pytest.raises(UserError, match="of norm"):
        run(Clipped, is_sharded=True)


def check_errors(mesh: Any) -> None:
    def expect_error(message: str, model: nn.Module, **options: Any) -> None:
        with pytest.raises(UserError, match=message):
            make_gossip(model, **options)

    expect_error("HSDP", shard(Network(), mesh))
    model = shard(Network(), mesh["shard"])
    expect_error("holds the same shard", model, group=mesh["shard"])
    expect_error("holds the same shard", model, group=dist.group.WORLD)
    expect_error("1-D device mesh", model, group=mesh)
    with pytest.raises(UserError, match="does not support FSDP"):
        OverlappedGossip(model, make_optimizer(model))
    gossip = make_gossip(model)
    model.float()
    with pytest.raises(UserError, match="moved or cast"):
        gossip.step()

    model = Network()
    fully_shard(model.blocks[0], mesh=mesh["shard"])
    expect_error("does not shard the trainable parameter embed.weight", model)
    width = 4 + mesh["gossip"].get_local_rank()
    expect_error("differ between replicas", fully_shard(nn.Linear(4, width), mesh=mesh["shard"]))
    expect_error(
        "tensor par", parallelize_module(nn.Linear(4, 4), mesh["shard"], ColwiseParallel())
    )
    with warnings.catch_warnings(action="ignore"):
        legacy = FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"))
    expect_error("FSDP1", legacy)
    with pytest.raises(UserError, match="FSDP1"):
        Batching(legacy, make_optimizer(legacy))

    gossip = make_gossip(Network())
    shard(gossip.model, mesh["shard"])
    with pytest.raises(UserError, match="sharded after"):
        gossip.step()
    with pytest.warns(UserWarning, match="only replica"):
        make_gossip(shard(Network(), None))
