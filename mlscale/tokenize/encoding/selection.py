"""Selection of the bulk encoding strategy for a tokenizer: cached units or whole texts.

Shape suffixes: T tokens; S texts.
"""

from __future__ import annotations

from dataclasses import astuple
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.added_tokens import AddedTokenEncoder
from mlscale.tokenize.encoding.bulk import CachedBulkEncoder
from mlscale.tokenize.encoding.chunk_encoder import ChunkEncoder, iter_probe_texts
from mlscale.tokenize.encoding.flota import FlotaEncoder, make_flota_tokenizer, supports_flota
from mlscale.tokenize.encoding.token_codes import TokenCodes, to_token_codes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.word_encoder import (
    WordEncoder,
    has_known_pre_tokenization,
    has_variant_normalizer,
    is_plain_variant,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mlscale.tokenize.encoding.token_codes import BulkEncoder
    from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream


class WholeTextEncoder:
    """Fallback bulk encoder that works with any tokenizer by encoding each text whole."""

    def __init__(self, tokenizer: Tokenizer, stream: TokenStream) -> None:
        self._tokenizer, self._stream = tokenizer, stream

    def encode_bytes(self, data: bytes) -> TokenCodes:
        """Encode a batch of complete, non-empty UTF-8 texts, each after the text start byte."""
        texts = [raw.decode() for raw in data.split(TEXT_START_BYTE)[1:]]
        encodings = self._tokenizer.encode_batch(texts, stream=self._stream)
        ends_S = np.cumsum([0, *(len(encoding.ids_T) for encoding in encodings)])
        codes = [np.zeros(0, np.uint32), *map(to_token_codes, encodings)]
        return TokenCodes(np.concatenate(codes), ends_S[:-1])


def make_bulk_encoder(
    tokenizer: Tokenizer, stream: TokenStream, *, max_pieces: int | None = None
) -> BulkEncoder:
    """Build the fastest exact bulk encoder: cached units if possible, otherwise whole texts.

    `max_pieces` enables FLOTA with that many tokens per word.

    Raises:
        UserError: FLOTA is requested for a vocabulary for which it is not defined.
    """
    if max_pieces is not None and not supports_flota(tokenizer):
        raise UserError(
            f"FLOTA does not support {tokenizer.name}, whose vocabulary does not mark word "
            "boundaries as BERT, GPT-2 or SentencePiece does",
            "use --flota with such a tokenizer, or with one trained by `mlscale tokenize train`",
        )
    candidates: list[Callable[[], BulkEncoder]] = []
    if has_known_pre_tokenization(tokenizer):
        words = (
            WordEncoder(tokenizer, stream)
            if max_pieces is None
            else FlotaEncoder(tokenizer, stream, max_pieces)
        )
        if is_plain_variant(tokenizer):
            return CachedBulkEncoder(words)
        if has_variant_normalizer(tokenizer):
            return AddedTokenEncoder(tokenizer, words)
        candidates.append(partial(AddedTokenEncoder, tokenizer, words))
    if max_pieces is not None:
        tokenizer = make_flota_tokenizer(tokenizer, max_pieces)
    candidates += [
        partial(
            CachedBulkEncoder,
            ChunkEncoder(tokenizer, stream, marks_starts=marks, isolates_starts=isolates),
        )
        for marks, isolates in ((False, False), (True, False), (False, True))
    ]
    return _select_exact_encoder(candidates, tokenizer, stream)


def _select_exact_encoder(
    candidates: Iterable[Callable[[], BulkEncoder]], tokenizer: Tokenizer, stream: TokenStream
) -> BulkEncoder:
    """Build the first candidate that is exact on probe texts, or else a whole-text encoder."""
    data = b"".join(TEXT_START_BYTE + text.encode() for text in iter_probe_texts(tokenizer))
    whole_text_encoder = WholeTextEncoder(tokenizer, stream)
    expected = whole_text_encoder.encode_bytes(data)
    for make_encoder in candidates:
        actual = make_encoder().encode_bytes(data)
        if all(map(np.array_equal, astuple(actual), astuple(expected))):
            return make_encoder()
    return whole_text_encoder
