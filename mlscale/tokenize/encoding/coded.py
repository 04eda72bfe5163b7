"""What every way of encoding gives back: tokens with their words, of many texts at once.

Letters: T tokens, S texts that start.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from mlscale.tokenize.tokenizer.tokenizer import Encoded

STARTS, NO_WORD, SHIFT = 1, 2, 2
"""A token's code is its id, shifted, and two bits: it starts a word, it is of none."""


@dataclass(frozen=True, slots=True)
class Coded:
    """Tokens of texts, one text after another.

    Args:
        codes_T: (T,) ids with their bits.
        starts_S: (S,) number of tokens before each text that starts.
    """

    codes_T: NDArray[np.uint32]
    starts_S: NDArray[np.int64]

    def ids(self) -> NDArray[np.uint32]:
        """Return (T,) ids."""
        return np.right_shift(self.codes_T, SHIFT, dtype=np.uint32)

    def word_starts(self) -> NDArray[np.bool_]:
        """Return (T,) whether a word begins."""
        return (self.codes_T & STARTS).astype(bool)

    def of_words(self) -> NDArray[np.bool_]:
        """Return (T,) whether a token is of a word; what stands for whitespace is of none."""
        return ~(self.codes_T & NO_WORD).astype(bool)


def codes_of(text: Encoded) -> NDArray[np.uint32]:
    """Return (T,) the codes of a text's tokens."""
    bits_T = np.where(text.word_T < 0, NO_WORD, 0) | np.where(text.start_T, STARTS, 0)
    return (text.ids_T << SHIFT | bits_T).astype(np.uint32)


class Coder(Protocol):
    """Encodes texts."""

    def code(self, data: bytes) -> Coded:
        """Return the tokens of texts.

        Args:
            data: Texts in UTF-8, `cutting.START` in front of each that starts here; none is empty.
        """
