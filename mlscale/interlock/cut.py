"""Cuts a network into stages, and gives each a head of its own.

Any `nn.Sequential` can be cut, and the small GPT of core's tasks, which is one in all but name.
"""

from __future__ import annotations

import copy
import itertools
import time
from typing import TYPE_CHECKING

import torch
from torch import nn

from mlscale.core.errors import UserError
from mlscale.core.tasks.image_models import PlainBlock
from mlscale.core.tasks.text_models import Block, ByteGPT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

TEXT_HEADS = 4
"""Of attention in blocks before a head."""
TIMED = 3


class Embedded(nn.Module):
    """The first layer of a transformer: tokens and positions.

    Args:
        embed: Of tokens.
        position: Of positions.
    """

    def __init__(self, embed: nn.Embedding, position: nn.Embedding) -> None:
        super().__init__()
        self.embed, self.position = embed, position

    def forward(self, x_BT: Tensor) -> Tensor:
        """Return what the first block takes, (B, T, D)."""
        positions_T = torch.arange(x_BT.shape[1], device=x_BT.device)
        embedded_BTD: Tensor = self.embed(x_BT) + self.position(positions_T)
        return embedded_BTD


def layers_of(model: nn.Module) -> list[nn.Module]:
    """Return the layers that a model calls one after another, each with weights.

    What has none, as an activation or pooling, goes with the layer before it.

    Raises:
        UserError: It is no such model, or two layers share weights.
    """
    if isinstance(model, ByteGPT):
        last = nn.Sequential(model.norm, model.head)
        layers = [Embedded(model.embed, model.position), *model.blocks, last]
    elif isinstance(model, nn.Sequential):
        layers = list(model)
    else:
        raise UserError(
            f"a {type(model).__name__} cannot be cut into stages: it is no sequence of layers",
            "use another --task, as text-gpt, or give an nn.Sequential",
        )
    seen: dict[int, int] = {}
    for number, layer in enumerate(layers):
        for parameter in layer.parameters():
            if seen.setdefault(id(parameter), number) != number:
                every = model.named_parameters(remove_duplicate=False)
                names = " and ".join(name for name, one in every if one is parameter)
                raise UserError(
                    f"layers {seen[id(parameter)] + 1} and {number + 1} share weights, which "
                    f"stages cannot: {names}",
                    "untie them: give one a copy, nn.Parameter(weight.detach().clone())",
                )
    return _grouped(layers)


def _grouped(layers: Sequence[nn.Module]) -> list[nn.Module]:
    groups: list[list[nn.Module]] = [[]]
    for layer in layers:
        has_weights = any(True for _ in layer.parameters())
        if has_weights and any(any(True for _ in one.parameters()) for one in groups[-1]):
            groups.append([])
        groups[-1].append(layer)
    return [nn.Sequential(*group) for group in groups]


def cut(
    layers: Sequence[nn.Module],
    num_stages: int,
    example: Tensor,
    places: Sequence[int] = (),
    balance: str = "flops",
) -> tuple[int, ...]:
    """Return after how many layers each stage but the last ends.

    Args:
        layers: Of `layers_of`.
        num_stages: K.
        example: Inputs of a batch, for the costs of layers where no places are given.
        places: Chosen by hand.
        balance: What stages share evenly; see `costs`.

    Raises:
        UserError: There are more stages than layers, or places that are not between layers.
    """
    if num_stages > len(layers):
        raise UserError(
            f"the network has {len(layers)} layers, too few for {num_stages} stages",
            f"use --stages {len(layers)} or fewer",
        )
    if not places:
        return balanced(costs(layers, example, balance), num_stages)
    if list(places) != sorted(set(places)) or places[-1] >= len(layers):
        raise UserError(
            f"--cut {','.join(map(str, places))} does not cut {len(layers)} layers",
            f"rising numbers from 1 to {len(layers) - 1}",
        )
    return tuple(places)


def balanced(times: Sequence[float], num_stages: int) -> tuple[int, ...]:
    """Return the cuts for which the slowest stage is as fast as can be."""
    sums = [0.0, *itertools.accumulate(times)]
    # Least possible maximum of the first i layers in k stages, and where the last one begins
    best = [(total, 0) for total in sums]
    starts: list[list[int]] = []
    for stages in range(2, num_stages + 1):
        row = []
        for end in range(len(sums)):
            found = [
                (max(best[begin][0], sums[end] - sums[begin]), begin)
                for begin in range(stages - 1, end)
            ]
            row.append(min(found, default=(float("inf"), 0)))
        starts.append([begin for _, begin in row])
        best = row
    places, end = [], len(times)
    for begins in reversed(starts):
        end = begins[end]
        places.append(end)
    return tuple(reversed(places))


def costs(layers: Sequence[nn.Module], example: Tensor, balance: str) -> list[float]:
    """Return what the forward pass of each layer takes.

    Args:
        layers: Of `layers_of`.
        example: Inputs of a batch.
        balance: "flops" counts operations of matrices and convolutions, "time" measures seconds.
    """
    from torch.utils.flop_counter import FlopCounterMode

    found, hidden = [], example
    with torch.no_grad():
        for layer in layers:
            tried = copy.deepcopy(layer)  # statistics of batch norm stay as they are
            with FlopCounterMode(display=False) as counter:
                output = tried(hidden)
            cost = float(counter.get_total_flops())
            if balance == "time":
                cost = min(_seconds(tried, hidden) for _ in range(TIMED))
            found.append(cost)
            hidden = output
    return found


def _seconds(layer: nn.Module, hidden: Tensor) -> float:
    began_s = time.perf_counter()
    layer(hidden)
    return time.perf_counter() - began_s


def stages_of(layers: Sequence[nn.Module], places: Sequence[int]) -> list[nn.Module]:
    """Return each stage's part of the network."""
    ends = [0, *places, len(layers)]
    return [nn.Sequential(*layers[begin:end]) for begin, end in itertools.pairwise(ends)]


def make_head(hidden: Tensor, num_classes: int, num_layers: int = 0) -> nn.Module:
    """Return a head for what a stage gives.

    Args:
        hidden: An example: images (B, C, H, W), texts (B, T, D) or vectors (B, D).
        num_classes: Of its outputs.
        num_layers: Blocks of its own before the classifier.
    """
    if hidden.ndim == 4:
        width = hidden.shape[1]
        before = [PlainBlock(width, width) for _ in range(num_layers)]
        pool = [nn.AdaptiveAvgPool2d(1), nn.Flatten()]
        return nn.Sequential(*before, *pool, nn.Linear(width, num_classes))
    width = hidden.shape[-1]
    if hidden.ndim == 3:
        blocks = [Block(width, TEXT_HEADS) for _ in range(num_layers)]
        return nn.Sequential(
            *blocks, nn.LayerNorm(width), nn.Linear(width, num_classes, bias=False)
        )
    mixed = [nn.Sequential(nn.Linear(width, width), nn.ReLU()) for _ in range(num_layers)]
    return nn.Sequential(*mixed, nn.Linear(width, num_classes))
