"""Containers for calibration examples and their prediction targets.

An example is a dict of keyword arguments for the model. Examples are not padded, and a batch
contains only examples of one shape, so metrics need no padding mask.

An example with an image and text has a `SCORED_MASK_KEY` entry. Its image tensors keep the first
dimension that the processor gave them, which may count images, tiles or patches, and are
concatenated along it to form a batch.

Shape letters: B examples in a batch; N positions in an example.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from mlscale.core.data.source import DataSource
from mlscale.core.report.numbers import format_count

ModelInputs = Mapping[str, Tensor]
"""Keyword arguments of a model's forward pass."""
INPUT_IDS_KEY, DECODER_INPUT_IDS_KEY = "input_ids", "decoder_input_ids"
"""Argument names of the input token IDs and the decoder's token IDs."""
BATCH_INDEX_KEY = "batch_index"
"""The only input of a batch that a custom module takes as it is."""
SCORED_MASK_KEY = "scored_mask"
"""Marks the trailing text positions (N,) of an image-text example, whose outputs are compared."""
PER_TOKEN_KEYS = frozenset(
    {
        INPUT_IDS_KEY,
        DECODER_INPUT_IDS_KEY,
        SCORED_MASK_KEY,
        "token_type_ids",
        "mm_token_type_ids",
        "cross_attention_mask",
    }
)
"""Inputs whose first dimension has one entry per token."""
IGNORE_INDEX = -100
"""Target value of positions that are not predicted, as in PyTorch's loss functions."""
INPUT_VALUES_PER_TOKEN = {
    INPUT_IDS_KEY: 1,
    DECODER_INPUT_IDS_KEY: 1,
    "pixel_values": 3 * 16 * 16,
    "input_features": 160,
}
"""Input values that cost about as much as one token: an image patch, or two 80-band frames."""
AUDIO_SAMPLES_PER_TOKEN = 320
"""Number of raw audio samples that cost about as much as one token."""


class PaddingNote(str):
    """A note that padding is measured like the other positions of a batch."""

    __slots__ = ()


class ShortfallNote(str):
    """A note that the data has fewer examples than were requested from its loader."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CalibrationData:
    """Calibration examples with their targets and provenance.

    Args:
        inputs: Model arguments of each example, without a batch dimension.
        targets: Int64 targets (N,) of each example, with `IGNORE_INDEX` at unpredicted positions.
            Empty for next-token prediction and for models that predict no tokens. For image-text
            examples, they cover only the scored positions.
        source: Provenance of the data.
        kind: "text", "ids", "sampled", "random", "images", "sounds", "tones" or "batches".
        notes: Messages for the user about truncation and assumptions.
        num_packed_records: The number of table rows that are packed into the sequences; 0 for
            plain text, and None if the examples are not split from a text.
    """

    inputs: tuple[ModelInputs, ...]
    targets: tuple[Tensor, ...] = ()
    source: DataSource
    kind: str
    notes: tuple[str, ...] = ()
    num_packed_records: int | None = None

    @property
    def ids(self) -> tuple[Tensor, ...]:
        """Token IDs (N,) of each text example."""
        return tuple(example[INPUT_IDS_KEY] for example in self.inputs)

    @property
    def has_images(self) -> bool:
        """Whether the examples contain images."""
        return self.kind == "images"

    @property
    def num_examples(self) -> int:
        """Number of calibration examples."""
        return len(self.inputs)

    @property
    def num_positions(self) -> int:
        """Total number of tokens, or token equivalents, in all examples."""
        return sum(map(estimate_num_tokens, self.inputs))

    def batches(self, max_positions: int) -> Iterator[CalibrationBatch]:
        """Yield batches of equally shaped examples with at most `max_positions` positions."""
        order = sorted(range(len(self.inputs)), key=self._get_shape)
        for _, group in itertools.groupby(order, key=self._get_shape):
            indices = list(group)
            size = max(1, max_positions // estimate_num_tokens(self.inputs[indices[0]]))
            for start in range(0, len(indices), size):
                yield self._collate(indices[start : start + size])

    def split(self, num_first: int) -> tuple[CalibrationData, CalibrationData]:
        """Split the data into the first `num_first` examples and the rest."""
        indices = range(len(self.inputs))
        return self.select(indices[:num_first]), self.select(indices[num_first:])

    def split_in_half(self) -> tuple[CalibrationData, CalibrationData]:
        """Split the data in the middle. The second half gets an odd example."""
        return self.split(len(self.inputs) // 2)

    def select(self, indices: Sequence[int]) -> Self:
        """Return the examples with the given indices."""
        targets = tuple(self.targets[index] for index in indices) if self.targets else ()
        return replace(self, inputs=tuple(self.inputs[index] for index in indices), targets=targets)

    def select_single_batches(self, max_seq_len: int, token_budget: int) -> list[ModelInputs]:
        """Return truncated single-example batches (1, ...) until they reach `token_budget`."""
        parts: list[ModelInputs] = []
        for example in self.inputs:
            if sum(map(_count_scored_positions, parts)) >= token_budget:
                break
            parts.append(to_truncated_batch(example, max_seq_len))
        return parts

    def _get_shape(self, index: int) -> tuple[int, ...]:
        tensors = (*self.inputs[index].values(), *self.targets[index : index + 1])
        return tuple(size for tensor in tensors for size in tensor.shape)

    def _collate(self, indices: list[int]) -> CalibrationBatch:
        inputs = _collate_inputs([self.inputs[index] for index in indices])
        targets_BN = None
        if self.targets:
            targets_BN = torch.stack([self.targets[index] for index in indices])
        return CalibrationBatch(tuple(indices), inputs, targets_BN)


@dataclass(frozen=True, slots=True)
class CalibrationBatch:
    """A batch of calibration examples that have the same shape.

    Args:
        numbers: Indices of the examples in the calibration data.
        inputs: Batched model arguments (B, ...).
        targets_BN: (B, N) int64 targets; None for next-token prediction or no prediction.
    """

    numbers: tuple[int, ...]
    inputs: ModelInputs
    targets_BN: Tensor | None = None


def estimate_num_tokens(inputs: ModelInputs) -> int:
    """Estimate the compute cost of model inputs as an equivalent number of tokens."""
    return sum(
        max(1, tensor.numel() // INPUT_VALUES_PER_TOKEN.get(name, AUDIO_SAMPLES_PER_TOKEN))
        for name, tensor in inputs.items()
        if name in INPUT_VALUES_PER_TOKEN or tensor.is_floating_point()
    )


def describe_sequences(inputs: Sequence[ModelInputs]) -> str:
    """Count examples for a note, e.g. "4 sequences (1,024 tokens)"."""
    if inputs and BATCH_INDEX_KEY in inputs[0]:
        return format_count(len(inputs), "batch", "batches")
    if not all(INPUT_IDS_KEY in example for example in inputs):
        return format_count(len(inputs), "example")
    num_tokens = sum(example[INPUT_IDS_KEY].numel() for example in inputs)
    return f"{format_count(len(inputs), 'sequence')} ({format_count(num_tokens, 'token')})"


def to_truncated_batch(inputs: ModelInputs, max_seq_len: int) -> ModelInputs:
    """Convert an example to a batch of one (1, ...), truncating tokens to `max_seq_len`.

    The prompt of an image-text example holds the image tokens. It is kept whole, and the limit
    applies to the text after it.
    """
    if SCORED_MASK_KEY in inputs:
        max_seq_len += int((~inputs[SCORED_MASK_KEY]).sum())
    truncated = {
        name: tensor[:max_seq_len] if name in PER_TOKEN_KEYS else tensor
        for name, tensor in inputs.items()
    }
    return _collate_inputs([truncated])


def _collate_inputs(examples: Sequence[ModelInputs]) -> ModelInputs:
    """Combine equally shaped examples into a batch (B, ...)."""
    is_image_text = SCORED_MASK_KEY in examples[0]
    return {
        name: (torch.cat if is_image_text and name not in PER_TOKEN_KEYS else torch.stack)(
            [example[name] for example in examples]
        )
        for name in examples[0]
    }


def _count_scored_positions(inputs: ModelInputs) -> int:
    mask = inputs.get(SCORED_MASK_KEY)
    return estimate_num_tokens(inputs) if mask is None else int(mask.sum())
