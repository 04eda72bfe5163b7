"""A loaded tokenizer, ours or another's, seen the same way: words, pieces and spaces.

Letters: T tokens.
"""

from __future__ import annotations

import itertools
import json
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer as Backend

from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS, from_letters

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tokenizers import Encoding

Stream = Literal["kept", "removed"]
"""With the tokens that stand for spaces, or without."""

Kind = Literal["bpe", "wordpiece", "unigram", "wordlevel"]
AT_ONCE = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Encoded:
    """The tokens of a text and the words they are of.

    Args:
        ids_T: (T,) ids.
        word_T: (T,) number of the word, -1 for what stands for spaces and for special tokens.
        in_word_T: (T,) how many tokens of the same word come before, -1 where there is no word.
        start_T: (T,) whether a word begins.
        offsets_T2: (T, 2) where in the text tokens begin and end, in characters.
    """

    ids_T: NDArray[np.int64]
    word_T: NDArray[np.int64]
    in_word_T: NDArray[np.int64]
    start_T: NDArray[np.bool_]
    offsets_T2: NDArray[np.int64]


@dataclass(kw_only=True)
class Tokenizer:
    """A tokenizer of any kind over `tokenizers`.

    Args:
        name: What tables call it.
        kind: How pieces are chosen.
        spaces: "default", "prime" or "removed", "unknown" of others' tokenizers.
        path: Where it was read from; None for one in memory.
        backend: What does the work; it keeps spaces wherever the form allows.
        marker: What marks boundaries inside pieces: a letter for the space, "##", or "".
        end_marker: What marks pieces that end words, as "</w>" does, or "".
        byte_level: Whether pieces are letters that stand for bytes.
        punctuation_is_word: Whether a run of punctuation is a word of its own, or part of what it
            touches.
        facts: What `mlscale_tokenizer.json` says, {} without one.
    """

    name: str
    kind: str
    spaces: str
    path: Path | None
    backend: Backend
    marker: str
    end_marker: str = ""
    byte_level: bool = False
    punctuation_is_word: bool = True
    facts: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Start with no word segmented."""
        self._segments: dict[str, list[str]] = {}

    @cached_property
    def vocabulary(self) -> dict[str, int]:
        """The id of every piece, special tokens included."""
        found: dict[str, int] = self.backend.get_vocab(with_added_tokens=True)
        return dict(sorted(found.items(), key=lambda item: item[1]))

    @cached_property
    def special_ids(self) -> frozenset[int]:
        """Ids of special tokens."""
        added = self.backend.get_added_tokens_decoder()
        known = {self.vocabulary[one] for one in SPECIALS if one in self.vocabulary}
        return frozenset(number for number, token in added.items() if token.special) | known

    @cached_property
    def unk_id(self) -> int | None:
        """Id of what is not in the vocabulary, None without one."""
        named = getattr(self.backend.model, "unk_token", None)
        if named is not None:
            return self.vocabulary.get(named)
        number = json.loads(self.backend.to_str())["model"].get("unk_id")  # of Unigram
        return None if number is None else int(number)

    @cached_property
    def space_ids(self) -> frozenset[int]:
        """Ids of pieces that are whitespace and nothing else; a marker alone is one."""
        found = {
            number
            for piece, number in self.vocabulary.items()
            if self._text(piece).replace(MARKER, " ").isspace()
        }
        return frozenset(found - self.special_ids)

    @property
    def own_stream(self) -> Stream:
        """The stream that the tokenizer was trained for."""
        return "removed" if self.spaces == "removed" else "kept"

    def surface(self, number: int) -> str:
        """Return the piece of an id as text, marks taken off; a space's piece stays as it is."""
        piece = self._pieces.get(number, "")
        if number in self.special_ids:
            return piece
        if self.marker == CONTINUATION:
            return self._text(piece.removeprefix(CONTINUATION))
        text = (
            self._text(piece).replace(MARKER, " ") if self.marker == MARKER else self._text(piece)
        )
        bare = text.removeprefix(" ") if self.marker else text
        return bare or text

    @cached_property
    def _pieces(self) -> dict[int, str]:
        return {number: piece for piece, number in self.vocabulary.items()}

    def _text(self, piece: str) -> str:
        return from_letters(piece) if self.byte_level else piece

    def segment(self, word: str) -> list[str]:
        """Return the pieces of a word as it is cut inside text: together they are the word."""
        if word not in self._segments:
            self.segment_all([word])
        return self._segments[word]

    def segment_all(self, words: Iterable[str]) -> list[list[str]]:
        """Return the pieces of words, encoding those not seen before together."""
        words = list(words)
        new = list(dict.fromkeys(word for word in words if word not in self._segments))
        for first in range(0, len(new), AT_ONCE):
            self._cut(new[first : first + AT_ONCE])
        return [self._segments[word] for word in words]

    def _cut(self, words: Sequence[str]) -> None:
        lead = " " if self._wants_lead else ""
        found = self.backend.encode_batch([lead + word for word in words], add_special_tokens=False)
        for word, encoding in zip(words, found, strict=True):
            starts = {max(0, start - len(lead)) for start, _ in encoding.offsets}
            cuts = sorted({0, len(word), *(start for start in starts if start < len(word))})
            self._segments[word] = [
                word[start:end] for start, end in itertools.pairwise(cuts) if start < end
            ]

    @cached_property
    def _wants_lead(self) -> bool:
        """Whether a word alone lacks the mark that it has inside text."""
        if not self.marker or self.marker == CONTINUATION:
            return False
        marked = (one for one in self.vocabulary if one.startswith(self.marker) and len(one) > 1)
        known = self._text(next(marked)).lstrip(f" {MARKER}")
        tokens = self.backend.encode(known, add_special_tokens=False).tokens
        return not (tokens and tokens[0].startswith(self.marker))

    def encode(self, text: str, *, stream: Stream | None = None) -> Encoded:
        """Return the tokens of a text, without special tokens around it.

        Args:
            text: Any text.
            stream: With the tokens of spaces or without; None for what it was trained for.
        """
        return self.encode_all([text], stream=stream)[0]

    def encode_all(self, texts: Sequence[str], *, stream: Stream | None = None) -> list[Encoded]:
        """Return the tokens of texts, encoded together."""
        found = self.backend.encode_batch(list(texts), add_special_tokens=False)
        wanted = stream or self.own_stream
        return [
            self._encoded(text, encoding, wanted)
            for text, encoding in zip(texts, found, strict=True)
        ]

    def _encoded(self, text: str, encoding: Encoding, stream: Stream) -> Encoded:
        ids_T = np.array(encoding.ids, np.int64)
        offsets_T2 = np.array(encoding.offsets, np.int64).reshape(-1, 2)
        white_C = np.array([one.isspace() for one in text], bool)
        is_space_T = self._are_spaces(ids_T, offsets_T2, white_C)
        has_word_T = ~is_space_T & ~np.isin(ids_T, self._special_array)
        word_T, in_word_T = number_words(self._groups(encoding, offsets_T2, white_C), has_word_T)
        keep_T = ~is_space_T if stream == "removed" else np.ones(len(ids_T), bool)
        return Encoded(
            ids_T=ids_T[keep_T],
            word_T=word_T[keep_T],
            in_word_T=in_word_T[keep_T],
            start_T=in_word_T[keep_T] == 0,
            offsets_T2=offsets_T2[keep_T],
        )

    @cached_property
    def _special_array(self) -> NDArray[np.int64]:
        """Special tokens but the unknown one, which stands for a word."""
        return np.array(sorted(self.special_ids - {self.unk_id}), np.int64)

    @cached_property
    def _space_array(self) -> NDArray[np.int64]:
        return np.array(sorted(self.space_ids), np.int64)

    def _are_spaces(
        self, ids_T: NDArray[np.int64], offsets_T2: NDArray[np.int64], white_C: NDArray[np.bool_]
    ) -> NDArray[np.bool_]:
        """Return which tokens stand for whitespace: by their piece, or by the text under them."""
        ends_C = np.concatenate([[0], np.cumsum(~white_C)])
        begin_T, end_T = offsets_T2.T
        blank_T = (end_T > begin_T) & (ends_C[end_T] == ends_C[begin_T])
        found: NDArray[np.bool_] = blank_T | np.isin(ids_T, self._space_array)
        return found

    def _groups(
        self, encoding: Encoding, offsets_T2: NDArray[np.int64], white_C: NDArray[np.bool_]
    ) -> NDArray[np.int64]:
        """Return a number that tokens of one word share and that neighbors of another have not."""
        if self.punctuation_is_word:
            return np.array([-1 if one is None else one for one in encoding.word_ids], np.int64)
        if not len(white_C):
            return np.zeros(len(offsets_T2), np.int64)
        starts_C = np.diff(white_C.astype(np.int8), prepend=np.int8(1)) < 0
        chunk_C: NDArray[np.int64] = np.cumsum(starts_C, dtype=np.int64)
        return chunk_C[np.maximum(offsets_T2[:, 1] - 1, 0)]


def number_words(
    group_T: NDArray[np.int64], has_word_T: NDArray[np.bool_]
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the number of each token's word, and its place in it.

    Args:
        group_T: (T,) equal for neighbors of one word.
        has_word_T: (T,) whether a token is of a word.

    Returns:
        (T,) numbers from 0 on without gaps and (T,) places from 0 on; -1 where there is no word.
    """
    word_T = np.full(len(group_T), -1, np.int64)
    place_T = word_T.copy()
    group = group_T[has_word_T]
    if len(group):
        new = np.diff(group, prepend=group[0] - 1) != 0
        first = np.flatnonzero(new)
        word = np.cumsum(new) - 1
        word_T[has_word_T] = word
        place_T[has_word_T] = np.arange(len(group)) - first[word]
    return word_T, place_T
