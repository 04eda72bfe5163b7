"""Partitioning networks into pipeline stages."""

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
def test_balance_split_points_minimizes_slowest_stage(
    times: list[int], data: st.DataObject
) -> None:
    stages = data.draw(st.integers(2, len(times)))

    def slowest(split_points: tuple[int, ...]) -> int:
        ends = [0, *split_points, len(times)]
        return max(sum(times[a:b]) for a, b in itertools.pairwise(ends))

    actual = balance_split_points(times, stages)
    assert len(actual) == stages - 1
    assert all(a < b for a, b in itertools.pairwise([0, *actual, len(times)]))
    candidates = itertools.combinations(range(1, len(times)), stages - 1)
    assert slowest(actual) == min(map(slowest, candidates))


def test_gpt_split_into_stages_matches_original_model() -> None:
    model, x_BT = ByteGPT(16, num_layers=3, width=16), torch.randint(256, (2, 16))
    layers = get_sequential_layers(model)
    stages = split_into_stages(layers, choose_split_points(layers, 3, x_BT))
    torch.testing.assert_close(nn.Sequential(*stages)(x_BT), model(x_BT))


def test_auxiliary_head_supports_images_sequences_and_vectors() -> None:
    for shape, outputs in (((2, 8, 4, 4), (2, 5)), ((2, 7, 8), (2, 7, 5)), ((2, 8), (2, 5))):
        for layers in (0, 2):
            assert (
                build_auxiliary_head(torch.zeros(shape), 5, layers)(torch.randn(shape)).shape
                == outputs
            )


def test_partition_rejects_invalid_split_points_models_and_tied_weights() -> None:
    layers = [nn.Linear(4, 4) for _ in range(3)]
    x = torch.zeros(2, 4)
    with pytest.raises(UserError, match="3 layers, too few for 4 stages"):
        choose_split_points(layers, 4, x)
    with pytest.raises(UserError, match="--split-points 2,2 is invalid"):
        choose_split_points(layers, 3, x, (2, 2))
    with pytest.raises(UserError, match="cannot split ByteLSTM"):
        get_sequential_layers(ByteLSTM())
    layers[2].weight = layers[0].weight
    with pytest.raises(UserError, match=r"layers 1 and 3 share .*: 0.weight and 2.weight"):
        get_sequential_layers(nn.Sequential(*layers))
    tied = ByteGPT(16, num_layers=1, width=16)
    tied.head.weight = tied.embed.weight
    with pytest.raises(UserError, match=r"layers 1 and 3 .*: embed.weight and head.weight"):
        get_sequential_layers(tied)
    tied.head.weight = nn.Parameter(tied.embed.weight.detach().clone())  # as the hint suggests
    assert len(get_sequential_layers(tied)) == 3
