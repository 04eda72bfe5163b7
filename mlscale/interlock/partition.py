"""Partition a network into pipeline stages, and build their auxiliary heads.

Any `nn.Sequential` is supported, as is the built-in `ByteGPT`, which is also sequential.
"""

from __future__ import annotations

import copy
import itertools
import time
from typing import TYPE_CHECKING

import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.tasks.image_models import BasicBlock
from mlscale.core.tasks.text_models import ByteGPT, TransformerBlock

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

AUX_HEAD_ATTENTION_HEADS = 4
"""Number of attention heads in the transformer blocks of an auxiliary head."""
NUM_TIMING_REPEATS = 3


class TokenAndPositionEmbedding(nn.Module):
    """The first layer of a transformer: the sum of token and position embeddings."""

    def __init__(self, embed: nn.Embedding, position: nn.Embedding) -> None:
        super().__init__()
        self.embed, self.position = embed, position

    def forward(self, x_BT: Tensor) -> Tensor:
        """Return the input of the first transformer block, (B, T, D)."""
        positions_T = torch.arange(x_BT.shape[1], device=x_BT.device)
        embedded_BTD: Tensor = self.embed(x_BT) + self.position(positions_T)
        return embedded_BTD


def get_sequential_layers(model: nn.Module) -> list[nn.Module]:
    """Return a model's sequential layers, grouped so that each group has parameters.

    A layer without parameters, such as an activation or pooling, joins the preceding layer.

    Raises:
        UserError: The model is not sequential, or two layers share weights.
    """
    if isinstance(model, ByteGPT):
        last = nn.Sequential(model.norm, model.head)
        layers = [TokenAndPositionEmbedding(model.embed, model.position), *model.blocks, last]
    elif isinstance(model, nn.Sequential):
        layers = list(model)
    else:
        raise UserError(
            f"cannot split {type(model).__name__} into pipeline stages: it is not a sequence of "
            "layers",
            "use another --task, e.g. text-gpt, or pass an nn.Sequential",
        )
    seen: dict[int, int] = {}
    for index, layer in enumerate(layers):
        for parameter in layer.parameters():
            if seen.setdefault(id(parameter), index) != index:
                named_params = model.named_parameters(remove_duplicate=False)
                names = " and ".join(name for name, param in named_params if param is parameter)
                raise UserError(
                    f"layers {seen[id(parameter)] + 1} and {index + 1} share weights, which "
                    f"pipeline stages do not support: {names}",
                    "untie them with a copy: nn.Parameter(weight.detach().clone())",
                )
    return _merge_parameterless_layers(layers)


def _merge_parameterless_layers(layers: Sequence[nn.Module]) -> list[nn.Module]:
    groups: list[list[nn.Module]] = [[]]
    for layer in layers:
        has_weights = any(True for _ in layer.parameters())
        if has_weights and any(any(True for _ in member.parameters()) for member in groups[-1]):
            groups.append([])
        groups[-1].append(layer)
    return [nn.Sequential(*group) for group in groups]


def choose_split_points(
    layers: Sequence[nn.Module],
    num_stages: int,
    example: Tensor,
    split_points: Sequence[int] = (),
    balance: str = "flops",
) -> tuple[int, ...]:
    """Choose or validate the split points: the layer count at the end of each stage but the last.

    Args:
        layers: The model's sequential layers.
        num_stages: K.
        example: An input batch, for estimating layer costs if no split points are given.
        split_points: Explicit split points.
        balance: The cost to balance across stages, "flops" or "time".

    Raises:
        UserError: There are more stages than layers, or the split points are invalid.
    """
    if num_stages > len(layers):
        raise UserError(
            f"the network has {len(layers)} layers, too few for {num_stages} stages",
            f"use --stages {len(layers)} or fewer",
        )
    if not split_points:
        return balance_split_points(estimate_layer_costs(layers, example, balance), num_stages)
    if list(split_points) != sorted(set(split_points)) or split_points[-1] >= len(layers):
        raise UserError(
            f"--split-points {','.join(map(str, split_points))} is invalid for a network with "
            f"{len(layers)} layers",
            f"use strictly increasing values from 1 to {len(layers) - 1}",
        )
    return tuple(split_points)


def balance_split_points(layer_costs: Sequence[float], num_stages: int) -> tuple[int, ...]:
    """Return the split points that minimize the cost of the slowest stage (dynamic programming)."""
    sums = [0.0, *itertools.accumulate(layer_costs)]
    # best[i] is the minimal bottleneck of the first i layers, and the start of its last stage.
    best = [(total, 0) for total in sums]
    starts: list[list[int]] = []
    for stages in range(2, num_stages + 1):
        row = []
        for end in range(len(sums)):
            candidates = [
                (max(best[start][0], sums[end] - sums[start]), start)
                for start in range(stages - 1, end)
            ]
            row.append(min(candidates, default=(float("inf"), 0)))
        starts.append([start for _, start in row])
        best = row
    split_points, end = [], len(layer_costs)
    for stage_starts in reversed(starts):
        end = stage_starts[end]
        split_points.append(end)
    return tuple(reversed(split_points))


def estimate_layer_costs(layers: Sequence[nn.Module], example: Tensor, balance: str) -> list[float]:
    """Estimate the forward cost of each layer on an example batch.

    With `balance="flops"`, matmul and convolution FLOPs are counted. With "time", seconds are
    measured.
    """
    from torch.utils.flop_counter import FlopCounterMode

    layer_costs, hidden = [], example
    with torch.no_grad():
        for layer in layers:
            layer_copy = copy.deepcopy(layer)  # do not update batch norm statistics
            with FlopCounterMode(display=False) as counter:
                output = layer_copy(hidden)
            cost = float(counter.get_total_flops())
            if balance == "time":
                cost = min(_time_forward(layer_copy, hidden) for _ in range(NUM_TIMING_REPEATS))
            layer_costs.append(cost)
            hidden = output
    return layer_costs


def _time_forward(layer: nn.Module, hidden: Tensor) -> float:
    start_s = time.perf_counter()
    layer(hidden)
    return time.perf_counter() - start_s


def split_into_stages(layers: Sequence[nn.Module], split_points: Sequence[int]) -> list[nn.Module]:
    """Split the layers at the split points, and return one `nn.Sequential` per stage."""
    ends = [0, *split_points, len(layers)]
    return [nn.Sequential(*layers[start:end]) for start, end in itertools.pairwise(ends)]


def build_auxiliary_head(hidden: Tensor, num_classes: int, num_layers: int = 0) -> nn.Module:
    """Build an auxiliary classification head for a stage's output.

    Args:
        hidden: An example output: images (B, C, H, W), sequences (B, T, D) or vectors (B, D).
        num_classes: The number of output classes.
        num_layers: The number of extra blocks before the classifier.
    """
    if hidden.ndim == 4:
        width = hidden.shape[1]
        conv_blocks = [BasicBlock(width, width) for _ in range(num_layers)]
        pool = [nn.AdaptiveAvgPool2d(1), nn.Flatten()]
        return nn.Sequential(*conv_blocks, *pool, nn.Linear(width, num_classes))
    width = hidden.shape[-1]
    if hidden.ndim == 3:
        blocks = [TransformerBlock(width, AUX_HEAD_ATTENTION_HEADS) for _ in range(num_layers)]
        return nn.Sequential(
            *blocks, nn.LayerNorm(width), nn.Linear(width, num_classes, bias=False)
        )
    mlp_blocks = [nn.Sequential(nn.Linear(width, width), nn.ReLU()) for _ in range(num_layers)]
    return nn.Sequential(*mlp_blocks, nn.Linear(width, num_classes))
