"""`Gossip` on a single rank, with a trainer that calls `optimizer.step()` itself."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from mlscale.batching import Batching
from mlscale.core.errors import UserError
from mlscale.decentral import Gossip, OverlappedGossip

if TYPE_CHECKING:
    from collections.abc import Iterator

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module", autouse=True)
def process_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    rendezvous = tmp_path_factory.mktemp("gossip") / "rendezvous"
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class EverySecondStep(torch.optim.SGD):
    """A framework's wrapper, which accumulates two micro-batches."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self.num_calls = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.optimizer, name)

    def step(self) -> None:
        self.num_calls += 1
        if self.num_calls % 2 == 0:
            self.optimizer.step()


def make(**options: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.0), nn.Linear(4, 1))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, **options)


def backward(model: nn.Module) -> torch.Tensor:
    model.zero_grad()
    loss = model(X).square().mean()
    loss.backward()
    return loss


@pytest.mark.parametrize("kind", [Gossip, OverlappedGossip])
def test_optimizer_step_outside_gossip_is_rejected_until_release(kind: type[Gossip]) -> None:
    model, optimizer = make()
    gossip = kind(model, optimizer)
    for stepped in (optimizer, torch.optim.Adam(model.parameters())):
        with pytest.raises(UserError, match=r"(?s)outside Gossip.*attach\(\)"):
            stepped.step()
    make()[1].step()
    gossip.release()
    optimizer.step()


def split(model: nn.Module) -> list[torch.optim.Optimizer]:
    return [torch.optim.SGD(part.parameters(), lr=0.1) for part in (model[:1], model[1:])]


def test_optimizer_that_gossip_was_not_given_is_rejected() -> None:
    model, _ = make()
    given, other = split(model)
    gossip = Gossip(model, given)
    with pytest.raises(UserError, match=r"(?s)SGD steps parameters of the model.*pass both"):
        other.step()
    gossip.release()


def test_optimizer_that_wraps_the_given_one_may_step() -> None:
    class Lookahead(torch.optim.Optimizer):
        def __init__(self, base: torch.optim.Optimizer) -> None:
            super().__init__(base.param_groups, {})
            self.base = base

        def step(self) -> None:
            self.base.step()

    model, optimizer = make()
    gossip = Gossip(model, optimizer).attach()
    backward(model)
    Lookahead(optimizer).step()
    assert gossip.state_dict()["step"] == 1
    gossip.release()


def test_attached_optimizers_must_step_together() -> None:
    model, _ = make()
    first, second = split(model)
    gossip = Gossip(model, [first, second]).attach()
    backward(model)
    with pytest.raises(UserError, match="closure"):
        first.step(lambda: backward(model))
    second.step()
    first.step()
    assert gossip.state_dict()["step"] == 1
    first.step()
    with pytest.raises(UserError, match="again before the other optimizers"):
        first.step()
    second.step()
    gossip.release()


@pytest.mark.parametrize(
    ("kind", "algorithm"), [(Gossip, "qg-dsgdm"), (Gossip, "decentlam"), (OverlappedGossip, "atc")]
)
def test_unsupported_list_of_optimizers_is_rejected(kind: type[Gossip], algorithm: str) -> None:
    model, _ = make()
    with pytest.raises(UserError, match=r"does not support (several|a list of) optimizers"):
        kind(model, split(model), algorithm=algorithm)


@pytest.mark.parametrize("loads_gossip", [False, True])
def test_diloco_warns_if_only_the_optimizer_is_resumed(loads_gossip: bool) -> None:
    model, optimizer = make()
    gossip = Gossip(model, optimizer, algorithm="diloco")
    backward(model)
    gossip.step()
    state = gossip.state_dict()
    gossip.release()
    gossip = Gossip(model, optimizer, algorithm="diloco")
    if loads_gossip:
        gossip.load_state_dict(state)
    backward(model)
    with nullcontext() if loads_gossip else pytest.warns(UserWarning, match="outer momentum"):
        gossip.step()
    backward(model)
    gossip.step()  # Any further warning is an error.
    gossip.release()


def test_assigning_gossip_step_to_optimizer_is_rejected() -> None:
    model, optimizer = make()
    optimizer.step = Gossip(model, optimizer).step
    with pytest.raises(UserError, match=r"calls gossip\.step"):
        optimizer.step()


@pytest.mark.parametrize("is_scheduled_first", [False, True])
def test_attach_matches_step_with_scheduler_closure_and_clipping(is_scheduled_first: bool) -> None:
    options: dict[str, Any] = {"algorithm": "diloco", "inner_steps": 2}
    expected, optimizer = make()
    gossip = Gossip(expected, optimizer, **options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    for _ in range(4):
        gossip.zero_grad()
        expected_loss = expected(X).square().mean()
        expected_loss.backward()
        gossip.step(max_grad_norm=0.1)
        scheduler.step()

    model, optimizer = make()
    if is_scheduled_first:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    Gossip(model, optimizer, **options).attach(max_grad_norm=0.1)
    if not is_scheduled_first:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    for _ in range(4):
        loss = optimizer.step(lambda: backward(model))
        scheduler.step()
    assert loss == expected_loss
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("is_unscaled", [False, True])
@pytest.mark.parametrize("fused", [False, True])
def test_attach_with_scaler_skips_only_the_update_after_overflow(
    fused: bool, is_unscaled: bool
) -> None:
    def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
        scaler = torch.amp.GradScaler("cpu")
        for factor in (1, float("inf"), 1):
            optimizer.zero_grad()
            scaler.scale(model(X).square().mean() * factor).backward()
            if is_unscaled:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale()

    plain, attached = make(fused=fused), make(fused=fused)
    gossip = Gossip(*attached).attach()
    assert train(*attached) == train(*plain)
    assert gossip.state_dict()["step"] == 3
    torch.testing.assert_close(attached[0].state_dict(), plain[0].state_dict())


def test_attach_counts_only_the_steps_that_a_wrapper_passes_on() -> None:
    model, optimizer = make()
    wrapper = EverySecondStep(optimizer)
    with pytest.raises(UserError, match="wraps another optimizer"):
        OverlappedGossip(model, wrapper)
    gossip = Gossip(model, wrapper).attach()
    for _ in range(6):
        backward(model)
        wrapper.step()
    assert gossip.state_dict()["step"] == 3
    gossip.release()
    optimizer.step()
    assert gossip.state_dict()["step"] == 3


def test_attach_rejects_other_ways_to_step() -> None:
    gossip = Gossip(*make()).attach()
    with pytest.raises(UserError, match="twice"):
        gossip.step()
    with pytest.raises(UserError, match="Batching"):
        Batching(gossip.model, gossip)
    with pytest.raises(UserError, match="during backward"):
        OverlappedGossip(*make()).attach()
    with pytest.raises(UserError, match="round_seconds"):
        Gossip(*make(), algorithm="local", round_seconds=1).attach()


def test_ddp_with_communication_hook_is_rejected() -> None:
    model, optimizer = make()
    ddp = DistributedDataParallel(model)
    ddp.register_comm_hook(None, allreduce_hook)
    with pytest.raises(UserError, match="communication hook"):
        Gossip(ddp, optimizer)


def test_mean_state_recomputes_only_trained_statistics_and_leaves_the_replica() -> None:
    model, optimizer = make()
    model.append(nn.BatchNorm1d(1).eval())
    gossip = Gossip(model, optimizer)
    backward(model)
    gossip.step()
    model.eval()  # as after a trainer's evaluation
    replica = copy.deepcopy(model.state_dict())
    rng_state = torch.get_rng_state()
    loader = torch.utils.data.DataLoader(list(zip(X, X, strict=True)), len(X), shuffle=True)
    hidden = model[0](X).detach()
    expected = {**replica, "1.running_mean": hidden.mean(0), "1.running_var": hidden.var(0)}
    with gossip.use_mean(loader):
        torch.testing.assert_close(dict(model.state_dict()), expected)
        with pytest.raises(UserError, match="inside use_mean"):
            gossip.step()
    torch.testing.assert_close(model.state_dict(), replica, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), rng_state)
    assert not model[1].training
    assert model[1].momentum == 0.1
    with pytest.raises(UserError, match="no batch"):
        gossip.mean_state([])
    gossip.step()
