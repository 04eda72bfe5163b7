"""FLOTA: a word as its few longest pieces, whatever the tokenizer's own model would choose.

Source: Hofmann et al. 2022, "An Embarrassingly Simple Method to Mitigate Undesirable Properties of
Pretrained Language Model Tokenizers" (ACL 2022, short papers), and the code released with it. The
longest piece anywhere in the word is taken, the first of equals, then the longest in what is left,
until there are k; what is left then is dropped. Deviation: a word without any known piece is one
unknown token here, and nothing there.
"""

from __future__ import annotations

import itertools
from dataclasses import fields
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mlscale.tokenize.encoding.coded import SHIFT, STARTS
from mlscale.tokenize.encoding.cutting import START
from mlscale.tokenize.encoding.word_encoder import END, WordEncoder, knows_units, unicode_form
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER, spaced
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer
from mlscale.tokenize.tokenizer.vocabulary import to_letters

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from numpy.typing import NDArray

    from mlscale.tokenize.tokenizer.tokenizer import Stream


class Piece(NamedTuple):
    """A part of a word: where it begins and ends, and its id."""

    begin: int
    end: int
    number: int


class Flota:
    """Cuts words with the vocabulary of any tokenizer.

    Args:
        tokenizer: Whose vocabulary.
        max_pieces: How many pieces a word has at most.
    """

    def __init__(self, tokenizer: Tokenizer, max_pieces: int) -> None:
        self._max_pieces = max_pieces
        self._to_piece = to_letters if tokenizer.byte_level else str
        wordless = tokenizer.special_ids | tokenizer.space_ids
        self._ids = {
            piece: number
            for piece, number in tokenizer.vocabulary.items()
            if number not in wordless
        }
        self._longest = max(map(len, self._ids), default=0)
        mark = tokenizer.marker
        self._always_starts = mark == CONTINUATION
        self._first, self._later = ("", mark) if self._always_starts else (mark, "")

    def pieces(self, word: str, *, marked: bool = True) -> list[Piece]:
        """Return the pieces of a word in its order.

        Args:
            word: A word, or a run of punctuation.
            marked: Whether a space is in front of it, for forms that mark those.
        """
        marked = marked or self._always_starts
        taken: list[Piece] = []
        for length in range(min(len(word), self._longest), 0, -1):
            for begin in range(len(word) - length + 1):
                end = begin + length
                if any(begin < one.end and one.begin < end for one in taken):
                    continue
                number = self._find(word[begin:end], starts=marked and not begin)
                if number is not None:
                    taken.append(Piece(begin, end, number))
                    if len(taken) == self._max_pieces:
                        return sorted(taken)
        return sorted(taken)

    def _find(self, part: str, *, starts: bool) -> int | None:
        """Return the id of a part, of the other form where it is not in the one that fits."""
        piece = self._to_piece(part)
        forms = (self._first, self._later) if starts else (self._later, self._first)
        found = (self._ids.get(form + piece) for form in forms)
        return next((number for number in found if number is not None), None)

    def segment_all(self, words: Iterable[str]) -> list[list[str]]:
        """Return words as lists of parts, as `Tokenizer.segment_all` does.

        What is dropped is a part too, so that the parts are the word.
        """
        return [self._parts(word) for word in words]

    def _parts(self, word: str) -> list[str]:
        cuts = {0, len(word)}
        for piece in self.pieces(word):
            cuts |= {piece.begin, piece.end}
        edges = sorted(cuts)
        return [word[begin:end] for begin, end in itertools.pairwise(edges)]


class FlotaEncoder(WordEncoder):
    """Cuts units as FLOTA does, and spaces as the tokenizer does.

    Args:
        tokenizer: One of the nine variants, on characters or on bytes.
        stream: With the tokens of spaces or without.
        max_pieces: How many pieces a word has at most.
    """

    def __init__(self, tokenizer: Tokenizer, stream: Stream, max_pieces: int) -> None:
        super().__init__(tokenizer, stream)
        self._flota = Flota(tokenizer, max_pieces)
        self._unk_id = tokenizer.unk_id

    def pieces(self, unit: str, *, is_first: bool = False) -> list[Piece]:
        """Return the pieces of a unit, those of a space in front of a word among them.

        Args:
            unit: A word, a run of punctuation or a whitespace character, perhaps behind a space.
            is_first: Whether it begins a text, as if behind a space that has no piece.
        """
        if unit.isspace():
            return [Piece(0, len(unit), code >> SHIFT) for code in self.encode_space(unit)]
        has_space = unit.startswith(" ")
        word = unit[has_space:]
        found = self._flota.pieces(word, marked=is_first or has_space)
        if not found and self._unk_id is not None:
            found = [Piece(0, len(word), self._unk_id)]
        if not has_space:
            return found
        lead = [Piece(0, 1, code >> SHIFT) for code in self._lead]
        return lead + [Piece(one.begin + 1, one.end + 1, one.number) for one in found]

    def encode(self, units: bytes) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
        """Return the tokens of units, as `WordEncoder.encode` does."""
        codes: list[int] = []
        lengths = []
        for unit in units.split(END)[1:]:
            found = self.pieces(unit.removeprefix(START).decode(), is_first=unit.startswith(START))
            num_lead = len(self._lead) if unit.startswith(b" ") else 0
            codes += self._lead[:num_lead]
            codes += [
                piece.number << SHIFT | (0 if place else STARTS)
                for place, piece in enumerate(found[num_lead:])
            ]
            lengths.append(len(found))
        return np.array(codes, np.uint32), np.array(lengths, np.int64)


class FlotaEncoding(NamedTuple):
    """Of a text what `tokenizers.Encoding` says under the same names."""

    ids: list[int]
    offsets: list[tuple[int, int]]
    word_ids: list[int]


class FlotaBackend:
    """Stands where the backend of a tokenizer does, whose vocabulary and settings it has.

    Args:
        tokenizer: One of the nine variants, on characters or on bytes.
        max_pieces: How many pieces a word has at most.
    """

    def __init__(self, tokenizer: Tokenizer, max_pieces: int) -> None:
        self._own = tokenizer.backend
        encoder = FlotaEncoder(tokenizer, "kept", max_pieces)
        self._pieces = cache(encoder.pieces)
        self._form = unicode_form(tokenizer.backend)
        self._cutter = spaced()
        self._is_marked = tokenizer.marker == MARKER
        self._lead = " " if encoder.marks_words else ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)

    def encode_batch(
        self, texts: Iterable[str], *, add_special_tokens: bool = False
    ) -> list[FlotaEncoding]:
        """Return the tokens of texts; special tokens are never added."""
        return [self._encode(text) for text in texts]

    def _encode(self, text: str) -> FlotaEncoding:
        found = FlotaEncoding([], [], [])
        given = self._lead + (text.replace(MARKER, " ") if self._is_marked else text)
        for number, (unit, (begin, end)) in enumerate(self._cutter.pre_tokenize_str(given)):
            shown = self._form.normalize_str(unit) if self._form else unit
            for piece in self._pieces(shown):
                first = begin + piece.begin
                last = end if piece.end == len(shown) else begin + piece.end
                found.ids.append(piece.number)
                found.offsets.append((self._place(first, end), self._place(last, end)))
                found.word_ids.append(number)
        return found

    def _place(self, place: int, end: int) -> int:
        """Return a place in the text itself; another Unicode form may be longer than it."""
        return max(0, min(place, end) - len(self._lead))


class FlotaTokenizer(Tokenizer):
    """A tokenizer whose words are their few longest pieces; make it with `with_flota`."""

    flota: Flota

    def _cut(self, words: Sequence[str]) -> None:
        self._segments.update(zip(words, self.flota.segment_all(words), strict=True))


def with_flota(tokenizer: Tokenizer, max_pieces: int) -> Tokenizer:
    """Return a tokenizer of the same vocabulary that cuts words into their longest pieces.

    Args:
        tokenizer: One of the nine variants, on characters or on bytes.
        max_pieces: How many pieces a word has at most.
    """
    settings = {field.name: getattr(tokenizer, field.name) for field in fields(Tokenizer)}
    settings |= {
        "name": f"{tokenizer.name}+flota{max_pieces}",
        "kind": "flota",
        "backend": FlotaBackend(tokenizer, max_pieces),
    }
    found = FlotaTokenizer(**settings)
    found.flota = Flota(tokenizer, max_pieces)
    return found


def all_with_flota(
    tokenizers: Iterable[Tokenizer], max_pieces: int | None, note: Callable[[str], None]
) -> list[Tokenizer]:
    """Return tokenizers as FLOTA has them; none where it is not asked for.

    Args:
        tokenizers: Any.
        max_pieces: How many pieces a word has at most; None for no FLOTA.
        note: Called with the names of tokenizers FLOTA does not go with.
    """
    if max_pieces is None:
        return []
    found = []
    for tokenizer in tokenizers:
        if knows_units(tokenizer):
            found.append(with_flota(tokenizer, max_pieces))
        else:
            note(f"{tokenizer.name} may split text in other places than FLOTA needs")
    return found
