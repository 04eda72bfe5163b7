"""What stages keep and send: counted by hand for small layers."""

import pytest
import torch
from torch import nn

from mlscale.interlock.bench.costs import Kept, Recomputed, one_f_one_b, play
from mlscale.interlock.plan.simulation import simulate
from mlscale.interlock.routing import compute_gradient_routes
from mlscale.interlock.stage import Stage

FLOAT = 4


def test_kept_storages_are_counted_once_and_let_go() -> None:
    layers = nn.Sequential(nn.Linear(6, 10), nn.ReLU(), nn.Linear(10, 3))
    kept = Kept(layers)
    with kept.watching():
        outputs = layers(torch.randn(5, 6))
        # The first layer's inputs, and those of the last one, which are also what ReLU keeps
        assert kept.now == 5 * (6 + 10) * FLOAT
        outputs.sum().backward()
    assert (kept.now, kept.most) == (0, 5 * (6 + 10) * FLOAT)


def make_stages(reach: int, width: int = 6) -> list[Stage]:
    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return (outputs - targets).sum()

    return [
        Stage(k, route, nn.Sequential(nn.Linear(width, width), nn.Sigmoid()), None, loss, 4)
        for k, route in enumerate(compute_gradient_routes(4, reach))
    ]


PARTS = [(torch.randn(5, 6), torch.randn(5, 6)) for _ in range(4)]
MESSAGE = 5 * 6 * FLOAT


def test_one_f_one_b_keeps_a_micro_batch_for_each_stage_ahead() -> None:
    kept, sent = play(make_stages(4), one_f_one_b(4, 4), PARTS)
    # Inputs and outputs of each micro-batch; the fourth stage has one at a time
    assert kept == [2 * MESSAGE * num for num in (4, 3, 2, 1)]
    assert sent == [2 * 4 * MESSAGE] * 3


@pytest.mark.parametrize(
    ("reach", "in_flight", "gradients"), [(1, 1, (0, 0, 0)), (2, 4, (1, 1, 1)), (3, 4, (1, 2, 1))]
)
def test_stages_keep_and_send_what_their_losses_ask_for(
    reach: int, in_flight: int, gradients: tuple[int, ...]
) -> None:
    timeline = simulate(4, reach, num_parts=4, num_batches=7)
    order = [(one.stage, one.task) for one in timeline.done if one.task.batch == 6]
    kept, sent = play(make_stages(reach), order, PARTS)
    assert max(kept) == 2 * MESSAGE * in_flight
    assert sent == [4 * MESSAGE * (1 + num) for num in gradients]


@pytest.mark.slow  # torch imports much at the first checkpoint
def test_a_checkpointed_layer_learns_the_same_and_keeps_its_inputs() -> None:
    layer = nn.Sequential(nn.Linear(6, 50), nn.Tanh(), nn.Linear(50, 6))
    x, gradients, kept = torch.randn(5, 6), [], []
    for one in (layer, Recomputed(layer)):
        layer.zero_grad()
        counted = Kept(layer)
        with counted.watching():
            outputs = one(x)
            kept.append(counted.now)
            outputs.square().sum().backward()
        gradients.append([parameter.grad.clone() for parameter in layer.parameters()])
    assert kept[0] == 5 * (6 + 50) * FLOAT
    assert kept[1] == 5 * 6 * FLOAT + FLOAT  # and the number that makes torch take gradients
    for ours, theirs in zip(*gradients, strict=True):
        torch.testing.assert_close(ours, theirs)
