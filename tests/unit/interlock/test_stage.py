"""Gradients of interlocking stages, against a manual example and plain backpropagation."""

import copy

import pytest
import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.interlock.routing import compute_gradient_routes
from mlscale.interlock.stage import PipelineStage, accumulate_pipeline_gradients


class ScaleLayer(nn.Module):
    """Multiplies its input by a scalar weight."""

    def __init__(self, weight: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.tensor(weight))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.weight * x


def half_mse_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return 0.5 * (outputs - targets).square().mean()


@pytest.mark.parametrize(
    ("reach", "expected"),
    [
        (1, (3.0, -3.36, 4.0, 4.0)),
        (2, (1.68, -2.0, 24.0, 4.0)),
        (3, (1.0, -12.0, 24.0, 4.0)),
        (4, (6.0, -12.0, 24.0, 4.0)),
    ],
)
def test_n_wise_gradients_match_manual_computation(reach: int, expected: tuple[float, ...]) -> None:
    """h_k = w_k h_k-1 from h_0 = 1; the loss of a head is (a_k h_k - 1)^2 / 2."""
    heads = [ScaleLayer(1.5), ScaleLayer(0.7), ScaleLayer(-2.0), None]
    stages = [
        PipelineStage(
            k, route, ScaleLayer(weight), head if route.has_head else None, half_mse_loss, 1
        )
        for k, (route, weight, head) in enumerate(
            zip(compute_gradient_routes(4, reach), (2.0, -1.0, 0.5, 3.0), heads, strict=True)
        )
    ]
    accumulate_pipeline_gradients(stages, [(torch.ones(1), torch.ones(1))])
    assert [float(stage.body.weight.grad) for stage in stages] == pytest.approx(expected)
    by_head = (4.0, 4.8, -1.0)
    for stage, gradient in zip(stages, by_head, strict=False):
        if stage.head is not None:
            assert float(stage.head.weight.grad) == pytest.approx(gradient)


def test_gradient_routes_assign_expected_loss_to_each_stage() -> None:
    pairwise = compute_gradient_routes(5, 2)
    assert [route.training_loss for route in pairwise] == [1, 2, 3, 4, 4]
    assert [route.relayed_losses for route in pairwise] == [(), (1,), (2,), (3,), (4,)]
    assert [route.has_head for route in pairwise] == [False, True, True, True, False]
    assert [route.relayed_losses for route in compute_gradient_routes(4, 3)] == [
        (),
        (2,),
        (2, 3),
        (3,),
    ]
    assert all(
        not route.has_head and route.training_loss == 4 for route in compute_gradient_routes(5, 5)
    )
    assert all(not route.relayed_losses for route in compute_gradient_routes(5, 1))


@pytest.mark.parametrize(("stages", "reach"), [(1, 1), (4, 5), (4, 0)])
def test_gradient_routes_reject_invalid_stage_count_or_reach(stages: int, reach: int) -> None:
    with pytest.raises(UserError):
        compute_gradient_routes(stages, reach)


def make_bodies() -> list[nn.Module]:
    torch.manual_seed(0)
    return [nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(4)]


def make_stages(num_micro_batches: int, reach: int, bodies: list[nn.Module]) -> list[PipelineStage]:
    torch.manual_seed(1)
    stages = []
    for k, (route, body) in enumerate(zip(compute_gradient_routes(4, reach), bodies, strict=True)):
        head = nn.Linear(6, 6) if route.has_head else None
        stages.append(PipelineStage(k, route, body, head, half_mse_loss, num_micro_batches))
    return stages


@pytest.mark.parametrize("parts", [1, 3])
def test_end_to_end_pipeline_equals_plain_backpropagation(parts: int) -> None:
    x, y = torch.randn(12, 6), torch.randn(12, 6)
    bodies = make_bodies()
    plain = nn.Sequential(*copy.deepcopy(bodies))
    full_loss = half_mse_loss(plain(x), y)
    full_loss.backward()
    stages = make_stages(parts, 4, bodies)
    accumulate_pipeline_gradients(stages, list(zip(x.chunk(parts), y.chunk(parts), strict=True)))
    loss = stages[-1].step()
    assert loss == pytest.approx(full_loss.item(), rel=1e-5)
    for staged, reference in zip(
        nn.Sequential(*bodies).parameters(), plain.parameters(), strict=True
    ):
        torch.testing.assert_close(staged.grad, reference.grad)


def test_stage_gradient_ignores_layers_after_its_auxiliary_loss() -> None:
    """In pairwise training, the first stage's gradient depends only on the second stage's loss."""
    x, y = torch.randn(8, 6), torch.randn(8, 6)
    gradients = []
    for scale in (1.0, 100.0):
        bodies = make_bodies()
        stages = make_stages(1, 2, bodies)
        with torch.no_grad():
            bodies[2][0].weight.mul_(scale)
        accumulate_pipeline_gradients(stages, [(x, y)])
        gradients.append(bodies[0][0].weight.grad)
    assert torch.equal(*gradients)
