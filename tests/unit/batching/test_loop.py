"""`Batching` in a plain training loop: step equivalence, measurement and failure handling."""

import pytest
import torch
from torch import nn

from mlscale.batching.controllers.base import Controller, ControllerInput
from mlscale.batching.loop import Batching
from mlscale.core.errors import WorkFailed


def make_network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))


def compute_loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(x), y)


def make_examples(num: int) -> tuple[torch.Tensor, torch.Tensor]:
    rng = torch.Generator().manual_seed(1)
    return torch.randn(num, 5, generator=rng), torch.randint(3, (num,), generator=rng)


class ScriptedController(Controller):
    """Requests a fixed sequence of batch sizes."""

    def __init__(self, *batches: float) -> None:
        self.batches = list(batches)

    def next_batch(self, state: ControllerInput) -> float:
        return self.batches.pop(0)


def test_batching_steps_match_large_batch_steps() -> None:
    x, y = make_examples(96)
    plain, adaptive = make_network(), make_network()
    sgd = torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9)
    begin = 0
    for size in (8, 24, 12, 52):
        sgd.param_groups[0]["lr"] = 0.1 * (size / 8) ** 0.5
        compute_loss(plain, x[begin : begin + size], y[begin : begin + size]).backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 0.3)
        sgd.step()
        sgd.zero_grad()
        begin += size

    optimizer = torch.optim.SGD(adaptive.parameters(), lr=0.1, momentum=0.9)
    records = []
    batching = Batching(
        adaptive,
        optimizer,
        controller=ScriptedController(24, 12, 52, 8),
        micro_batch_size=4,
        first_batch=8,
        max_grad_norm=0.3,
        log=records.append,
    )
    stepped = []
    for begin in range(0, 96, 4):
        compute_loss(adaptive, x[begin : begin + 4], y[begin : begin + 4]).backward()
        stepped.append(batching.step())
    assert [index for index, did in enumerate(stepped, start=1) if did] == [2, 8, 11, 24]
    assert [record["batch"] for record in records] == [8, 24, 12, 52]
    assert optimizer.param_groups[0]["lr"] == 0.1
    for actual, expected in zip(adaptive.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)


def test_noise_estimate_is_invariant_to_clipping_and_loss_scaling() -> None:
    x, y = make_examples(64)
    cosines = []
    for settings in ({}, {"max_grad_norm": 1e-3}, {"scaler": torch.amp.GradScaler("cpu")}):
        model, records = make_network(), []
        batching = Batching(
            model,
            torch.optim.SGD(model.parameters(), lr=0.0),
            micro_batch_size=8,
            log=records.append,
            **settings,
        )
        for begin in range(0, 64, 8):
            loss = compute_loss(model, x[begin : begin + 8], y[begin : begin + 8])
            scaler = settings.get("scaler")
            (loss if scaler is None else scaler.scale(loss)).backward()
            batching.step()
        cosines.append([record["cosine"] for record in records])
    assert cosines[0] == pytest.approx(cosines[1], rel=1e-4)
    assert cosines[0] == pytest.approx(cosines[2], rel=1e-4)


def test_keep_beta2_preserves_half_life_in_samples() -> None:
    betas = []

    class Spy(torch.optim.Adam):
        def step(self, closure=None):  # type: ignore[no-untyped-def]
            betas.append(self.param_groups[0]["betas"])
            return super().step(closure)

    model = make_network()
    optimizer = Spy(model.parameters())
    batching = Batching(model, optimizer, controller=ScriptedController(6, 2), keep_beta2=True)
    x, y = make_examples(8)
    for index in range(8):
        compute_loss(model, x[index : index + 1], y[index : index + 1]).backward()
        batching.step()
    assert betas == [(0.9, 0.999), (0.9, 0.999**3)]
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)


def test_measure_every_skips_noise_measurement_between_intervals() -> None:
    model, records = make_network(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    batching = Batching(
        model, optimizer, max_batch_size=2, first_batch=2, measure_every=3, log=records.append
    )
    x, y = make_examples(14)
    for number in range(14):
        compute_loss(model, x[number : number + 1], y[number : number + 1]).backward()
        batching.step()
    assert [record["cosine"] is not None for record in records] == [True, False, False] * 2 + [True]


def test_batching_fails_after_30_consecutive_non_finite_steps() -> None:
    model = make_network()
    before = [param.clone() for param in model.parameters()]
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=0.1))
    x, y = make_examples(4)

    def train() -> None:
        for _ in range(100):
            (compute_loss(model, x, y) * float("nan")).backward()
            batching.step()

    with pytest.warns(UserWarning, match="step 1: "):  # noqa: SIM117
        with pytest.raises(WorkFailed, match=r"^step 30: "):
            train()
    for actual, initial in zip(model.parameters(), before, strict=True):
        assert torch.equal(actual, initial)


def test_batching_load_state_dict_warns_when_world_size_differs() -> None:
    model = make_network()
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=0.1), max_batch_size=64)
    state = {**batching.state_dict(), "num_ranks": 4, "batch": 24.0}
    with pytest.warns(UserWarning, match="saved with 4 processes and loaded with 1"):
        batching.load_state_dict(state)
    assert batching.plan.parts == 24
