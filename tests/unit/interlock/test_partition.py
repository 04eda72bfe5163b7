"""Networks cut into stages."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.tasks.text_models import ByteGPT, ByteLSTM
from mlscale.interlock.partition import (
    balance_split_points,
    build_auxiliary_head,
    choose_split_points,
    get_sequential_layers,
    split_into_stages,
)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(1, 9), min_size=2, max_size=8), st.data())
def test_balanced_cuts_are_the_best_there_are(times: list[int], data: st.DataObject) -> None:
    stages = data.draw(st.integers(2, len(times)))

    def slowest(places: tuple[int, ...]) -> int:
        ends = [0, *places, len(times)]
        return max(sum(times[a:b]) for a, b in itertools.pairwise(ends))

    found = balance_split_points(times, stages)
    assert len(found) == stages - 1
    assert all(a < b for a, b in itertools.pairwise([0, *found, len(times)]))
    every = itertools.combinations(range(1, len(times)), stages - 1)
    assert slowest(found) == min(map(slowest, every))


def test_a_small_gpt_is_the_same_in_stages() -> None:
    model, x_BT = ByteGPT(16, num_layers=3, width=16), torch.randint(256, (2, 16))
    layers = get_sequential_layers(model)
    stages = split_into_stages(layers, choose_split_points(layers, 3, x_BT))
    torch.testing.assert_close(nn.Sequential(*stages)(x_BT), model(x_BT))


def test_heads_fit_images_texts_and_vectors() -> None:
    for shape, outputs in (((2, 8, 4, 4), (2, 5)), ((2, 7, 8), (2, 7, 5)), ((2, 8), (2, 5))):
        for layers in (0, 2):
            assert (
                build_auxiliary_head(torch.zeros(shape), 5, layers)(torch.randn(shape)).shape
                == outputs
            )


def test_what_cannot_be_cut() -> None:
    layers = [nn.Linear(4, 4) for _ in range(3)]
    x = torch.zeros(2, 4)
    with pytest.raises(UserError, match="3 layers, too few for 4 stages"):
        choose_split_points(layers, 4, x)
    with pytest.raises(UserError, match="--cut 2,2 does not cut 3 layers"):
        choose_split_points(layers, 3, x, (2, 2))
    with pytest.raises(UserError, match="ByteLSTM cannot be cut"):
        get_sequential_layers(ByteLSTM())
    layers[2].weight = layers[0].weight
    with pytest.raises(UserError, match=r"layers 1 and 3 share .*: 0.weight and 2.weight"):
        get_sequential_layers(nn.Sequential(*layers))
    tied = ByteGPT(16, num_layers=1, width=16)
    tied.head.weight = tied.embed.weight
    with pytest.raises(UserError, match=r"layers 1 and 3 .*: embed.weight and head.weight"):
        get_sequential_layers(tied)
    tied.head.weight = nn.Parameter(tied.embed.weight.detach().clone())  # the hint
    assert len(get_sequential_layers(tied)) == 3
