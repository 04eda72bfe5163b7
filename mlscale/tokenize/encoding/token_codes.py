"""Output format of all bulk encoders: token IDs with word flags, for many texts at once.

Shape suffixes: T tokens; S texts that start in a batch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import EncodedText

WORD_START_BIT = 1
NON_WORD_BIT = 2
TOKEN_ID_SHIFT = 2
"""A token code is the ID shifted left by two flag bits: starts a word, and is not in a word."""


@dataclass(frozen=True, slots=True)
class TokenCodes:
    """Token codes (IDs packed with word flags) of several concatenated texts.

    Attributes:
        codes_T: (T,) token IDs combined with their word flags.
        starts_S: (S,) token offset of each text that starts in this batch.
    """

    codes_T: NDArray[np.uint32]
    starts_S: NDArray[np.int64]

    def ids(self) -> NDArray[np.uint32]:
        """Return the (T,) token IDs."""
        return np.right_shift(self.codes_T, TOKEN_ID_SHIFT, dtype=np.uint32)

    def word_starts(self) -> NDArray[np.bool_]:
        """Return a (T,) mask of the tokens that start a word."""
        return (self.codes_T & WORD_START_BIT).astype(bool)

    def in_word_mask(self) -> NDArray[np.bool_]:
        """Return a (T,) mask of the tokens that belong to a word, i.e. are not whitespace."""
        return ~(self.codes_T & NON_WORD_BIT).astype(bool)


def insert_eos_tokens(codes: TokenCodes, eos_id: int, *, is_first: bool) -> TokenCodes:
    """End each text that precedes another with an EOS token.

    `is_first` is whether the batch starts the stream, so that its first text has no predecessor.
    """
    ends = codes.starts_S[int(is_first) :]
    shift_S = np.arange(len(codes.starts_S)) + (not is_first)
    return TokenCodes(
        np.insert(codes.codes_T, ends, get_eos_code(eos_id)), codes.starts_S + shift_S
    )


def get_eos_code(eos_id: int) -> int:
    """Return the token code of an appended EOS token, which belongs to no word."""
    return eos_id << TOKEN_ID_SHIFT | NON_WORD_BIT


def to_token_codes(text: EncodedText) -> NDArray[np.uint32]:
    """Pack an encoded text's token IDs and word flags into (T,) token codes."""
    bits_T = np.where(text.word_T < 0, NON_WORD_BIT, 0) | np.where(text.start_T, WORD_START_BIT, 0)
    return (text.ids_T << TOKEN_ID_SHIFT | bits_T).astype(np.uint32)


class BulkEncoder(Protocol):
    """Protocol for encoding batches of texts to token IDs with word flags."""

    def encode_bytes(self, data: bytes) -> TokenCodes:
        """Encode a batch of non-empty UTF-8 texts, each prefixed with the text start byte."""
