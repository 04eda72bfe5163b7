"""`OverlappedGossip` on a single rank: bucketed steps during backward match plain training."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

from mlscale.core.errors import UserError
from mlscale.decentral.exchange.buckets import ParameterBucket, assign_buckets
from mlscale.decentral.overlap import OverlappedGossip

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
SECOND_GRADIENT_ERROR = r"second gradient before gossip.step\(\)"


@pytest.fixture(scope="module", autouse=True)
def process_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    rendezvous: Path = tmp_path_factory.mktemp("overlap") / "rendezvous"
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class Model(nn.Module):
    """A model with a layer that is applied twice and an unused layer."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.first, self.unused, self.last = nn.Linear(4, 4), nn.Linear(4, 1), nn.Linear(4, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(torch.tanh(self.first(torch.tanh(self.first(x)))))
        return y


def test_assign_buckets_groups_tensors_in_reverse_order() -> None:
    assert assign_buckets([4, 2, 3, 1], 4) == [
        ParameterBucket(range(2, 4), slice(6, 10)),
        ParameterBucket(range(1, 2), slice(4, 6)),
        ParameterBucket(range(1), slice(0, 4)),
    ]
    assert assign_buckets([4, 2, 9], 4) == [  # an oversized tensor gets its own bucket
        ParameterBucket(range(2, 3), slice(6, 15)),
        ParameterBucket(range(1, 2), slice(4, 6)),
        ParameterBucket(range(1), slice(0, 4)),
    ]
    assert assign_buckets([4, 2], 100) == [ParameterBucket(range(2), slice(0, 6))]


@pytest.mark.parametrize("bucket_bytes", [1, 64, 10**6])
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
def test_overlapped_gossip_on_single_rank_matches_plain_training(
    bucket_bytes: int, kind: Any
) -> None:
    results = []
    for wrapped in (False, True):
        model = Model()
        groups = [
            {"params": model.first.parameters(), "lr": 0.01},
            {"params": [*model.unused.parameters(), *model.last.parameters()]},
        ]
        optimizer = kind(groups, lr=0.1, weight_decay=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
        gossip = OverlappedGossip(model, optimizer, bucket_bytes=bucket_bytes) if wrapped else None
        for _ in range(3):
            optimizer.zero_grad()
            if gossip:
                with gossip.accumulate():
                    model(X[:4]).square().mean().backward()
            else:
                model(X[:4]).square().mean().backward()
            model(X[4:]).square().mean().backward()
            (gossip or optimizer).step()
            scheduler.step()
        results.append((model.state_dict(), optimizer.state_dict()))
        assert len(optimizer.param_groups) == 2
    for name, value in results[0][0].items():
        assert torch.equal(results[1][0][name], value)
    for number, state in results[0][1]["state"].items():
        for name, value in state.items():
            assert value is None or torch.equal(results[1][1]["state"][number][name], value)


def test_overlapped_gossip_rejects_other_algorithms_scaler_and_second_backward() -> None:
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for algorithm in ("tracking", "pga"):
        with pytest.raises(UserError, match=f"'atc', got '{algorithm}'"):
            OverlappedGossip(model, optimizer, algorithm=algorithm)
    gossip = OverlappedGossip(model, optimizer)
    with pytest.raises(UserError, match="before gradients can be unscaled"):
        gossip.step(scaler=torch.amp.GradScaler("cpu"))
    model(X).sum().backward()
    gossip.step()
    optimizer.zero_grad()
    model(X).sum().backward()
    with pytest.raises(UserError, match=SECOND_GRADIENT_ERROR) as caught:
        model(X).sum().backward()
    assert "`with gossip.accumulate():`" in str(caught.value.hint)


class CheckpointedModel(Model):
    """Applies activation checkpointing to the reused layer."""

    def __init__(self, *, use_reentrant: bool) -> None:
        super().__init__()
        self.use_reentrant = use_reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x.clone().requires_grad_()  # reentrant checkpoints need it
        for _ in range(2):
            x = torch.tanh(checkpoint(self.first, x, use_reentrant=self.use_reentrant))
        y: torch.Tensor = self.last(x)
        return y


def test_overlapped_gossip_rejects_reused_layer_in_reentrant_checkpoints() -> None:
    def train(*, use_reentrant: bool) -> None:
        model = CheckpointedModel(use_reentrant=use_reentrant)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gossip = OverlappedGossip(model, optimizer, bucket_bytes=1)
        model(X).sum().backward()
        gossip.step()

    train(use_reentrant=False)
    with pytest.raises(UserError, match=SECOND_GRADIENT_ERROR) as caught:
        train(use_reentrant=True)
    assert str(caught.value.hint).endswith("use_reentrant=False")


def test_overlapped_gossip_detects_stale_gradients_before_stepping() -> None:
    model, generator = Model(), nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model(X).sum().backward()  # leaves stale gradients
    gossip = OverlappedGossip(model, optimizer, bucket_bytes=1)
    before = model.last.weight.detach().clone()
    old = r"^stale gradients"
    with pytest.raises(UserError, match=old):
        model(X).sum().backward()
    with pytest.raises(UserError, match=old):
        gossip.step()
    for set_to_none in (True, False):
        optimizer.zero_grad(set_to_none=set_to_none)
        model(
            generator(X)
        ).sum().backward()  # the generator's loss, which must not update the model
        assert torch.equal(model.last.weight, before)
        optimizer.zero_grad(set_to_none=set_to_none)
        model(X).sum().backward()
        gossip.step()
        assert not torch.equal(model.last.weight, before)
        before = model.last.weight.detach().clone()


def test_overlapped_gossip_detects_clipping_after_backward() -> None:
    model = Model()
    gossip = OverlappedGossip(model, torch.optim.SGD(model.parameters(), lr=0.1), bucket_bytes=1)
    model(X).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with pytest.raises(UserError, match=r"^gradients were modified after backward\(\)"):
        gossip.step()
