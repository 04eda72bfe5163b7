"""Packing of a step's documents into micro-batches of unpadded sequences.

Each sequence gets a special token at both ends. Sequences are sorted by length, so that attention
can process those of equal length together. A document longer than the maximum sequence length is
split into several sequences.

Shape letters: N tokens in the step's documents; S sequences; P tokens in a micro-batch, including
special tokens; M tokens to predict.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from mlscale.pretrain.boundaries import BoundaryEmbedding

IntArray = NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class SpecialTokenIds:
    """The special token IDs of a masked language model.

    Attributes:
        pad: Padding token.
        begin: Start-of-sequence token ([CLS]), or -1 if sequences have none.
        end: End-of-sequence token ([SEP]), or -1 if sequences have none.
        mask: Mask token.
    """

    pad: int
    begin: int
    end: int
    mask: int


@dataclass(frozen=True, slots=True, eq=False)
class MaskedTokens:
    """The concatenated tokens of several documents, after masking.

    Attributes:
        ids_N: (N,) input token IDs.
        targets_N: (N,) original token IDs at the positions to predict, and -1 elsewhere.
        boundary_ids_N: (N,) boundary IDs, or None.
        starts_N: (N,) 1 at word starts, 0 within words and -1 elsewhere.
        sizes: Number of tokens in each document.
    """

    ids_N: IntArray
    targets_N: IntArray
    boundary_ids_N: IntArray | None
    starts_N: IntArray
    sizes: IntArray


@dataclass(frozen=True, slots=True, eq=False)
class PackedBatch:
    """A micro-batch of packed sequences.

    Attributes:
        ids_P: (P,) token IDs.
        positions_P: (P,) zero-based position of each token in its sequence.
        boundary_ids_P: (P,) boundary IDs, or None.
        starts_P: (P,) 1 at word starts, 0 within words and -1 elsewhere.
        groups: (count, length) of each group of equal-length sequences, in order.
        masked_M: (M,) indices of the tokens to predict.
        targets_M: (M,) target token IDs.
    """

    ids_P: IntArray
    positions_P: IntArray
    boundary_ids_P: IntArray | None
    starts_P: IntArray
    groups: tuple[tuple[int, int], ...]
    masked_M: IntArray
    targets_M: IntArray


def split_into_sequences(sizes: IntArray, max_length: int) -> tuple[IntArray, IntArray]:
    """Split documents into sequences of at most `max_length` tokens, excluding special tokens.

    Args:
        sizes: Number of tokens in each document. Empty documents produce no sequence.
        max_length: Maximum sequence length.

    Returns:
        (S,) start offsets and (S,) lengths, stably sorted by length.
    """
    parts = -(-sizes // max_length)
    document_S = np.repeat(np.arange(len(sizes)), parts)
    part_S = np.arange(len(document_S)) - np.repeat(np.cumsum(parts) - parts, parts)
    begins = np.cumsum(sizes) - sizes
    length_S = np.minimum(sizes[document_S] - part_S * max_length, max_length)
    order = np.argsort(length_S, kind="stable")
    return (begins[document_S] + part_S * max_length)[order], length_S[order]


def slice_micro_batches(length_S: IntArray, max_tokens: int) -> list[slice]:
    """Group consecutive sequences into micro-batches of at most `max_tokens` tokens.

    `length_S` includes special tokens. A sequence longer than `max_tokens` forms its own
    micro-batch.
    """
    ends_S = np.cumsum(length_S)
    slices = []
    first = 0
    offset = 0
    while first < len(length_S):
        last = int(np.searchsorted(ends_S, offset + max_tokens, side="right"))
        last = max(last, first + 1)
        slices.append(slice(first, last))
        first = last
        offset = int(ends_S[last - 1])
    return slices


def slice_micro_batches_for_ranks(
    length_S: IntArray, max_tokens: int, world_size: int
) -> list[slice]:
    """Return micro-batch slices that apply to every rank's round-robin share of the sequences.

    All ranks get the same number of nonempty micro-batches, because a sharded model needs every
    rank to run the same number of forward passes.

    Args:
        length_S: (S,) sequence lengths in ascending order, including special tokens.
        max_tokens: Token limit per micro-batch. The last one can exceed it by a leftover sequence.
        world_size: Number of ranks.
    """
    # The last rank has the longest sequence of each round.
    slices = slice_micro_batches(length_S[world_size - 1 :: world_size], max_tokens)
    return [*slices[:-1], *(slice(last.start, None) for last in slices[-1:])]


def pack_sequences(
    tokens: MaskedTokens,
    begin_S: IntArray,
    length_S: IntArray,
    specials: SpecialTokenIds,
    table: BoundaryEmbedding | None,
) -> PackedBatch:
    """Pack sequences into a micro-batch, adding special tokens around each.

    Args:
        tokens: The step's masked tokens.
        begin_S: (S,) start offset of each sequence in `tokens`.
        length_S: (S,) sequence lengths in ascending order.
        specials: Special token IDs.
        table: The boundary embedding, which provides the boundary ID of special tokens.
    """
    # Map each packed position to its source token.
    has_begin, has_end = specials.begin >= 0, specials.end >= 0
    size_S = length_S + has_begin + has_end
    first_S = np.cumsum(size_S) - size_S
    positions_P = np.arange(int(size_S.sum())) - np.repeat(first_S, size_S)
    begins_P = has_begin & (positions_P == 0)
    ends_P = has_end & (positions_P == np.repeat(size_S - 1, size_S))
    is_text_P = ~(begins_P | ends_P)
    source_index_P = (np.repeat(begin_S, size_S) + positions_P - has_begin)[is_text_P]

    def gather(values_N: IntArray, fill_value: int) -> IntArray:
        values_P = np.full(len(positions_P), fill_value, np.int64)
        values_P[is_text_P] = values_N[source_index_P]
        return values_P

    # Gather the inputs and the targets.
    ids_P = gather(tokens.ids_N, specials.begin)
    ids_P[ends_P] = specials.end
    targets_P = gather(tokens.targets_N, -1)
    masked_M = np.flatnonzero(targets_P >= 0)
    lengths, counts = np.unique(size_S, return_counts=True)
    rows_P = None
    if tokens.boundary_ids_N is not None and table is not None:
        rows_P = gather(tokens.boundary_ids_N, table.special)
    return PackedBatch(
        ids_P=ids_P,
        positions_P=positions_P,
        boundary_ids_P=rows_P,
        starts_P=gather(tokens.starts_N, -1),
        groups=tuple(zip(counts.tolist(), lengths.tolist(), strict=True)),
        masked_M=masked_M,
        targets_M=targets_P[masked_M],
    )
