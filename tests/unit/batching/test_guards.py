"""`Batching` rejects invalid arguments and training loops that would make a step incorrect."""

import math

import pytest
import torch
from torch import nn

from mlscale.batching.loop import Batching
from mlscale.core.errors import UserError


@pytest.fixture
def model() -> nn.Linear:
    return nn.Linear(3, 1)


@pytest.fixture
def optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1)


def backward(model: nn.Module) -> None:
    model(torch.ones(3)).sum().backward()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("lr_rule", "squareroot"),
        ("lr_rule", None),
        ("controller", dict),
        ("micro_batch_size", 0),
        ("first_batch", math.nan),
        ("min_batch_size", "8"),
        ("max_batch_size", math.inf),
        ("keep_beta2", "no"),
        ("max_grad_norm", 0),
        ("max_grad_norm", -1.0),
        ("scaler", True),
        ("measure_every", 1.5),
        ("log", []),
    ],
)
def test_batching_rejects_invalid_argument(model, optimizer, name: str, value: object) -> None:
    with pytest.raises(UserError, match=name):
        Batching(model, optimizer, **{name: value})


@pytest.mark.parametrize("samples", [-1, math.nan, "4", torch.ones(2), lambda: 0.0])
def test_batching_step_rejects_invalid_sample_count(model, optimizer, samples: object) -> None:
    backward(model)
    with pytest.raises(UserError, match="samples"):
        Batching(model, optimizer).step(samples)


def test_batching_rejects_unsupported_optimizers(model, optimizer) -> None:
    for given, cause in (
        (torch.optim.LBFGS(model.parameters()), "LBFGS"),
        ([optimizer, optimizer], "twice"),
        ([], "no trainable"),
        ("adam", "expected an optimizer"),
        (torch.optim.SGD(nn.Linear(3, 1).parameters()), "none of the model's"),
    ):
        with pytest.raises(UserError, match=cause):
            Batching(model, given)


def test_lr_rule_sqrt_is_alias_of_root(model, optimizer) -> None:
    batching = Batching(model, optimizer, first_batch=2, lr_rule="sqrt")
    batching.plan.batch = 8
    assert batching.plan.lr_factor() == 2


@pytest.mark.parametrize(
    ("leftover", "cause"),
    [
        (lambda model, optimizer: optimizer.step(), r"optimizer\.step"),
        (lambda model, optimizer: optimizer.zero_grad(), "no gradients"),
        (lambda model, optimizer: model.zero_grad(set_to_none=False), "modified"),
        (lambda model, optimizer: nn.utils.clip_grad_norm_(model.parameters(), 0.1), "modified"),
    ],
)
def test_batching_rejects_calls_left_over_from_plain_training_loop(
    model, optimizer, leftover, cause: str
) -> None:
    batching = Batching(model, optimizer)
    backward(model)
    with pytest.raises(UserError, match=cause):  # noqa: PT012
        leftover(model, optimizer)
        batching.step()


def test_batching_step_rejects_unfreezing_parameter_mid_batch(model, optimizer) -> None:
    model.bias.requires_grad_(False)
    batching = Batching(model, optimizer)
    backward(model)
    batching.step()
    model.bias.requires_grad_(True)
    backward(model)
    with pytest.raises(UserError, match="middle of a batch"):
        batching.step()


def test_new_batching_instance_replaces_previous_one(model, optimizer) -> None:
    first = Batching(model, optimizer)
    second, before = Batching(model, optimizer, controller="fixed"), model.bias.item()
    backward(model)
    with pytest.raises(UserError, match="replaced"):
        first.step()
    assert second.step()
    del second  # a plain loop works again
    backward(model)
    optimizer.step()
    assert model.bias.item() == pytest.approx(before - 0.2, abs=1e-6)


def test_batching_accepts_lazy_module() -> None:
    model = nn.LazyLinear(1)
    batching = Batching(model, torch.optim.SGD(model.parameters()), controller="fixed")
    backward(model)
    assert batching.step()


def test_batching_state_dict_warns_mid_batch(model, optimizer) -> None:
    batching = Batching(model, optimizer)
    backward(model)
    batching.step()
    with pytest.warns(UserWarning, match="incomplete batch"):
        batching.state_dict()
    with pytest.raises(UserError, match="missing"):
        batching.load_state_dict(optimizer.state_dict())
