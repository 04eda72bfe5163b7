"""Fast exact token counts of a text, computed from its distinct words.

Each distinct word is encoded once with its preceding whitespace, hundreds per input string, and its
tokens are weighted by the word's count. This is exact if no token spans the space between two
words, which is checked on a sample of whole lines; otherwise every line is encoded. Each line is
treated as a separate text, so line endings are not counted.

Shape suffixes: C characters; T tokens; V token IDs.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mlscale.tokenize.tokenizer.splitting import FORMAT_CHARS
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

_SPACED_WORDS = re.compile(r"\s*\S+|\s+")
_LINE_ENDS = re.compile(r"\r?\n")
LINE_SAMPLE_CHARS, LINE_SAMPLE_INTERVAL_CHARS = 10_000, 1_000_000
"""The sample keeps `LINE_SAMPLE_CHARS` characters out of every `LINE_SAMPLE_INTERVAL_CHARS`."""
type WeightedSegments = list[tuple[str, int]]
"""Consecutive segments of a text, each with the weight of its tokens."""
type IntArray = NDArray[np.int64]
type BoolArray = NDArray[np.bool_]
WORDS_PER_TEXT = 500
TEXTS_PER_BATCH = 2_000
DUMMY_FIRST_WORD = ("a", 0)
"""Zero-weight word that makes the following segments line-internal."""


class TextCounts:
    """Counts of words with their preceding whitespace, grouped by position in the line.

    Attributes:
        reread: Returns the text's blocks again, for tokenizers whose tokens span words; None if the
            text cannot be reread.
        sample: Whole lines sampled at regular intervals from the text.
    """

    def __init__(self, reread: Callable[[], Iterable[str]] | None = None) -> None:
        self.reread = reread
        self.sample: list[str] = []
        self._seen: Counter[str] = Counter()
        self._until_sample = 0

    @classmethod
    def from_text(cls, text: str) -> TextCounts:
        """Count the words of an in-memory text."""
        counts = cls(lambda: [text])
        counts.add(text)
        return counts

    def add(self, block: str) -> None:
        """Count a block of whole lines; all blocks must be added before reading the counts."""
        self._seen.update(_SPACED_WORDS.findall("\n" + block))
        if self._until_sample <= 0:
            self.sample += split_nonempty_lines(block[:LINE_SAMPLE_CHARS])
            self._until_sample = LINE_SAMPLE_INTERVAL_CHARS
        self._until_sample -= len(block)

    @property
    def line_starts(self) -> Counter[str]:
        """Counts of line-initial segments: optional whitespace and a word, or only whitespace."""
        return self._counts_by_position[0]

    @property
    def line_internal(self) -> Counter[str]:
        """Counts of line-internal segments: whitespace followed by a word."""
        return self._counts_by_position[1]

    @property
    def line_ends(self) -> Counter[str]:
        """Counts of trailing whitespace after a line's last word."""
        return self._counts_by_position[2]

    @cached_property
    def _counts_by_position(self) -> tuple[Counter[str], Counter[str], Counter[str]]:
        line_start_counts: Counter[str] = Counter()
        inner: Counter[str] = Counter()
        ends: Counter[str] = Counter()
        for segment, count in self._seen.items():
            ended, newline, rest = segment.rpartition("\n")
            if not newline:
                (ends if segment.isspace() else inner)[segment] += count
                continue
            end, *blank = ended.split("\n")
            ends[end.removesuffix("\r")] += count
            line_start_counts[rest] += count
            for line in blank:
                line_start_counts[line.removesuffix("\r")] += count
        del line_start_counts[""], ends[""]
        return line_start_counts, inner, ends

    @cached_property
    def num_words(self) -> int:
        """Number of whitespace-delimited words."""
        blank = sum(count for first, count in self.line_starts.items() if first.isspace())
        return self.line_starts.total() - blank + self.line_internal.total()

    @cached_property
    def num_bytes(self) -> int:
        """UTF-8 size of the text in bytes, excluding line endings."""
        return sum(
            len(segment.encode()) * count
            for counts in self._counts_by_position
            for segment, count in counts.items()
        )


def split_nonempty_lines(text: str) -> list[str]:
    """Return the non-empty lines of a text, without their line endings."""
    return [line for line in _LINE_ENDS.split(text) if line]


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenCounts:
    """Token frequencies of one tokenizer on a text.

    Attributes:
        kept_V: (V,) count of each token ID.
        removed_V: (V,) counts excluding whitespace tokens.
        num_letter_words: Number of runs of letters, combining marks, digits and connectors.
        num_whole: Number of those runs that are a single token.
        by_line: Whether every line had to be encoded because tokens span words.
    """

    kept_V: IntArray
    removed_V: IntArray
    num_letter_words: int
    num_whole: int
    by_line: bool = False

    def get_stream_counts(self, stream: TokenStream) -> IntArray:
        """Return the (V,) token counts with whitespace tokens kept or removed."""
        return self.kept_V if stream == "kept" else self.removed_V


def count_tokens(
    tokenizer: Tokenizer,
    text: TextCounts,
    on_progress: Callable[[int, int], None] = lambda *_: None,
) -> TokenCounts:
    """Count how often a tokenizer produces each token on a text.

    `on_progress` receives the number of distinct words encoded and the total.
    """
    sample = [[(line, 1)] for line in text.sample]
    from_lines = _count_weighted_tokens(tokenizer, sample)
    from_words = _count_weighted_tokens(
        tokenizer, _iter_weighted_texts(TextCounts.from_text("\n".join(text.sample)))
    )
    # The sample may lack an added token that contains or absorbs a space.
    has_added_tokens = bool(tokenizer.facts and tokenizer.added_ids)
    is_exact = not has_added_tokens and np.array_equal(from_lines.kept_V, from_words.kept_V)
    if text.reread is None or is_exact:
        return _count_weighted_tokens(
            tokenizer,
            _iter_weighted_texts(text),
            on_progress,
            len(text.line_starts) + len(text.line_internal),
        )
    lines = ([(line, 1)] for block in text.reread() for line in split_nonempty_lines(block))
    return _count_weighted_tokens(tokenizer, lines, by_line=True)


def count_dropped_chars(tokenizer: Tokenizer, texts: Mapping[str, int]) -> int:
    """Count the characters that BPE without an unknown token omits, as it has no token for them.

    `texts` gives the number of occurrences of each text. Whitespace is not counted. For a
    byte-level tokenizer, each byte is a character.
    """
    if tokenizer.kind != "bpe" or tokenizer.unk_id is not None:
        return 0
    backend: Any = tokenizer.backend
    if backend.model.byte_fallback:
        return 0
    known = set("".join(tokenizer.vocabulary))
    num_dropped = 0
    for line, count in texts.items():
        text = line if backend.normalizer is None else backend.normalizer.normalize_str(line)
        if backend.pre_tokenizer is not None:
            text = "".join(word for word, _ in backend.pre_tokenizer.pre_tokenize_str(text))
        if not known.issuperset(text):
            num_dropped += count * sum(char not in known and not char.isspace() for char in text)
    return num_dropped


def _iter_weighted_texts(text: TextCounts) -> Iterator[WeightedSegments]:
    """Yield synthetic texts that contain each counted segment exactly once."""
    yield from ([first] for first in text.line_starts.items())
    yield from ([DUMMY_FIRST_WORD, end] for end in text.line_ends.items())
    inner = iter(text.line_internal.items())
    while words := list(islice(inner, WORDS_PER_TEXT)):
        yield [DUMMY_FIRST_WORD, *words]


def _count_weighted_tokens(
    tokenizer: Tokenizer,
    texts: Iterable[WeightedSegments],
    on_progress: Callable[[int, int], None] = lambda *_: None,
    num_segments: int = 0,
    *,
    by_line: bool = False,
) -> TokenCounts:
    size = max(tokenizer.vocabulary.values(), default=0) + 1
    kept_V = np.zeros(size, np.int64)
    removed_V = np.zeros(size, np.int64)
    num_words = num_whole = num_encoded = 0
    source = iter(texts)
    while batch := list(islice(source, TEXTS_PER_BATCH)):
        strings = ["".join(part for part, _ in text) for text in batch]
        chars = _classify_characters(batch, strings)
        tokens = _encode_strings(tokenizer, strings)
        others = tokens.select(~_find_whitespace_tokens(tokenizer, tokens, chars))
        kept_V += _weighted_bincount(tokens, chars, size)
        removed_V += _weighted_bincount(others, chars, size)
        whole = others.select(_find_whole_word_tokens(tokenizer, others, chars))
        num_whole += int(chars.weight_C[whole.begin_T].sum())
        num_words += int(chars.weight_C[chars.word_starts()].sum())
        num_encoded += sum(len(text) for text in batch)
        on_progress(min(num_encoded, num_segments), num_segments)
    return TokenCounts(
        kept_V=kept_V,
        removed_V=removed_V,
        num_letter_words=num_words,
        num_whole=num_whole,
        by_line=by_line,
    )


class _Characters(NamedTuple):
    """Per-character classes and weights of concatenated texts, each followed by a newline."""

    is_whitespace_C: BoolArray
    letter_C: BoolArray
    weight_C: IntArray

    def word_starts(self) -> BoolArray:
        """Return a (C,) mask of the characters that start a run of letters."""
        starts_C: BoolArray = self.letter_C & ~np.append(False, self.letter_C[:-1])
        return starts_C


class _Tokens(NamedTuple):
    """Token IDs and character offsets within the concatenated texts."""

    ids_T: IntArray
    begin_T: IntArray
    end_T: IntArray

    def select(self, mask_T: BoolArray) -> _Tokens:
        """Return the tokens selected by a (T,) mask."""
        return _Tokens(*(values_T[mask_T] for values_T in self))


def _weighted_bincount(tokens: _Tokens, chars: _Characters, size: int) -> IntArray:
    """Return the (V,) weighted count of each token ID; exact up to 2^53."""
    return np.bincount(tokens.ids_T, chars.weight_C[tokens.begin_T], size).astype(np.int64)


def _classify_characters(texts: Sequence[WeightedSegments], strings: Sequence[str]) -> _Characters:
    codes_C = np.frombuffer(
        "".join(f"{string}\n" for string in strings).encode("utf-32-le"), np.uint32
    )
    distinct = np.flatnonzero(np.bincount(codes_C))
    is_whitespace, is_letter, is_attached = np.zeros((3, distinct[-1] + 1), bool)
    is_whitespace[distinct] = [chr(code).isspace() for code in distinct]
    is_letter[distinct] = [_is_letter(chr(code)) for code in distinct]
    is_attached[distinct] = [
        char in FORMAT_CHARS or unicodedata.category(char)[0] == "M" for char in map(chr, distinct)
    ]
    sizes = [len(part) for text in texts for part, _ in (*text, ("\n", 0))]
    counts = [count for text in texts for _, count in (*text, ("\n", 0))]
    letter_C = is_letter[codes_C]
    if is_attached.any():  # marks and joiners continue the word or punctuation run before them
        continues_C = is_attached[codes_C] & ~np.append(True, is_whitespace[codes_C[:-1]])
        letter_C = letter_C[
            np.maximum.accumulate(np.where(continues_C, 0, np.arange(len(codes_C))))
        ]
    return _Characters(
        is_whitespace[codes_C], letter_C, np.repeat(np.array(counts, np.int64), sizes)
    )


def _is_letter(char: str) -> bool:
    """Return whether a character is a letter, combining mark, digit or connector."""
    category = unicodedata.category(char)
    return category[0] in "LM" or category in ("Nd", "Nl", "Pc")


def _encode_strings(tokenizer: Tokenizer, strings: Sequence[str]) -> _Tokens:
    encodings = tokenizer.backend.encode_batch(list(strings), add_special_tokens=False)
    ids = [encoding.ids for encoding in encodings]
    flat = chain.from_iterable(chain.from_iterable(encoding.offsets for encoding in encodings))
    offsets_T2 = np.fromiter(flat, np.int64).reshape(-1, 2)
    first = np.cumsum([0, *(len(string) + 1 for string in strings[:-1])])
    shift_T1 = np.repeat(first, [len(text_ids) for text_ids in ids])[:, None]
    begin_T, end_T = (offsets_T2 + shift_T1).T
    return _Tokens(np.fromiter(chain.from_iterable(ids), np.int64), begin_T, end_T)


def _find_whitespace_tokens(tokenizer: Tokenizer, tokens: _Tokens, chars: _Characters) -> BoolArray:
    """Return a (T,) mask of whitespace tokens, identified by ID or by the text they cover."""
    blank_T = (tokens.end_T > tokens.begin_T) & _all_in_class(
        chars.is_whitespace_C, tokens.begin_T, tokens.end_T
    )
    is_space_T: BoolArray = blank_T | np.isin(tokens.ids_T, sorted(tokenizer.space_ids))
    return is_space_T


def _find_whole_word_tokens(tokenizer: Tokenizer, tokens: _Tokens, chars: _Characters) -> BoolArray:
    """Return a (T,) mask of tokens that cover a whole letter run, plus any leading space."""
    begin_T = tokens.begin_T + chars.is_whitespace_C[tokens.begin_T]
    begins_C = chars.word_starts()
    whole_T = (
        (tokens.end_T > begin_T)
        & begins_C[begin_T]
        & _all_in_class(chars.letter_C, begin_T, tokens.end_T)
        & ~chars.letter_C[tokens.end_T]
    )
    # The byte tokens of one character share an offset; such a character is not a whole token.
    same_offset_T = np.diff(begin_T, prepend=-1) == 0
    same_offset_T |= np.append(same_offset_T[1:], False)
    unknown = -1 if tokenizer.unk_id is None else tokenizer.unk_id
    is_word_T: BoolArray = whole_T & ~same_offset_T & (tokens.ids_T != unknown)
    return is_word_T


def _all_in_class(is_C: BoolArray, begin_T: IntArray, end_T: IntArray) -> BoolArray:
    """Return a (T,) mask of the offset ranges whose characters all belong to a class."""
    others_C = np.concatenate([[0], np.cumsum(~is_C)])
    all_T: BoolArray = others_C[end_T] == others_C[begin_T]
    return all_T
