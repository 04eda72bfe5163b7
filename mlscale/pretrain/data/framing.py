"""Texts in tokens as models read them: special tokens around them, filled up to equal length.

Encoders of ours get them as in pre-training, others' from the tokenizer that transformers loads.
Models differ in how they join two texts: BERT marks them by types of tokens, RoBERTa puts two
separators between them.

Shape letters: B texts; T tokens, special ones included.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from mlscale.core.tokenizer_files import load_transformers_tokenizer
from mlscale.pretrain.boundaries import Words
from mlscale.pretrain.model.batches import Specials

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tokenizers import Encoding
    from torch import Tensor

    from mlscale.pretrain.boundaries import Table
    from mlscale.tokenize.tokenizer.tokenizer import Encoded

Ints = NDArray[np.int64]
TYPES = "token_type_ids"


@dataclass(frozen=True, slots=True, eq=False)
class Framed:
    """A text, or several one after another, as a model reads them.

    Args:
        ids_T: (T,) ids.
        rows_T: (T,) rows of the boundary's table; None without one.
        spans_T2: (T, 2) where in its text each token begins and ends, in characters; 0 of special
            ones.
        word_T: (T,) number of the word in its text that each token is of, -1 of those of none.
        text_T: (T,) the number of the text that each token is of, from 0.
        is_cut: Whether tokens were left out for want of room.
    """

    ids_T: Ints
    rows_T: Ints | None
    spans_T2: Ints
    word_T: Ints
    text_T: Ints
    is_cut: bool = False


def frame(texts: Sequence[Encoded], specials: Specials, table: Table | None, length: int) -> Framed:
    """Return one text or two with special tokens: begin, text, end, text, end.

    Args:
        texts: Their tokens.
        specials: Ids that are no text.
        table: Of the boundary; words are counted in each text by itself.
        length: Most tokens of all; of two texts that are too long, the longer one is cut.
    """
    sizes = _cut([len(one.ids_T) for one in texts], length - 1 - len(texts))
    zero, none = np.zeros(1, np.int64), np.full(1, -1)
    ids, rows, numbers = [zero + specials.begin], [_special_row(table)], [zero]
    spans, words = [np.zeros((1, 2), np.int64)], [none]
    for number, (one, size) in enumerate(zip(texts, sizes, strict=True)):
        numbers.append(np.full(size + 1, number))
        ids += [one.ids_T[:size], zero + specials.end]
        spans += [one.offsets_T2[:size], spans[0]]
        words += [one.word_T[:size], none]
        if table:
            rows.append(table.row_of(Words(one.word_T[:size], one.in_word_T[:size])))
        rows.append(_special_row(table))
    return Framed(
        ids_T=np.concatenate(ids),
        rows_T=np.concatenate(rows) if table else None,
        spans_T2=np.concatenate(spans),
        word_T=np.concatenate(words),
        text_T=np.repeat(
            np.arange(len(sizes)), [size + 1 + (at == 0) for at, size in enumerate(sizes)]
        ),
        is_cut=any(len(one.ids_T) > size for one, size in zip(texts, sizes, strict=True)),
    )


def _special_row(table: Table | None) -> Ints:
    return np.array([table.special if table else 0], np.int64)


def _cut(sizes: Sequence[int], room: int) -> list[int]:
    """Return how much of one text or two there is room for."""
    if len(sizes) == 1:
        return [min(sizes[0], room)]
    first, second = sizes
    if first + second > room:  # as the tokenizers library cuts
        shorter, longer = sorted(sizes)
        shorter = min(shorter, room // 2)
        longer = room - shorter
        first, second = (longer, shorter) if first > second else (shorter, longer)
    return [first, second]


def fill_up(
    texts: Sequence[Framed],
    specials: Specials,
    table: Table | None,
    *,
    has_types: bool = False,
    multiple: int = 1,
) -> dict[str, Tensor]:
    """Return texts side by side: (B, T) input_ids and attention_mask, and what else is read.

    Args:
        texts: Of any lengths.
        specials: Ids that are no text.
        table: Of the boundary; gives boundary_ids.
        has_types: Whether the model reads which text a token is of; gives token_type_ids.
        multiple: Of which T is one.
    """
    longest = max((len(one.ids_T) for one in texts), default=2)
    shape = len(texts), -(-longest // multiple) * multiple
    ids_BT = np.full(shape, specials.pad, np.int64)
    seen_BT = np.zeros(shape, np.int64)
    rows_BT = np.full(shape, table.special if table else 0, np.int64)
    types_BT = np.zeros(shape, np.int64)
    for row, one in enumerate(texts):
        size = len(one.ids_T)
        ids_BT[row, :size] = one.ids_T
        seen_BT[row, :size] = 1
        types_BT[row, :size] = one.text_T
        if one.rows_T is not None:
            rows_BT[row, :size] = one.rows_T
    found = {"input_ids": ids_BT, "attention_mask": seen_BT}
    if table:
        found["boundary_ids"] = rows_BT
    if has_types:
        found["token_type_ids"] = types_BT
    return {name: torch.from_numpy(array) for name, array in found.items()}


class LibraryTokenizer:
    """A tokenizer of transformers.

    Args:
        folder: Holds it.
        model: That it is of.
        legacy: Keep `AutoTokenizer`'s IDs instead of those of `tokenizer.json`.

    Attributes:
        tokenizer: Itself.
        has_types: Whether the model reads which of two texts a token is of.
        most_tokens: How many it gives at most, special ones included.
    """

    def __init__(self, folder: Path, model: Any, *, legacy: bool = False) -> None:
        self.tokenizer: Any = load_transformers_tokenizer(folder, legacy=legacy)
        takes_types = TYPES in inspect.signature(model.forward).parameters
        self.has_types = takes_types and TYPES in self.tokenizer.model_input_names
        self.most_tokens = int(self.tokenizer.model_max_length)

    @property
    def specials(self) -> Specials:
        """Ids that are no text; -1 of those that it has not."""
        known = self.tokenizer

        def first(*names: str) -> int:
            ids = [getattr(known, f"{name}_token_id") for name in names]
            return next((one for one in ids if one is not None), -1)

        return Specials(
            pad=first("pad"), begin=first("cls", "bos"), end=first("sep", "eos"), mask=first("mask")
        )

    def frame_all(self, texts: Sequence[Sequence[str]], length: int) -> list[Framed]:
        """Return texts in tokens, each by itself or two joined.

        Args:
            texts: One or two each, as they are.
            length: Most tokens; what is longer is cut off, of two texts from the longer one.
        """
        if not texts:
            return []
        firsts, *seconds = (list(part) for part in zip(*texts, strict=True))
        found = self.tokenizer(
            firsts,
            *seconds,
            truncation="longest_first",
            max_length=length,
            return_token_type_ids=self.has_types,
        )
        parts = found.encodings or [None] * len(texts)  # of tokenizers that know no places
        return [
            _of_library(ids, part, found[TYPES][number] if self.has_types else ())
            for number, (ids, part) in enumerate(zip(found["input_ids"], parts, strict=True))
        ]


def _of_library(ids: Sequence[int], part: Encoding | None, types: Sequence[int]) -> Framed:
    """Return a text in tokens, with what its tokenizer knows of where they are from."""
    words = part.word_ids if part else ()
    return Framed(
        ids_T=np.array(ids, np.int64),
        rows_T=None,
        spans_T2=np.array(part.offsets if part else [(0, 0)] * len(ids), np.int64),
        word_T=_column([-1 if word is None else word for word in words], len(ids)),
        text_T=_column(types, len(ids)),
        is_cut=bool(part and part.overflowing),
    )


def _column(values: Sequence[int], size: int) -> Any:
    """Return (T,) values, zeros where there are none."""
    return np.array(values, np.int64) if len(values) else np.zeros(size, np.int64)
