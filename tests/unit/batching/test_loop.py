"""Adaptive batches in a plain loop: the same steps as large batches, and what is refused."""

import pytest
import torch
from torch import nn

from mlscale.batching.controllers.base import Controller, ControllerInput
from mlscale.batching.loop import Batching
from mlscale.core.errors import WorkFailed


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))


def loss_of(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(x), y)


def examples(num: int) -> tuple[torch.Tensor, torch.Tensor]:
    rng = torch.Generator().manual_seed(1)
    return torch.randn(num, 5, generator=rng), torch.randint(3, (num,), generator=rng)


class Listed(Controller):
    """Asks for given batches."""

    def __init__(self, *batches: float) -> None:
        self.batches = list(batches)

    def next_batch(self, seen: ControllerInput) -> float:
        return self.batches.pop(0)


def test_steps_are_those_of_large_batches() -> None:
    x, y = examples(96)
    plain, adaptive = network(), network()
    sgd = torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9)
    begin = 0
    for size in (8, 24, 12, 52):
        sgd.param_groups[0]["lr"] = 0.1 * (size / 8) ** 0.5
        loss_of(plain, x[begin : begin + size], y[begin : begin + size]).backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 0.3)
        sgd.step()
        sgd.zero_grad()
        begin += size

    optimizer = torch.optim.SGD(adaptive.parameters(), lr=0.1, momentum=0.9)
    records = []
    batching = Batching(
        adaptive,
        optimizer,
        controller=Listed(24, 12, 52, 8),
        micro_batch=4,
        first_batch=8,
        max_grad_norm=0.3,
        log=records.append,
    )
    stepped = []
    for begin in range(0, 96, 4):
        loss_of(adaptive, x[begin : begin + 4], y[begin : begin + 4]).backward()
        stepped.append(batching.step())
    assert [number for number, did in enumerate(stepped, start=1) if did] == [2, 8, 11, 24]
    assert [record["batch"] for record in records] == [8, 24, 12, 52]
    assert optimizer.param_groups[0]["lr"] == 0.1
    for ours, theirs in zip(adaptive.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=1e-5, atol=1e-6)


def test_clipping_and_scaled_losses_change_no_measurement() -> None:
    x, y = examples(64)
    found = []
    for settings in ({}, {"max_grad_norm": 1e-3}, {"scaler": torch.amp.GradScaler("cpu")}):
        model, records = network(), []
        batching = Batching(
            model,
            torch.optim.SGD(model.parameters(), lr=0.0),
            micro_batch=8,
            log=records.append,
            **settings,
        )
        for begin in range(0, 64, 8):
            loss = loss_of(model, x[begin : begin + 8], y[begin : begin + 8])
            scaler = settings.get("scaler")
            (loss if scaler is None else scaler.scale(loss)).backward()
            batching.step()
        found.append([record["cosine"] for record in records])
    assert found[0] == pytest.approx(found[1], rel=1e-4)
    assert found[0] == pytest.approx(found[2], rel=1e-4)


def test_beta2_looks_back_over_as_many_samples() -> None:
    seen = []

    class Spy(torch.optim.Adam):
        def step(self, closure=None):  # type: ignore[no-untyped-def]
            seen.append(self.param_groups[0]["betas"])
            return super().step(closure)

    model = network()
    optimizer = Spy(model.parameters())
    batching = Batching(model, optimizer, controller=Listed(6, 2), keep_beta2=True)
    x, y = examples(8)
    for number in range(8):
        loss_of(model, x[number : number + 1], y[number : number + 1]).backward()
        batching.step()
    assert seen == [(0.9, 0.999), (0.9, 0.999**3)]
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)


def test_measures_every_third_step_alone() -> None:
    model, records = network(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    batching = Batching(
        model, optimizer, max_batch=2, first_batch=2, measure_every=3, log=records.append
    )
    x, y = examples(14)
    for number in range(14):
        loss_of(model, x[number : number + 1], y[number : number + 1]).backward()
        batching.step()
    assert [record["cosine"] is not None for record in records] == [True, False, False] * 2 + [True]


def test_gradients_that_stay_infinite_end_the_training() -> None:
    model = network()
    before = [one.clone() for one in model.parameters()]
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=0.1))
    x, y = examples(4)

    def train() -> None:
        for _ in range(100):
            (loss_of(model, x, y) * float("nan")).backward()
            batching.step()

    with pytest.warns(UserWarning, match="step 1: "):  # noqa: SIM117
        with pytest.raises(WorkFailed, match=r"^step 30: "):
            train()
    for ours, first in zip(model.parameters(), before, strict=True):
        assert torch.equal(ours, first)


def test_another_number_of_processes_goes_on_and_says_so() -> None:
    model = network()
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=0.1), max_batch=64)
    state = {**batching.state_dict(), "num_ranks": 4, "batch": 24.0}
    with pytest.warns(UserWarning, match="saved with 4 processes and loaded with 1"):
        batching.load_state_dict(state)
    assert batching.plan.parts == 24
