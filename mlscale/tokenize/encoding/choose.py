"""Which way of encoding goes with a tokenizer: distinct units once, or each text whole.

Letters: T tokens, S texts.
"""

from __future__ import annotations

from dataclasses import astuple
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.bulk import UnitCoder
from mlscale.tokenize.encoding.chunk_encoder import ChunkEncoder, hard_texts
from mlscale.tokenize.encoding.coded import Coded, codes_of
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.flota import FlotaEncoder
from mlscale.tokenize.encoding.word_encoder import WordEncoder, knows_units

if TYPE_CHECKING:
    from mlscale.tokenize.encoding.coded import Coder
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer


class TextCoder:
    """Encodes with any tokenizer, text by text."""

    def __init__(self, tokenizer: Tokenizer, stream: Stream) -> None:
        self._tokenizer, self._stream = tokenizer, stream

    def code(self, data: bytes) -> Coded:
        """Return the tokens of texts.

        Args:
            data: Texts in UTF-8, START in front of each; none is empty, and none goes on.
        """
        texts = [one.decode() for one in data.split(START)[1:]]
        found = self._tokenizer.encode_all(texts, stream=self._stream)
        ends_S = np.cumsum([0, *(len(one.ids_T) for one in found)])
        codes = [np.zeros(0, np.uint32), *map(codes_of, found)]
        return Coded(np.concatenate(codes), ends_S[:-1])


def coder_for(tokenizer: Tokenizer, stream: Stream, *, max_pieces: int | None = None) -> Coder:
    """Return the fastest way to encode: distinct units once, or else each text whole.

    Args:
        tokenizer: Any.
        stream: With the tokens of spaces or without.
        max_pieces: Of a word as FLOTA cuts it; None for the tokenizer's own cuts.

    Raises:
        UserError: FLOTA is asked for where units are not known.
    """
    if not knows_units(tokenizer):
        if max_pieces is not None:
            raise UserError(
                f"{tokenizer.name} may split text in other places than FLOTA needs",
                "--flota goes with the tokenisers of `mlscale tokenize train`",
            )
        return _for_others(tokenizer, stream)
    if max_pieces is None:
        return UnitCoder(WordEncoder(tokenizer, stream))
    return UnitCoder(FlotaEncoder(tokenizer, stream, max_pieces))


def _for_others(tokenizer: Tokenizer, stream: Stream) -> Coder:
    """Return what encodes chunks once, if their tokens are those of texts likely to differ."""
    data = b"".join(START + text.encode() for text in hard_texts(tokenizer))
    by_texts = TextCoder(tokenizer, stream)
    wanted = by_texts.code(data)
    for marks_starts in (False, True):
        encoder = ChunkEncoder(tokenizer, stream, marks_starts=marks_starts)
        found = UnitCoder(encoder).code(data)
        if all(map(np.array_equal, astuple(found), astuple(wanted))):
            return UnitCoder(encoder)
    return by_texts
