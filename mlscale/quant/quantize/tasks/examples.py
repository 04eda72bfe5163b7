"""The tokenized examples of a text task, which stay on disk between its two passes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from mlscale.core.data.source import DataSource
from mlscale.quant.calibration.examples import (
    CalibrationBatch,
    CalibrationData,
    ModelInputs,
    estimate_num_tokens,
)
from mlscale.quant.quantize.tasks.base import EVAL_BATCH_TOKENS
from mlscale.quant.quantize.tasks.spool import Spool, iter_chunks

CHUNK_EXAMPLES = 512
"""Examples that are in memory at a time. Those of equal length among them form batches."""
UNNAMED_SOURCE = DataSource(name="", origin="", sha256="", hashed="")


class TaskExample(NamedTuple):
    """One example.

    Attributes:
        inputs: Model arguments, without a batch dimension.
        label: A class index, a score, C indicators or N tags. None for language modeling.
        targets_N: (N,) the token that each position predicts. Default: the next one.
        texts: The texts or the file name that show a classifier's input to the user.
    """

    inputs: ModelInputs
    label: Any = None
    targets_N: Tensor | None = None
    texts: tuple[str, ...] = ()


class LabeledBatch(NamedTuple):
    """A batch, and the label of each of its examples."""

    batch: CalibrationBatch
    labels: list[Any]


class TokenizedExamples:
    """Examples on disk.

    Attributes:
        batch_tokens: The number of tokens in the largest batch.
    """

    def __init__(self) -> None:
        self._spool = Spool[tuple[dict[str, list[int]], Any, list[int] | None, tuple[str, ...]]]()
        self._num_tokens = 0
        self.batch_tokens = 0

    def append(self, example: TaskExample) -> None:
        """Add an example."""
        inputs, label, targets_N, texts = example
        lists = {name: tensor.tolist() for name, tensor in inputs.items()}
        self._spool.append((lists, label, None if targets_N is None else targets_N.tolist(), texts))
        length = estimate_num_tokens(inputs)
        self._num_tokens += length
        self.batch_tokens = max(self.batch_tokens, length, min(self._num_tokens, EVAL_BATCH_TOKENS))

    def __len__(self) -> int:
        return len(self._spool)

    def __iter__(self) -> Iterator[TaskExample]:
        for lists, label, targets, texts in self._spool:
            inputs = {name: torch.tensor(ids, dtype=torch.long) for name, ids in lists.items()}
            yield TaskExample(
                inputs, label, None if targets is None else torch.tensor(targets), texts
            )


def iter_batches(
    examples: Iterable[TaskExample], chunk_size: int = CHUNK_EXAMPLES
) -> Iterator[LabeledBatch]:
    """Yield unpadded batches, in an order that depends only on the examples."""
    for chunk in iter_chunks(examples, chunk_size):
        data = CalibrationData(
            inputs=tuple(example.inputs for example in chunk),
            targets=tuple(item.targets_N for item in chunk if item.targets_N is not None),
            source=UNNAMED_SOURCE,
            kind="text",
        )
        for batch in data.batches(EVAL_BATCH_TOKENS):
            yield LabeledBatch(batch, [chunk[number].label for number in batch.numbers])
