"""The tokens of units, from the tokenizer's own model and without its work on whole texts.

Letters: U units, T tokens of all of them.
"""

from __future__ import annotations

import functools
import json
from typing import TYPE_CHECKING

import numpy as np

from mlscale.tokenize.encoding.coded import NO_WORD, SHIFT, STARTS
from mlscale.tokenize.encoding.cutting import START, Kinds, cut
from mlscale.tokenize.encoding.viterbi import Viterbi
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER, WHITESPACE
from mlscale.tokenize.tokenizer.variants import normalizer_of
from mlscale.tokenize.tokenizer.vocabulary import to_letters

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from tokenizers import Tokenizer as Backend
    from tokenizers.normalizers import Normalizer

    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

END = b"\xfe"
"""In front of each unit that is to be encoded; no text in UTF-8 has this byte."""
LINE_END = "\n"
"""What the model is given in its place: words have none."""
MANY_UNITS = 1_000
"""For fewer, the fixed cost of NumPy's steps outweighs what they save."""


class WordEncoder:
    """Cuts units into tokens as a tokenizer of ours cuts text that they are part of.

    Args:
        tokenizer: One of the nine variants, on characters or on bytes.
        stream: With the tokens of spaces or without.

    Attributes:
        marks_words: Whether pieces that begin a word carry the space in front of it.
    """

    def __init__(self, tokenizer: Tokenizer, stream: Stream) -> None:
        from tokenizers import AddedToken
        from tokenizers import Tokenizer as Backend
        from tokenizers.models import Unigram

        self._byte_level = tokenizer.byte_level
        self._model = tokenizer.backend.model
        self._is_unigram = isinstance(self._model, Unigram)
        self._units = Backend(self._model)
        end = self._letters(LINE_END)
        self._units.add_special_tokens([AddedToken(end, normalized=False)])
        self._end_id = self._units.token_to_id(end)
        self._keeps_spaces = stream == "kept"
        self._is_space = np.zeros(max(tokenizer.vocabulary.values()) + 1, bool)
        self._is_space[list(tokenizer.space_ids)] = True
        self._has_spaces = tokenizer.marker != CONTINUATION
        self.marks_words = tokenizer.marker not in ("", CONTINUATION)
        self._lead = [] if self.marks_words else self.encode_space(" ")
        self._kinds = Kinds()
        self._form = unicode_form(tokenizer.backend)
        self._marker = MARKER.encode() if tokenizer.marker == MARKER else None

    def prepared(self, data: bytes) -> bytes:
        """Return texts as the tokenizer's normalizer leaves them, but for the marks it adds."""
        if self._form is not None and not data.isascii():
            parts = (self._form.normalize_str(one.decode()) for one in data.split(START))
            data = START.join(part.encode() for part in parts)
        return data if self._marker is None else data.replace(self._marker, b" ")

    def cut(self, data: bytes) -> NDArray[np.intp]:
        """Return where units begin, and the end of the data."""
        return cut(data, self._kinds)

    def known(self) -> dict[bytes, list[int]]:
        """Return the codes of the units that have no word."""
        return {one.encode() or START: self.encode_space(one) for one in ("", *WHITESPACE)}

    def encode_space(self, text: str) -> list[int]:
        """Return the codes of a whitespace character that no word follows.

        Args:
            text: The character; "" for the start of a text.
        """
        text = text or (" " if self.marks_words else "")
        if not (text and self._has_spaces and self._keeps_spaces):
            return []
        tokens = self._model.tokenize(self._marked(self._letters(text)))
        return [token.id << SHIFT | NO_WORD for token in tokens]

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return the tokens of units.

        Args:
            units: Words and runs of punctuation, perhaps behind a space or START, each behind END.

        Returns:
            (T,) codes and (U,) numbers of tokens.
        """
        if self.marks_words:
            words = units.replace(START, b" ")
        else:
            words = units.replace(END + START, END).replace(END + b" ", END)
        text = self._marked(self._letters(words.replace(END, LINE_END.encode()).decode()))
        num_units = units.count(END)
        is_together = self._is_unigram and not self._byte_level and num_units >= MANY_UNITS
        ids_T, unit_T = self._by_viterbi(text) if is_together else self._by_model(text)
        codes_T, kept_T = self._with_bits(ids_T, unit_T)
        length_U = np.bincount(unit_T[kept_T], minlength=num_units)
        if not self._lead:
            return codes_T[kept_T], length_U
        return self._with_lead(units, codes_T[kept_T], length_U)

    def _by_model(self, text: str) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return (T,) the ids of units, each behind a line end, and (T,) the unit of each."""
        # The fast way says neither where tokens are nor of which word; the line end's token does
        (found,) = self._units.encode_batch_fast([text], add_special_tokens=False)
        ids_T = np.array(found.ids, np.uint32)
        end_T = ids_T == self._end_id
        return ids_T[~end_T], (np.cumsum(end_T) - 1)[~end_T]

    def _by_viterbi(self, text: str) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return the same for Unigram; the model is given only what `Viterbi` leaves out."""
        ids_T, unit_T, left = self._viterbi.cut(text.encode())
        if not len(left):
            return ids_T, unit_T
        units = text.split(LINE_END)[1:]
        ids, place = self._by_model("".join(LINE_END + units[one] for one in left.tolist()))
        at = np.searchsorted(unit_T, left[place])
        return np.insert(ids_T, at, ids), np.insert(unit_T, at, left[place])

    @functools.cached_property
    def _viterbi(self) -> Viterbi:
        return Viterbi(json.loads(self._units.to_str())["model"]["vocab"])

    def _letters(self, text: str) -> str:
        return to_letters(text) if self._byte_level else text

    def _marked(self, text: str) -> str:
        """Return text with markers for spaces, where the form has them; on bytes it has letters."""
        return text.replace(" ", MARKER) if self.marks_words else text

    def _with_bits(
        self, ids_T: NDArray[np.uint32], unit_T: NDArray[np.int64]
    ) -> tuple[NDArray[np.uint32], NDArray[np.bool_]]:
        """Return the codes of tokens, and which of them the stream has."""
        space_T = self._is_space[ids_T]
        word_T = np.flatnonzero(~space_T)
        codes_T = np.left_shift(ids_T, SHIFT, dtype=np.uint32)
        codes_T[space_T] |= NO_WORD
        codes_T[word_T[np.diff(unit_T[word_T], prepend=-1) != 0]] |= STARTS
        return codes_T, ~space_T | self._keeps_spaces

    def _with_lead(
        self, units: bytes, codes_T: NDArray[np.uint32], length_U: NDArray[np.int64]
    ) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Put the tokens of a space in front of the units that begin with one."""
        begin_U = np.cumsum(length_U) - length_U
        text_N = np.frombuffer(units, np.uint8)
        behind = text_N[np.flatnonzero(text_N == END[0]) + 1] == ord(" ")
        at = np.repeat(begin_U[behind], len(self._lead))
        lead = np.tile(np.array(self._lead, np.uint32), int(behind.sum()))
        return np.insert(codes_T, at, lead), length_U + len(self._lead) * behind


def knows_units(tokenizer: Tokenizer) -> bool:
    """Return whether a tokenizer is known to cut text where `cutting` does, as all of ours do."""
    return tokenizer.spaces != "unknown" and tokenizer.punctuation_is_word


def unicode_form(backend: Backend) -> Normalizer | None:
    """Return what brings text into the Unicode form of a tokenizer of ours, None for none."""
    settings = backend.normalizer.__getstate__().decode() if backend.normalizer else ""
    return next(
        (normalizer_of(one) for one in ("nfkc", "nfc") if f'"{one.upper()}"' in settings), None
    )
