"""A script that tests `Gossip` on four forked gloo ranks and prints the errors as JSON."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.system.native_output import discard_native_stdout
from mlscale.decentral.exchange.group import NcclMixer
from mlscale.decentral.exchange.processes import ProcessMixer
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.overlap import OverlappedGossip

NUM_RANKS = 4
STEPS = 4


class Model(nn.Module):
    """A model with batch norm and tied weights."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.norm, self.last = nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 3)
        self.again = nn.Linear(6, 6)
        self.again.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(self.norm(self.again(torch.tanh(self.first(x)))))
        return y


class PartlyUnusedModel(nn.Module):
    """A model with a layer that the loss does not use."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.used, self.unused = nn.Linear(6, 3), nn.Linear(2, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.used(x)
        return y


def make_batch(rank: int, step: int) -> torch.Tensor:
    return torch.randn(8, 6, generator=torch.Generator().manual_seed(100 * step + rank))


def make_sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def backward(model: nn.Module, rank: int, step: int, clip: float | None = 0.1) -> None:
    model.zero_grad()
    model(make_batch(rank, step)).square().mean().backward()
    if clip is not None:
        nn.utils.clip_grad_norm_(model.parameters(), clip)


def flatten_parameters(model: nn.Module) -> torch.Tensor:
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def set_parameters(model: nn.Module, x_P: torch.Tensor) -> None:
    with torch.no_grad():
        nn.utils.vector_to_parameters(x_P, model.parameters())


def train_reference(order: str, clip: float | None = 0.1) -> torch.Tensor:
    """Return the parameters (N, P) after applying the update rule with dense mixing matrices."""
    models = [Model(0) for _ in range(NUM_RANKS)]
    optimizers = [make_sgd(model) for model in models]
    graph = make_graph("exp", NUM_RANKS)
    for step in range(STEPS):
        w_NN = torch.from_numpy(graph.at(step).to_dense()).float()
        before_NP = torch.stack([flatten_parameters(model) for model in models])
        for rank, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            backward(model, rank, step, clip)
            optimizer.step()
        x_NP = torch.stack([flatten_parameters(model) for model in models])
        x_NP = w_NN @ x_NP if order == "atc" else w_NN @ before_NP + x_NP - before_NP
        for model, x_P in zip(models, x_NP, strict=True):
            set_parameters(model, x_P)
    return torch.stack([flatten_parameters(model) for model in models])


def train_with_gossip(
    rank: int, kind: Any, clip: float | None = 0.1, **options: Any
) -> tuple[Any, Any]:
    model = Model(rank)  # the broadcast makes the ranks' models equal
    gossip = kind(model, make_sgd(model), **options)
    for step in range(STEPS):
        backward(model, rank, step, clip)
        gossip.step()
    return model, gossip


def compare_with_ddp(rank: int) -> dict[str, float]:
    """Return the error of all-reduce against DDP, with clipping and with uneven inputs."""
    errors = {}
    for case in ("clipped", "uneven"):
        limit = 0.1 if case == "clipped" else None
        wrapped, model = (
            nn.parallel.DistributedDataParallel(PartlyUnusedModel(), find_unused_parameters=True),
            PartlyUnusedModel(),
        )
        optimizer = torch.optim.SGD(wrapped.parameters(), lr=0.1, weight_decay=0.1)
        model_optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)
        gossip = Gossip(model, model_optimizer, algorithm="allreduce")
        steps = STEPS if limit else STEPS + rank
        with wrapped.join():
            for step in range(steps):
                backward(wrapped, rank, step, limit)
                optimizer.step()
        with gossip.join():
            for step in range(steps):
                backward(model, rank, step, None)
                gossip.step(max_grad_norm=limit)
        errors[case] = float((flatten_parameters(model) - flatten_parameters(wrapped)).abs().max())
    return errors


def train_with_resume(rank: int, algorithm: str) -> torch.Tensor:
    model = Model(0)
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer, algorithm=algorithm, codec="sign")
    for step in range(STEPS):
        if step == STEPS // 2:
            checkpoint = model.state_dict(), optimizer.state_dict(), gossip.state_dict()
            model = Model(5)
            optimizer = make_sgd(model)
            gossip = Gossip(model, optimizer, algorithm=algorithm, codec="sign")
            model.load_state_dict(checkpoint[0])
            optimizer.load_state_dict(checkpoint[1])
            gossip.load_state_dict(checkpoint[2])
        backward(model, rank, step)
        gossip.step()
    return flatten_parameters(model)


def compare_batched_p2p(rank: int) -> float:
    """Return the error of batched point-to-point operations, as for NCCL, against single ones."""
    graph, x_P = make_graph("onepeer", NUM_RANKS), make_batch(rank, 0).flatten()
    mixers = [
        ProcessMixer(rank, NUM_RANKS, graph.at),
        NcclMixer(rank, NUM_RANKS, graph.at, device=torch.device("cpu")),
    ]
    ProcessMixer.bucket_bytes = NcclMixer.bucket_bytes = 64
    errors = [
        float((mixers[0].start(x_P, step)() - mixers[1].start(x_P, step)()).abs().max())
        for step in range(2)
    ]
    assert mixers[0].traffic.sent_bytes == mixers[1].traffic.sent_bytes
    return max(errors)


def check_timed_rounds(rank: int) -> list[float]:
    """Take `rank` steps of (rank + 1) samples in one round. Each step lowers the weight by 1."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    gossip = Gossip(model, optimizer, algorithm="local", round_seconds=3_600)
    for _ in range(rank):
        model.weight.grad = torch.ones(1, 1)
        gossip.step(samples=rank + 1)
    gossip.finish()
    return model.weight.flatten().tolist()


def check_overlapped_sync(rank: int) -> float:
    """Return the largest difference between an uninterrupted run and one that reloads its state."""
    finals = []
    for reloads in (False, True):
        model = Model(0)
        optimizer = make_sgd(model)
        options = {"algorithm": "diloco", "sync_dtype": "int8", "overlap_sync": True}
        gossip = Gossip(model, optimizer, inner_steps=4, **options)
        for step in range(7):
            optimizer.zero_grad()
            model(make_batch(rank, step)).square().mean().backward()
            gossip.step()
            if reloads:
                state = gossip.state_dict()
                gossip.release()
                gossip = Gossip(model, optimizer, inner_steps=4, broadcast=False, **options)
                gossip.load_state_dict(state)
        gossip.finish()
        finals.append(flatten_parameters(model))
    return float((finals[0] - finals[1]).abs().max())


def train_attached(rank: int, **ddp_options: Any) -> float:
    """Return the error of a loop that keeps DDP and `optimizer.step()` against a plain `Gossip`."""
    expected, _ = train_with_gossip(rank, Gossip)
    ddp = nn.parallel.DistributedDataParallel(Model(rank), **ddp_options)
    optimizer = make_sgd(ddp)
    gossip = Gossip(ddp, optimizer).attach()
    for step in range(STEPS):
        with ddp.no_sync() if step == 1 else contextlib.nullcontext():
            backward(ddp, rank, step)
        optimizer.step()
        ddp.require_backward_grad_sync = True
        with gossip.use_mean([make_batch(rank, step)]), torch.no_grad():
            ddp.eval()(make_batch(rank, step))
        ddp.train()
    states = zip(ddp.state_dict().values(), expected.state_dict().values(), strict=True)
    return max(float((actual - value).abs().max()) for actual, value in states)


def check_recomputed_statistics(rank: int) -> dict[str, Any]:
    """Compare with `update_bn` on all ranks' batches. Rank r has r of them."""
    _, gossip = train_with_gossip(rank, Gossip, algorithm="diloco", inner_steps=3)
    expected = Model(0)
    actual = gossip.mean_state([make_batch(rank, step) for step in range(rank)])
    expected.load_state_dict(gossip.mean_state())
    batches = [make_batch(other, step) for other in range(NUM_RANKS) for step in range(other)]
    torch.optim.swa_utils.update_bn(batches, expected)
    names = [name for name in actual if "num_batches" not in name]
    errors = [float((actual[name] - expected.state_dict()[name]).abs().max()) for name in names]
    return {"recomputed": max(errors)}


def run_checks(rank: int) -> dict[str, Any]:
    results: dict[str, Any] = {}
    gathered = [torch.zeros_like(flatten_parameters(Model(0))) for _ in range(NUM_RANKS)]
    for order in ("atc", "awc"):
        model, gossip = train_with_gossip(rank, Gossip, algorithm=order)
        results[order] = float(
            (flatten_parameters(model) - train_reference(order)[rank]).abs().max()
        )
    dist.all_gather(gathered, flatten_parameters(model))
    x_NP = torch.stack(gathered).numpy().astype(np.float64)
    expected = np.square(x_NP - x_NP.mean(0)).sum() / NUM_RANKS
    results["disagreement"] = gossip.disagreement() / expected - 1
    mean = gossip.mean_state()
    other = Model(0)
    other.load_state_dict(mean)
    results["mean"] = float(np.abs(flatten_parameters(other).numpy() - x_NP.mean(0)).max())
    statistics = [torch.zeros(6) for _ in range(NUM_RANKS)]
    dist.all_gather(statistics, model.norm.running_mean)
    results["mean_statistics"] = float(
        (other.norm.running_mean - torch.stack(statistics).mean(0)).abs().max()
    )
    plain, _ = train_with_gossip(rank, Gossip, clip=None)
    for bucket_bytes in (1, 100, 10**6):
        model, overlapped = train_with_gossip(
            rank, OverlappedGossip, clip=None, bucket_bytes=bucket_bytes
        )
        results[f"overlap-{bucket_bytes}"] = float(
            (flatten_parameters(model) - flatten_parameters(plain)).abs().max()
        )
    results["sent_bytes"] = overlapped.traffic.sent_bytes / (
        STEPS * flatten_parameters(model).nbytes
    )
    reduced, _ = train_with_gossip(rank, Gossip, algorithm="allreduce", clip=None)
    dist.all_gather(gathered, flatten_parameters(reduced))
    results["allreduce_apart"] = float((gathered[0] - flatten_parameters(reduced)).abs().max())
    for algorithm in ("awc", "sgp", "choco", "tracking"):
        uninterrupted, _ = train_with_gossip(rank, Gossip, algorithm=algorithm, codec="sign")
        results[f"resumed-{algorithm}"] = float(
            (train_with_resume(rank, algorithm) - flatten_parameters(uninterrupted)).abs().max()
        )
    results["timed"], results["overlapped_sync"] = (
        check_timed_rounds(rank),
        check_overlapped_sync(rank),
    )
    results["batched"] = compare_batched_p2p(rank)
    results |= compare_with_ddp(rank)
    results["attached"] = train_attached(rank)
    for option in ("static_graph", "find_unused_parameters", "gradient_as_bucket_view"):
        results[f"attached-{option}"] = train_attached(rank, **{option: True})
    results |= check_recomputed_statistics(rank)
    try:
        odd = nn.Linear(4, 4 + rank)
        Gossip(odd, make_sgd(odd))
    except UserError as error:
        results["sizes"] = error.message
    return results


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for rank in range(NUM_RANKS):
            if os.fork() == 0:
                torch.set_num_threads(1)  # again after the fork; see fsdp_ranks.py
                rendezvous = f"file://{directory / 'rendezvous'}"
                with discard_native_stdout():
                    dist.init_process_group("gloo", rendezvous, rank=rank, world_size=NUM_RANKS)
                (directory / str(rank)).write_text(json.dumps(run_checks(rank)))
                dist.destroy_process_group()
                os._exit(0)
        codes = [os.waitstatus_to_exitcode(os.wait()[1]) for _ in range(NUM_RANKS)]
        if any(codes):
            sys.exit(f"ranks exited with codes {codes}")
        results = [json.loads((directory / str(rank)).read_text()) for rank in range(NUM_RANKS)]
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
