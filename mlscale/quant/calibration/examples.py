"""Examples: what a model is run on, and what it is to predict.

An example is the model's arguments by name. Examples carry no padding, and a batch holds those of
one shape only, so that no measure has to leave anything out.

Shape letters: B examples of a batch; N positions of an example.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mlscale.core.data.source import Source

if TYPE_CHECKING:
    from collections.abc import Iterator


Inputs = Mapping[str, Tensor]
"""A model's arguments by name."""
IDS, ANSWER = "input_ids", "decoder_input_ids"
"""Token ids of a text, and of what is predicted from it."""
NO_TARGET = -100
"""The target of a position that is not predicted, as torch's losses have it."""
POSITION = {IDS: 1, ANSWER: 1, "pixel_values": 3 * 16 * 16, "input_features": 160}
"""Numbers that take about as much work as a token: a patch of an image, two frames of 80 bands."""
SAMPLES = 320
"""The same of a sound as it is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Examples:
    """What a model is run on.

    Args:
        inputs: Arguments of each example, without a dimension of examples.
        targets: Each (N,) int64, what a position is to predict, elsewhere `NO_TARGET`; empty where
            that is the next token, or no token at all.
        source: What they were made of.
        kind: "text", "ids", "sampled", "random", "images", "sounds", "tones" or "batches".
        notes: What was cut or assumed.
    """

    inputs: tuple[Inputs, ...]
    targets: tuple[Tensor, ...] = ()
    source: Source
    kind: str
    notes: tuple[str, ...] = ()

    @property
    def ids(self) -> tuple[Tensor, ...]:
        """The token ids (N,) of each text."""
        return tuple(one[IDS] for one in self.inputs)

    @property
    def num_examples(self) -> int:
        """Number of examples."""
        return len(self.inputs)

    @property
    def num_positions(self) -> int:
        """Positions of all examples."""
        return sum(map(size_of, self.inputs))

    def batches(self, most_positions: int) -> Iterator[Batch]:
        """Yield all examples, as many of one shape together as stay below so many positions."""
        order = sorted(range(len(self.inputs)), key=self._shape)
        for _, group in itertools.groupby(order, key=self._shape):
            chosen = list(group)
            size = max(1, most_positions // size_of(self.inputs[chosen[0]]))
            for start in range(0, len(chosen), size):
                yield self._batch(chosen[start : start + size])

    def split(self, num_first: int) -> tuple[Examples, Examples]:
        """Return the first so many examples, and the others."""
        return self._some(slice(num_first)), self._some(slice(num_first, None))

    def parts(self, longest: int, enough: int) -> list[Inputs]:
        """Return single examples to run (1, ...), texts cut, until they have enough positions."""
        parts: list[Inputs] = []
        for one in self.inputs:
            if sum(map(size_of, parts)) >= enough:
                break
            parts.append(shortened(one, longest))
        return parts

    def _shape(self, number: int) -> tuple[int, ...]:
        return tuple(side for one in self.inputs[number].values() for side in one.shape)

    def _batch(self, chosen: list[int]) -> Batch:
        inputs = {
            name: torch.stack([self.inputs[number][name] for number in chosen])
            for name in self.inputs[chosen[0]]
        }
        targets_BN = None
        if self.targets:
            targets_BN = torch.stack([self.targets[number] for number in chosen])
        return Batch(tuple(chosen), inputs, targets_BN)

    def _some(self, part: slice) -> Examples:
        return replace(self, inputs=self.inputs[part], targets=self.targets[part])


@dataclass(frozen=True, slots=True)
class Batch:
    """Examples of one shape.

    Args:
        numbers: Theirs.
        inputs: The model's arguments (B, ...).
        targets_BN: (B, N) int64; None where the next token is predicted, or none.
    """

    numbers: tuple[int, ...]
    inputs: Inputs
    targets_BN: Tensor | None = None


def size_of(inputs: Inputs) -> int:
    """Return about how many tokens an example, or several, are as much work as."""
    return sum(
        max(1, one.numel() // POSITION.get(name, SAMPLES))
        for name, one in inputs.items()
        if name in POSITION or one.is_floating_point()
    )


def shortened(inputs: Inputs, longest: int) -> Inputs:
    """Return an example as a batch of one (1, ...), its texts cut to so many tokens."""
    return {
        name: one[None, :longest] if name in (IDS, ANSWER) else one[None]
        for name, one in inputs.items()
    }
