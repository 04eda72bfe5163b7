"""Every step of `Batching` equals the step of a plain loop on the concatenated batch."""

import copy

import pytest
import torch
from batching_cases import Case, check_case, make_cases
from torch import nn
from torch.utils.checkpoint import checkpoint

from mlscale.batching.controllers.schedules import FixedBatchSize
from mlscale.batching.loop import Batching

SPLITS = (slice(0, 2), slice(2, 11), slice(11, 16))


def make_model(dtype: torch.dtype = torch.float64) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4, dtype=dtype), nn.Tanh(), nn.Linear(4, 2, dtype=dtype))


def square_loss(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return model(x).abs().square().mean()


def assert_matches_plain_loop(
    model, make_optimizers, *, loss=square_loss, data=None, before_step=None, **options
):
    """Train four steps with `Batching` and with a plain loop, and compare the parameters."""
    data = torch.randn(4, 16, 4, dtype=next(model.parameters()).dtype) if data is None else data
    results = []
    for use_batching in (True, False):
        network = copy.deepcopy(model)
        optimizers = make_optimizers(network)
        if use_batching:
            batching = Batching(
                network,
                optimizers,
                controller=FixedBatchSize(measures=True),
                first_batch=3,
                **options,
            )
        for step, x in enumerate(data):
            if before_step is not None:
                before_step(step, network, optimizers)
            if use_batching:
                for split in SPLITS:
                    value = loss(network, x[split])
                    (options["scaler"].scale(value) if "scaler" in options else value).backward()
                    batching.step(samples=len(x[split]))
                continue
            for owner in (network, *optimizers):
                owner.zero_grad()
            loss(network, x).backward()
            if "max_grad_norm" in options:
                nn.utils.clip_grad_norm_(network.parameters(), options["max_grad_norm"])
            for optimizer in optimizers:
                optimizer.step()
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        results.append([*network.parameters(), *(p for group in groups for p in group["params"])])
    torch.testing.assert_close(*results)
    assert not all(map(torch.equal, results[0], model.parameters()))


def sgd(params) -> list[torch.optim.Optimizer]:
    return [torch.optim.SGD(params, lr=0.1, momentum=0.9, weight_decay=0.1)]


@pytest.mark.parametrize("case", make_cases("loop"))
def test_batching_matches_plain_loop(case: Case) -> None:
    check_case(case)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.complex64, torch.complex128])
def test_batching_supports_each_parameter_dtype(dtype: torch.dtype) -> None:
    assert_matches_plain_loop(
        make_model(dtype), lambda model: sgd(model.parameters()), max_grad_norm=0.1
    )


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_batching_accumulates_half_precision_in_float32(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    model, x = (
        nn.Linear(64, 1, bias=False, dtype=dtype),
        (200 + 50 * torch.randn(512, 64)).to(dtype),
    )
    nn.init.zeros_(model.weight)
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=1.0), first_batch=512)
    for row in x:
        model(row).sum().backward()
        batching.step()
    torch.testing.assert_close(-model.weight[0], x.double().mean(0).to(dtype), rtol=0, atol=0.13)


def test_batching_steps_several_optimizers_with_scaler() -> None:
    def make_optimizers(model):
        return [*sgd(model[0].parameters()), torch.optim.AdamW(model[2].parameters())]

    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    assert_matches_plain_loop(
        make_model(torch.float32), make_optimizers, scaler=scaler, max_grad_norm=0.1
    )
    assert scaler.get_scale() == 2.0**20


def test_batching_overflow_skips_all_optimizers_and_lowers_scale() -> None:
    model, scaler = make_model(torch.float32), torch.amp.GradScaler("cpu")
    before = copy.deepcopy(model.state_dict())
    optimizers = [*sgd(model[0].parameters()), *sgd(model[2].parameters())]
    batching = Batching(model, optimizers, controller="fixed", scaler=scaler)
    scaler.scale(square_loss(model, torch.ones(4)) + torch.inf * model[2].bias.sum()).backward()
    batching.step()
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert scaler.get_scale() == 2.0**15


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch.optim.Muon")
def test_batching_steps_muon_and_adamw() -> None:
    def make_optimizers(model):
        muon = torch.optim.Muon([model[0].weight, model[2].weight])
        return [muon, torch.optim.AdamW([model[0].bias, model[2].bias])]

    assert_matches_plain_loop(make_model(), make_optimizers)


def test_batching_trains_parameter_outside_model() -> None:
    def make_optimizers(model):
        model.temperature = [torch.tensor(2.0, dtype=torch.float64, requires_grad=True)]
        return sgd([*model.parameters(), *model.temperature])

    def loss(model, x):
        return square_loss(model, x) / model.temperature[0]

    assert_matches_plain_loop(make_model(), make_optimizers, loss=loss)


@pytest.mark.parametrize("starts_frozen", [True, False])
def test_batching_handles_added_and_frozen_parameters(starts_frozen: bool) -> None:
    def before_step(step, model, optimizers):
        if step == 2:
            optimizers[0].add_param_group({"params": model[0].requires_grad_().parameters()})
        model[2].requires_grad_(step != 3)

    model = make_model()
    model[0].requires_grad_(not starts_frozen)
    assert_matches_plain_loop(
        model, lambda model: sgd(model[2].parameters()), before_step=before_step
    )


def test_batching_supports_sparse_gradients() -> None:
    torch.manual_seed(0)
    model = nn.Embedding(40, 3, sparse=True, dtype=torch.float64)
    data = torch.randint(40, (4, 16))
    assert_matches_plain_loop(
        model, lambda model: [torch.optim.SparseAdam(model.parameters())], data=data
    )


def test_batching_allows_several_backward_passes_per_micro_batch() -> None:
    def loss(model, x):
        model(x).mean().backward()
        return square_loss(model, x)

    assert_matches_plain_loop(make_model(), lambda model: sgd(model.parameters()), loss=loss)


def test_batching_ignores_zero_grad_before_backward() -> None:
    def loss(model, x):
        model.zero_grad()
        return square_loss(model, x)

    assert_matches_plain_loop(make_model(), lambda model: sgd(model.parameters()), loss=loss)


def test_batching_discards_nan_gradient_of_empty_micro_batch() -> None:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    batching = Batching(model, torch.optim.SGD(model.parameters(), lr=1.0), first_batch=3)
    for value, samples in ((torch.nan, 0), (2.0, 5), (torch.nan, 0)):
        model(torch.tensor([value])).sum().backward()
        batching.step(samples=samples)
    assert model.weight.item() == -2


@pytest.mark.parametrize("use_reentrant", [True, False])
def test_batching_noise_matches_closed_form_with_checkpointing(use_reentrant: bool) -> None:
    model, records, grads = make_model(), [], []  # the second layer is unused
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    batching = Batching(model, optimizer, first_batch=3, log=records.append)
    x, layer = torch.randn(16, 4, dtype=torch.float64, requires_grad=True), model[0]
    for split in SPLITS:
        plain = torch.autograd.grad(square_loss(layer, layer(x[split])), list(layer.parameters()))
        grads.append(torch.cat([grad.flatten() for grad in plain]))
        hidden = x[split]
        for _ in range(2):
            hidden = checkpoint(layer, hidden, use_reentrant=use_reentrant)
        hidden.square().mean().backward()
        batching.step(samples=len(hidden))
    # Products of different micro-batches are unbiased for the squared norm of the true gradient.
    weights, stacked = torch.tensor([2, 9, 5], dtype=torch.float64) / 16, torch.stack(grads)
    pairs = torch.outer(weights, weights).fill_diagonal_(0)
    squared = float((stacked @ stacked.T * pairs).sum() / pairs.sum())
    assert records[0]["squared_gradient"] == pytest.approx(squared, rel=1e-9)
    trace = 16 * (float((weights @ stacked).square().sum()) - squared)
    assert records[0]["trace"] == pytest.approx(trace, rel=1e-9)
