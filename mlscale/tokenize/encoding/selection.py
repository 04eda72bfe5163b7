"""Selection of the bulk encoding strategy for a tokenizer: cached units or whole texts.

Shape suffixes: T tokens; S texts.
"""

from __future__ import annotations

from dataclasses import astuple
from typing import TYPE_CHECKING

import numpy as np

from mlscale.core.errors import UserError
from mlscale.tokenize.encoding.bulk import CachedBulkEncoder
from mlscale.tokenize.encoding.chunk_encoder import ChunkEncoder, iter_probe_texts
from mlscale.tokenize.encoding.flota import FlotaEncoder
from mlscale.tokenize.encoding.token_codes import TokenCodes, to_token_codes
from mlscale.tokenize.encoding.units import TEXT_START_BYTE
from mlscale.tokenize.encoding.word_encoder import WordEncoder, has_known_pre_tokenization

if TYPE_CHECKING:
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
        UserError: FLOTA is requested for a tokenizer whose word boundaries are unknown.
    """
    if not has_known_pre_tokenization(tokenizer):
        if max_pieces is not None:
            raise UserError(
                f"FLOTA does not support {tokenizer.name}, whose pre-tokenization may differ from "
                "mlscale's",
                "use --flota with a tokenizer trained by `mlscale tokenize train`",
            )
        return _make_third_party_encoder(tokenizer, stream)
    if max_pieces is None:
        return CachedBulkEncoder(WordEncoder(tokenizer, stream))
    return CachedBulkEncoder(FlotaEncoder(tokenizer, stream, max_pieces))


def _make_third_party_encoder(tokenizer: Tokenizer, stream: TokenStream) -> BulkEncoder:
    """Build a chunk-caching encoder if it is exact on probe texts, or a whole-text encoder."""
    data = b"".join(TEXT_START_BYTE + text.encode() for text in iter_probe_texts(tokenizer))
    whole_text_encoder = WholeTextEncoder(tokenizer, stream)
    expected = whole_text_encoder.encode_bytes(data)
    for marks_starts in (False, True):
        encoder = ChunkEncoder(tokenizer, stream, marks_starts=marks_starts)
        actual = CachedBulkEncoder(encoder).encode_bytes(data)
        if all(map(np.array_equal, astuple(actual), astuple(expected))):
            return CachedBulkEncoder(encoder)
    return whole_text_encoder
