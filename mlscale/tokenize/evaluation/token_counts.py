"""How often a tokenizer uses each piece in a text, from the text's distinct words.

Words repeat, so each is encoded once, with the whitespace before it, hundreds in one text, and its
tokens count as often as it occurs. That is exact where no piece reaches across the space between
two words. Whether it does is tried on a sample of whole lines; where one does, every line is
encoded. Lines are texts of their own: what ends them is not counted.

Letters: C characters; T tokens; U stretches of text that count alike; V ids.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

_SPACED_WORDS = re.compile(r"\s*\S+|\s+")
_LINE_ENDS = re.compile(r"\r?\n")
SAMPLE_CHARS, SAMPLE_EVERY = 10_000, 1_000_000
"""Characters kept as they are, out of how many."""
Stretches: TypeAlias = list[tuple[str, int]]
"""A text in parts, each with how often its tokens count."""
IntArray: TypeAlias = NDArray[np.int64]
BoolArray: TypeAlias = NDArray[np.bool_]
WORDS_A_TEXT = 500
TEXTS_AT_ONCE = 2_000
BEFORE = ("a", 0)
"""A word that what follows is inside a line for; it does not count itself."""


class TextCounts:
    """Words with the whitespace before them, by where in a line they are.

    Args:
        again: Gives the blocks of the text anew, for tokenizers that words alone do not tell
            enough; None for a text that cannot be read again.

    Attributes:
        sample: Some lines of each part of the text, as they are.
    """

    def __init__(self, again: Callable[[], Iterable[str]] | None = None) -> None:
        self.again = again
        self.sample: list[str] = []
        self._seen: Counter[str] = Counter()
        self._until_sample = 0

    @classmethod
    def of(cls, text: str) -> TextCounts:
        """Return the counts of a text in memory."""
        counts = cls(lambda: [text])
        counts.add(text)
        return counts

    def add(self, block: str) -> None:
        """Count whole lines, before anything is asked of the counts.

        Args:
            block: Any number of lines; the last may lack its end.
        """
        self._seen.update(_SPACED_WORDS.findall("\n" + block))
        if self._until_sample <= 0:
            self.sample += lines_of(block[:SAMPLE_CHARS])
            self._until_sample = SAMPLE_EVERY
        self._until_sample -= len(block)

    @property
    def firsts(self) -> Counter[str]:
        """What begins a line: whitespace and a word, or whitespace alone."""
        return self._by_place[0]

    @property
    def inner(self) -> Counter[str]:
        """What continues a line: whitespace and a word."""
        return self._by_place[1]

    @property
    def ends(self) -> Counter[str]:
        """Whitespace that ends a line after a word."""
        return self._by_place[2]

    @cached_property
    def _by_place(self) -> tuple[Counter[str], Counter[str], Counter[str]]:
        firsts: Counter[str] = Counter()
        inner: Counter[str] = Counter()
        ends: Counter[str] = Counter()
        for seen, count in self._seen.items():
            ended, newline, rest = seen.rpartition("\n")
            if not newline:
                (ends if seen.isspace() else inner)[seen] += count
                continue
            end, *blank = ended.split("\n")
            ends[end.removesuffix("\r")] += count
            firsts[rest] += count
            for line in blank:
                firsts[line.removesuffix("\r")] += count
        del firsts[""], ends[""]
        return firsts, inner, ends

    @cached_property
    def num_words(self) -> int:
        """Words as whitespace tells them apart."""
        blank = sum(count for first, count in self.firsts.items() if first.isspace())
        return self.firsts.total() - blank + self.inner.total()

    @cached_property
    def num_bytes(self) -> int:
        """Bytes in UTF-8, line ends left out."""
        return sum(
            len(seen.encode()) * count for place in self._by_place for seen, count in place.items()
        )


def lines_of(text: str) -> list[str]:
    """Return the lines of a text that are not empty, without their ends."""
    return [line for line in _LINE_ENDS.split(text) if line]


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenCounts:
    """What a tokenizer makes of a text.

    Args:
        kept_V: (V,) how often each id occurs.
        removed_V: (V,) the same without tokens that stand for whitespace.
        num_letter_words: Runs of letters, marks, digits and connectors.
        num_whole: Those of them that are one token.
        by_line: Whether every line had to be encoded.
    """

    kept_V: IntArray
    removed_V: IntArray
    num_letter_words: int
    num_whole: int
    by_line: bool = False

    def stream(self, stream: Stream) -> IntArray:
        """Return (V,) how often each id occurs in a stream."""
        return self.kept_V if stream == "kept" else self.removed_V


def count_tokens(
    tokenizer: Tokenizer, text: TextCounts, tell: Callable[[int, int], None] = lambda *_: None
) -> TokenCounts:
    """Return how often a tokenizer uses each piece in a text.

    Args:
        tokenizer: Any.
        text: What was counted.
        tell: Called with how many of how many distinct words are encoded.
    """
    sample = [[(line, 1)] for line in text.sample]
    whole = _count(tokenizer, sample)
    again = _count(tokenizer, _texts(TextCounts.of("\n".join(text.sample))))
    if text.again is None or np.array_equal(whole.kept_V, again.kept_V):
        return _count(tokenizer, _texts(text), tell, len(text.firsts) + len(text.inner))
    lines = ([(line, 1)] for block in text.again() for line in lines_of(block))
    return _count(tokenizer, lines, by_line=True)


def _texts(text: TextCounts) -> Iterator[Stretches]:
    """Yield texts that hold everything that was counted once."""
    yield from ([first] for first in text.firsts.items())
    yield from ([BEFORE, end] for end in text.ends.items())
    inner = iter(text.inner.items())
    while words := list(islice(inner, WORDS_A_TEXT)):
        yield [BEFORE, *words]


def _count(
    tokenizer: Tokenizer,
    texts: Iterable[Stretches],
    tell: Callable[[int, int], None] = lambda *_: None,
    num_stretches: int = 0,
    *,
    by_line: bool = False,
) -> TokenCounts:
    size = max(tokenizer.vocabulary.values(), default=0) + 1
    kept_V, removed_V = np.zeros(size, np.int64), np.zeros(size, np.int64)
    num_words = num_whole = done = 0
    source = iter(texts)
    while batch := list(islice(source, TEXTS_AT_ONCE)):
        strings = ["".join(part for part, _ in text) for text in batch]
        chars, tokens = _characters(batch, strings), _tokens(tokenizer, strings)
        others = tokens.select(~_are_spaces(tokenizer, tokens, chars))
        kept_V += _weighed(tokens, chars, size)
        removed_V += _weighed(others, chars, size)
        whole = others.select(_are_words(tokenizer, others, chars))
        num_whole += int(chars.weight_C[whole.begin_T].sum())
        num_words += int(chars.weight_C[chars.word_starts()].sum())
        done += sum(len(text) for text in batch)
        tell(min(done, num_stretches), num_stretches)
    return TokenCounts(
        kept_V=kept_V,
        removed_V=removed_V,
        num_letter_words=num_words,
        num_whole=num_whole,
        by_line=by_line,
    )


class _Characters(NamedTuple):
    """The characters of texts that lie one after the other, a newline after each."""

    white_C: BoolArray
    letter_C: BoolArray
    weight_C: IntArray

    def word_starts(self) -> BoolArray:
        """Return (C,) whether a run of letters begins."""
        starts_C: BoolArray = self.letter_C & ~np.append(False, self.letter_C[:-1])
        return starts_C


class _Tokens(NamedTuple):
    """The tokens of the same texts; positions count characters from the first text on."""

    ids_T: IntArray
    begin_T: IntArray
    end_T: IntArray

    def select(self, wanted_T: BoolArray) -> _Tokens:
        """Return some of the tokens."""
        return _Tokens(*(values_T[wanted_T] for values_T in self))


def _weighed(tokens: _Tokens, chars: _Characters, size: int) -> IntArray:
    """Return (V,) how often each id occurs; exact up to 2^53."""
    return np.bincount(tokens.ids_T, chars.weight_C[tokens.begin_T], size).astype(np.int64)


def _characters(texts: Sequence[Stretches], strings: Sequence[str]) -> _Characters:
    codes_C = np.frombuffer("".join(f"{one}\n" for one in strings).encode("utf-32-le"), np.uint32)
    distinct = np.flatnonzero(np.bincount(codes_C))
    is_white, is_letter = np.zeros((2, distinct[-1] + 1), bool)
    is_white[distinct] = [chr(code).isspace() for code in distinct]
    is_letter[distinct] = [_is_letter(chr(code)) for code in distinct]
    sizes = [len(part) for text in texts for part, _ in (*text, ("\n", 0))]
    counts = [count for text in texts for _, count in (*text, ("\n", 0))]
    return _Characters(
        is_white[codes_C], is_letter[codes_C], np.repeat(np.array(counts, np.int64), sizes)
    )


def _is_letter(one: str) -> bool:
    """Return whether a character is of a word: a letter, a mark, a digit or a connector."""
    category = unicodedata.category(one)
    return category[0] in "LM" or category in ("Nd", "Nl", "Pc")


def _tokens(tokenizer: Tokenizer, strings: Sequence[str]) -> _Tokens:
    found = tokenizer.backend.encode_batch(list(strings), add_special_tokens=False)
    ids = [one.ids for one in found]
    flat = chain.from_iterable(chain.from_iterable(one.offsets for one in found))
    offsets_T2 = np.fromiter(flat, np.int64).reshape(-1, 2)
    first = np.cumsum([0, *(len(one) + 1 for one in strings[:-1])])
    shift_T1 = np.repeat(first, [len(one) for one in ids])[:, None]
    begin_T, end_T = (offsets_T2 + shift_T1).T
    return _Tokens(np.fromiter(chain.from_iterable(ids), np.int64), begin_T, end_T)


def _are_spaces(tokenizer: Tokenizer, tokens: _Tokens, chars: _Characters) -> BoolArray:
    """Return (T,) whether a token stands for whitespace: by the text under it, or as a piece."""
    blank_T = (tokens.end_T > tokens.begin_T) & _all_are(
        chars.white_C, tokens.begin_T, tokens.end_T
    )
    found: BoolArray = blank_T | np.isin(tokens.ids_T, sorted(tokenizer.space_ids))
    return found


def _are_words(tokenizer: Tokenizer, tokens: _Tokens, chars: _Characters) -> BoolArray:
    """Return (T,) whether a token is all of a run of letters, perhaps with the space before it."""
    begin_T = tokens.begin_T + chars.white_C[tokens.begin_T]
    begins_C = chars.word_starts()
    whole_T = (
        (tokens.end_T > begin_T)
        & begins_C[begin_T]
        & _all_are(chars.letter_C, begin_T, tokens.end_T)
        & ~chars.letter_C[tokens.end_T]
    )
    # Bytes of one character share its place: a letter cut into them is not whole.
    shares_T = np.diff(begin_T, prepend=-1) == 0
    shares_T |= np.append(shares_T[1:], False)
    unknown = -1 if tokenizer.unk_id is None else tokenizer.unk_id
    found: BoolArray = whole_T & ~shares_T & (tokens.ids_T != unknown)
    return found


def _all_are(is_C: BoolArray, begin_T: IntArray, end_T: IntArray) -> BoolArray:
    """Return (T,) whether all characters from one position to another are of a class."""
    others_C = np.concatenate([[0], np.cumsum(~is_C)])
    found: BoolArray = others_C[end_T] == others_C[begin_T]
    return found
