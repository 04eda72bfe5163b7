"""`Gossip` on a single rank: it matches plain training and rejects invalid use."""

from __future__ import annotations

import copy
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from mlscale.core.errors import UserError
from mlscale.decentral.gossip import Gossip
from mlscale.decentral.graphs.registry import make_graph
from mlscale.decentral.overlap import OverlappedGossip

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module", autouse=True)
def process_group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    rendezvous: Path = tmp_path_factory.mktemp("gossip") / "rendezvous"
    dist.init_process_group("gloo", init_method=f"file://{rendezvous}", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class TiedWeightsModel(nn.Module):
    """A model with tied weights, a frozen layer and an unused layer."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(4, 4), nn.Linear(4, 4)
        self.b.weight = self.a.weight
        self.norm = nn.BatchNorm1d(4)
        self.frozen, self.unused = nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.frozen(self.norm(self.b(torch.tanh(self.a(x)))))
        return y


def make_model() -> TiedWeightsModel:
    torch.manual_seed(1)
    return TiedWeightsModel()


def make_sgd(model: nn.Module, **extra: Any) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, **extra)


def train(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    step: Callable[[], None],
    *,
    steps: int = 3,
    clip: float | None = None,
    accumulated: int = 1,
    set_to_none: bool = True,
) -> dict[str, torch.Tensor]:
    for _ in range(steps):
        optimizer.zero_grad(set_to_none=set_to_none)
        for micro_batch in X.chunk(accumulated):
            (model(micro_batch).square().mean() / accumulated).backward()
        if clip is not None:
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        step()
    return {name: tensor.detach().clone() for name, tensor in model.state_dict().items()}


def states_equal(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> bool:
    return all(torch.equal(value, second[name]) for name, value in first.items())


PLAIN_ON_SINGLE_RANK_ALGORITHMS = [
    "atc",
    "awc",
    "sgp",
    "tracking",
    "pga",
    "local",
    "allreduce",
    "d2",
    "choco",
]


@pytest.mark.parametrize("algorithm", PLAIN_ON_SINGLE_RANK_ALGORITHMS)
@pytest.mark.parametrize("set_to_none", [True, False])
def test_gossip_on_single_rank_matches_plain_training(algorithm: str, set_to_none: bool) -> None:
    plain = make_model()
    optimizer = make_sgd(plain, momentum=0.9, weight_decay=0.1)
    options: dict[str, Any] = {"clip": 0.05, "accumulated": 2, "set_to_none": set_to_none}
    expected = train(plain, optimizer, optimizer.step, **options)

    model = make_model()
    optimizer = make_sgd(model, momentum=0.9, weight_decay=0.1)
    gossip = Gossip(model, optimizer, algorithm=algorithm)
    actual = train(model, optimizer, gossip.step, **options)
    for name, value in actual.items():  # unused parameters get no weight decay
        torch.testing.assert_close(value, expected[name], rtol=1e-5, atol=1e-6)
    assert model.b.weight is model.a.weight


def test_gossip_passes_diloco_options_to_algorithm() -> None:
    model, plain = make_model(), make_model()
    optimizer, other = make_sgd(model), make_sgd(plain)
    gossip = Gossip(
        model, optimizer, algorithm="diloco", inner_steps=1, outer_lr=1.0, outer_momentum=0.0
    )  # with these options, the outer step reproduces the inner steps
    actual, expected = train(model, optimizer, gossip.step), train(plain, other, other.step)
    for name, value in actual.items():
        torch.testing.assert_close(value, expected[name], rtol=1e-5, atol=1e-6)


def test_gossip_supports_adamw_with_lr_scheduler() -> None:
    results = []
    for wrapped in (False, True):
        model = make_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
        step = Gossip(model, optimizer).step if wrapped else optimizer.step

        def both(step: Callable[[], None] = step, scheduler: Any = scheduler) -> None:
            step()
            scheduler.step()

        results.append(train(model, optimizer, both))
        assert optimizer.param_groups[0]["lr"] == 0.0125
    assert states_equal(*results)


@pytest.mark.parametrize("algorithm", ["atc", "awc", "sgp", "tracking", "choco", "qg-dsgdm"])
def test_gossip_state_dict_resumes_exactly(algorithm: str) -> None:
    model = make_model()
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer, algorithm=algorithm)
    train(model, optimizer, gossip.step, steps=2)
    checkpoint = copy.deepcopy((model.state_dict(), optimizer.state_dict(), gossip.state_dict()))
    expected = train(model, optimizer, gossip.step, steps=2)

    model = TiedWeightsModel()  # different initial weights
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer, algorithm=algorithm)
    model.load_state_dict(checkpoint[0])
    optimizer.load_state_dict(checkpoint[1])
    gossip.load_state_dict(checkpoint[2])
    assert states_equal(train(model, optimizer, gossip.step, steps=2), expected)
    assert gossip.state_dict()["step"] == 4


@pytest.mark.parametrize("algorithm", ["sgp", "diloco", "choco", "d2"])
def test_gossip_uses_weights_loaded_before_first_step(algorithm: str) -> None:
    model = make_model()
    optimizer = make_sgd(model)
    expected = train(model, optimizer, optimizer.step, steps=1)
    model = TiedWeightsModel()
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer, algorithm=algorithm)
    model.load_state_dict(make_model().state_dict())
    actual = train(model, optimizer, gossip.step, steps=1)
    for name, value in actual.items():
        torch.testing.assert_close(value, expected[name], rtol=1e-5, atol=1e-6)


def test_gossip_advances_when_grad_scaler_skips_step() -> None:
    model = make_model()
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    before = model.a.weight.detach().clone()
    scaler.scale(model(X * float("inf")).square().mean()).backward()
    gossip.step(scaler=scaler)
    scaler.update()
    assert torch.equal(model.a.weight, before)
    assert scaler.get_scale() == 4.0
    assert gossip.state_dict()["step"] == 1


def test_single_rank_mean_state_equals_model_with_zero_consensus_distance() -> None:
    model = make_model()
    gossip = Gossip(model, make_sgd(model))
    assert gossip.disagreement() == 0
    mean = gossip.mean_state()
    assert states_equal(mean, model.state_dict())
    mean["a.weight"].zero_()
    assert model.a.weight.abs().sum() > 0
    assert gossip.traffic.sent_bytes == 0


def test_deep_copy_of_model_is_detached_from_gossip() -> None:
    model = make_model()
    optimizer = make_sgd(model)
    gossip = Gossip(model, optimizer, algorithm="awc")
    average = copy.deepcopy(model)
    before = average.a.weight.detach().clone()
    average(X)
    train(model, optimizer, gossip.step)
    assert torch.equal(average.a.weight, before)
    Gossip(average, make_sgd(average))


@pytest.mark.parametrize(
    "wrap",
    [partial(Gossip, algorithm="awc"), partial(OverlappedGossip, bucket_bytes=1)],
    ids=["awc", "overlapped"],
)
def test_gossip_release_detaches_model(wrap: Callable[..., Gossip]) -> None:
    model = make_model()
    optimizer = make_sgd(model)
    gossip = wrap(model, optimizer)
    train(model, optimizer, gossip.step)
    optimizer.zero_grad()
    model(X).sum().backward()  # starts a step
    assert "step is in progress" in catch_user_error(gossip.release)[0]
    gossip.step()
    gossip.release()
    assert not model._forward_pre_hooks  # a leftover hook would keep sending
    other = copy.deepcopy(model)
    apart = make_sgd(other)
    assert states_equal(train(model, optimizer, optimizer.step), train(other, apart, apart.step))
    message, _ = catch_user_error(gossip.step)
    assert "released" in message
    again = Gossip(model, optimizer, algorithm="tracking")
    train(model, optimizer, again.step)


def test_gossip_rejects_custom_graph_of_wrong_size() -> None:
    model = make_model()
    Gossip(model, make_sgd(model), graph=make_graph("ring", 1))
    other = make_model()
    with pytest.raises(UserError, match=r"ring has 4 ranks.* is 1$"):
        Gossip(other, make_sgd(other), graph=make_graph("ring", 4))


def catch_user_error(run: Callable[[], object]) -> tuple[str, str | None]:
    with pytest.raises(UserError) as caught:
        run()
    return caught.value.message, caught.value.hint


def test_gossip_rejects_unsupported_models() -> None:
    model = make_model()
    gossip = Gossip(model, make_sgd(model))
    for wrapped in (model, model.a, nn.Sequential(model)):
        assert "already wrapped" in catch_user_error(partial(Gossip, wrapped, make_sgd(wrapped)))[0]
    parallel = nn.DataParallel(make_model())
    assert "DataParallel" in catch_user_error(lambda: Gossip(parallel, make_sgd(parallel)))[0]
    complex_model = nn.Sequential(nn.Linear(2, 2, dtype=torch.complex64))
    assert (
        "0.weight is complex"
        in catch_user_error(lambda: Gossip(complex_model, make_sgd(complex_model)))[0]
    )
    mixed = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())
    assert "torch.float64 on cpu" in catch_user_error(lambda: Gossip(mixed, make_sgd(mixed)))[0]
    assert gossip.model is model


def test_gossip_rejects_unsupported_optimizers() -> None:
    model, other = make_model(), make_model()
    assert "9 tensors" in catch_user_error(lambda: Gossip(model, make_sgd(other)))[0]
    lbfgs = torch.optim.LBFGS(model.parameters())
    assert "LBFGS" in catch_user_error(lambda: Gossip(model, lbfgs))[0]
    for optimizer in (make_sgd(model, momentum=0.9), torch.optim.Adam(model.parameters())):
        assert (
            "plain SGD"
            in catch_user_error(partial(Gossip, model, optimizer, algorithm="qg-dsgdm"))[0]
        )
    unknown: Any = object()
    assert "got object" in catch_user_error(lambda: Gossip(model, unknown))[0]
    Gossip(model, make_sgd(model))  # the failed attempts did not wrap the model


def test_gossip_rejects_invalid_step_and_load_calls() -> None:
    model = make_model()
    gossip = Gossip(model, make_sgd(model), algorithm="awc")
    closure: Any = lambda: 0.0  # noqa: E731
    assert "closure" in catch_user_error(lambda: gossip.step(closure))[0]
    model(X)
    assert (
        "step is in progress"
        in catch_user_error(lambda: gossip.load_state_dict(gossip.state_dict()))[0]
    )
    state = {**gossip.state_dict(), "algorithm": "atc"}
    assert "algorithm atc" in catch_user_error(lambda: gossip.load_state_dict(state))[0]

    tracking = make_model()
    scaled = Gossip(tracking, make_sgd(tracking), algorithm="tracking")
    scaler = torch.amp.GradScaler("cpu")
    assert "GradScaler" in catch_user_error(lambda: scaled.step(scaler=scaler))[0]
    model.frozen.requires_grad_(True)
    assert "unfrozen" in catch_user_error(gossip.step)[0]
    tracking.double()
    assert catch_user_error(scaled.step)[0].startswith("the model's parameters were moved or cast")


def test_gossip_supports_sparse_gradients_only_if_algorithm_leaves_them_unchanged() -> None:
    for algorithm in ("atc", "allreduce"):
        model = nn.Embedding(5, 2, sparse=True)
        gossip = Gossip(model, torch.optim.SparseAdam(model.parameters()), algorithm=algorithm)
        model(torch.tensor([1, 2])).sum().backward()
        if algorithm == "atc":
            gossip.step()
        else:
            assert catch_user_error(gossip.step)[0].startswith("the gradient of weight is sparse")


@pytest.mark.parametrize("kind", [Gossip, OverlappedGossip])
def test_step_rejects_samples_that_would_be_ignored(kind) -> None:
    model = make_model()
    with pytest.raises(UserError, match="samples would be ignored, because atc"):
        kind(model, make_sgd(model)).step(samples=8)


def test_step_rejects_samples_after_first_round_without_them() -> None:
    model = make_model()
    gossip = Gossip(model, make_sgd(model), algorithm="local", inner_steps=1)
    gossip.step()
    with pytest.raises(UserError, match="first round"):
        gossip.step(samples=8)


@pytest.mark.parametrize(
    "wrap", [Gossip, partial(Gossip, algorithm="awc"), partial(OverlappedGossip, bucket_bytes=1)]
)
def test_gossip_trains_parameters_that_forward_pass_moves(wrap) -> None:
    def repack(module, _inputs):  # as cuDNN's flatten_parameters does
        with torch.no_grad():
            module.weight.set_(module.weight.clone())

    plain, model = make_model(), make_model()
    model.a.register_forward_pre_hook(repack)
    optimizer, gossip = make_sgd(plain), wrap(model, make_sgd(model))
    expected = train(plain, optimizer, optimizer.step)
    assert states_equal(train(model, gossip.optimizer, gossip.step), expected)
    assert states_equal(gossip.mean_state(), expected)


def test_gossip_rejects_unknown_graph_and_algorithm() -> None:
    model = make_model()
    assert catch_user_error(lambda: Gossip(model, make_sgd(model), graph="rng"))[1].startswith(
        "did you mean"
    )  # type: ignore[union-attr]
    assert catch_user_error(lambda: Gossip(model, make_sgd(model), algorithm="act"))[0] == (
        "unknown algorithm 'act'"
    )


def test_gossip_requires_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dist, "is_initialized", lambda: False)
    model = make_model()
    message, hint = catch_user_error(lambda: Gossip(model, make_sgd(model)))
    assert "process group" in message
    assert hint is not None
    assert 'torch.distributed.init_process_group("gloo")' in hint


@pytest.mark.parametrize("method", ["step", "disagreement", "mean_state"])
@pytest.mark.parametrize("name", ["added", "unused"])
def test_gossip_rejects_layer_added_or_replaced_later(method: str, name: str) -> None:
    model = make_model()
    gossip = Gossip(model, make_sgd(model))
    setattr(model, name, nn.Linear(4, 1))
    with pytest.raises(UserError, match=f"{name}.weight"):
        getattr(gossip, method)()
    gossip.release()
    getattr(Gossip(model, make_sgd(model)), method)()


def test_gossip_rejects_optimized_tensor_outside_model() -> None:
    model, temperature = make_model(), nn.Parameter(torch.ones(()))
    gossip = Gossip(model, make_sgd(model))
    gossip.optimizer.add_param_group({"params": [temperature]})
    (model(X) / temperature).sum().backward()
    with pytest.raises(UserError, match="parameter group 1"):
        gossip.step()


def test_gossip_rejects_state_with_other_parameter_order() -> None:
    models = [nn.ModuleDict({name: nn.Linear(2, 2) for name in names}) for names in ("ab", "ba")]
    first, second = (Gossip(model, make_sgd(model), algorithm="diloco") for model in models)
    with pytest.raises(UserError, match="order"):
        second.load_state_dict(first.state_dict())
