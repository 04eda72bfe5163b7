"""Word counts and character coverage of a corpus, which are all that the trainers need.

Shape suffixes: B bytes.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from mlscale.core.data.corpus.read import Corpus, open_configured_corpus
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_significant
from mlscale.core.runs.run import Run
from mlscale.tokenize.tokenizer.splitting import WHITESPACE, split_chunk
from mlscale.tokenize.tokenizer.variants import UnicodeNormalization, make_unicode_normalizer
from mlscale.tokenize.train.code_segments import count_segments
from mlscale.tokenize.train.config import VocabularyConfig
from mlscale.tokenize.train.string_counts import StringCounts, map_in_threads
from mlscale.tokenize.train.word_splitting import count_words

_RARE_WHITESPACE = [char for char in WHITESPACE if char not in " \n"]
MAX_SKIPPED_FRACTION = 0.5
"""If long words make up more of the text than this, `--long-words auto` splits them."""


class WordCounts:
    """Counts of a text's whitespace-delimited chunks and whitespace characters.

    Each line is treated as a separate text, so line endings are not counted.

    Args:
        normalization: Unicode normalization form that the text is converted to.
        special_tokens: Strings that are not counted; the text after each starts a new line.
        counts_segments: Whether to fill `segments`.

    Attributes:
        after_space: Count of each chunk at the start of a line or after a space.
        after_other: Count of each chunk after any other whitespace.
        whitespace: Count of each whitespace character.
        segments: Count of each chunk with the whitespace before it, including line endings.
        num_lines: Number of non-empty lines.
        num_indented_lines: Number of lines that start with two spaces or a tab.
        num_chars: Number of characters, excluding line endings.
        dropped_chars: The characters of the words that `drop_long_words` removed.
        longest_split_word: Length of the longest word that `split_long_words` split, or 0.
    """

    def __init__(
        self,
        normalization: UnicodeNormalization = "none",
        *,
        special_tokens: Sequence[str] = (),
        counts_segments: bool = False,
    ) -> None:
        longest_first = "|".join(map(re.escape, sorted(special_tokens, key=len, reverse=True)))
        self._special = re.compile(f"(?:{longest_first}) *") if special_tokens else None
        self._bare_special = re.compile(longest_first) if special_tokens else None
        self._counts_segments = counts_segments
        self._form = make_unicode_normalizer(normalization)
        self.after_space = StringCounts()
        self.after_other = StringCounts()
        self.segments = StringCounts()
        self.whitespace: Counter[str] = Counter()
        self.num_lines = 0
        self.num_indented_lines = 0
        self.num_chars = 0
        self.dropped_chars: set[str] = set()
        self.longest_split_word = 0
        self._num_added_chunks = 0

    def add(self, block: str) -> None:
        """Count a block of whole lines; the last line may lack its newline."""
        if self._counts_segments:
            texts = [block] if self._bare_special is None else self._bare_special.split(block)
            if self._form is not None:
                texts = list(map(self._form.normalize_str, texts))
            count_segments(texts, self.segments)
        if self._special is not None:
            block = self._special.sub("\n", block)
        if self._form is not None:
            block = self._form.normalize_str(block)
        if "\r" in block:
            block = block.replace("\r\n", "\n")
        rare = {char: block.count(char) for char in _RARE_WHITESPACE if char in block}
        for char in rare:  # a tab stands for any of them below
            block = block.replace(char, "\t")

        # With a newline at both ends, runs of whitespace and chunks alternate.
        data = f"\n{block}\n".encode()
        byte_B = np.frombuffer(data, np.uint8)
        is_space_B = byte_B == ord(" ")
        is_newline_B = byte_B == ord("\n")
        is_whitespace_B = is_space_B | is_newline_B | (byte_B == ord("\t"))
        bounds = np.flatnonzero(is_whitespace_B[1:] != is_whitespace_B[:-1]) + 1
        follows_tab = byte_B[bounds[::2] - 1] == ord("\t")
        self.after_space.add_slices(data, bounds, 2 * np.flatnonzero(~follows_tab))
        self.after_other.add_slices(data, bounds, 2 * np.flatnonzero(follows_tab))
        self.whitespace.update({" ": int(np.count_nonzero(is_space_B)), **rare})
        line_starts = np.flatnonzero(is_newline_B[:-1] & ~is_newline_B[1:]) + 1
        self.num_lines += len(line_starts)
        is_indented = is_space_B[line_starts] & is_space_B[line_starts + 1]
        is_indented |= byte_B[line_starts] == ord("\t")
        self.num_indented_lines += int(np.count_nonzero(is_indented))
        self.num_chars += len(block) + 2 - int(np.count_nonzero(is_newline_B))

    def merge(self, other: WordCounts) -> None:
        """Add the counts of another text, whose long words have not been split."""
        self.after_space.merge(other.after_space)
        self.after_other.merge(other.after_other)
        self.segments.merge(other.segments)
        self.whitespace.update(other.whitespace)
        self.num_lines += other.num_lines
        self.num_indented_lines += other.num_indented_lines
        self.num_chars += other.num_chars

    def num_chunks(self) -> int:
        """Return the number of whitespace-delimited words."""
        return self.after_space.total() + self.after_other.total() - self._num_added_chunks

    def find_long_chunks(self, max_chars: int) -> Counter[str]:
        """Count the chunks that contain a word longer than `max_chars`."""
        long: Counter[str] = Counter()
        for chunks in (self.after_space, self.after_other):
            long.update(self._find_long_chunks(chunks, max_chars))
        return long

    def _find_long_chunks(self, chunks: StringCounts, max_chars: int) -> dict[str, int]:
        return {
            chunk: count
            for chunk, count in chunks.to_dict(min_bytes=max_chars + 1).items()
            if len(chunk) > max_chars and max(map(len, split_chunk(chunk))) > max_chars
        }

    def drop_long_words(self, max_chars: int) -> int:
        """Remove chunks that contain a word longer than `max_chars`; return their total count."""
        num_dropped = 0
        for chunks in (self.after_space, self.after_other):
            long = self._find_long_chunks(chunks, max_chars)
            chunks.update({chunk: -count for chunk, count in long.items()})
            num_dropped += sum(long.values())
            self.dropped_chars.update(*long)
        long = self._find_long_chunks(self.segments, max_chars)
        self.segments.update({segment: -count for segment, count in long.items()})
        return num_dropped

    def split_long_words(self, max_chars: int) -> None:
        """Split words into parts of at most `max_chars`; only the first part follows a space."""
        later_parts: Counter[str] = Counter()
        for chunks in (self.after_space, self.after_other):
            changes: Counter[str] = Counter()
            for chunk, count in self._find_long_chunks(chunks, max_chars).items():
                words = split_chunk(chunk)
                self.longest_split_word = max(self.longest_split_word, *map(len, words))
                first, *rest = (
                    word[begin : begin + max_chars]
                    for word in words
                    for begin in range(0, len(word), max_chars)
                )
                changes[chunk] -= count
                changes[first] += count
                for part in rest:
                    later_parts[part] += count
            chunks.update(changes)
        self.after_other.update(later_parts)
        self._num_added_chunks += later_parts.total()
        segment_changes: Counter[str] = Counter()
        for segment, count in self._find_long_chunks(self.segments, max_chars).items():
            segment_changes[segment] -= count
            for begin in range(0, len(segment), max_chars):
                segment_changes[segment[begin : begin + max_chars]] += count
        self.segments.update(segment_changes)

    def count_plain(self) -> Counter[str]:
        """Count the words, punctuation runs and whitespace characters separately."""
        words = StringCounts()
        self._split_chunks(words, words)
        counts = Counter(words.to_dict())
        counts.update(self.whitespace)
        return counts

    def count_space_prefixed(self) -> Counter[str]:
        """Count pre-tokens with a leading space on each word that follows a space or starts a line.

        Spaces that are not followed by a word are counted as separate pre-tokens.
        """
        after_space = StringCounts()
        others = StringCounts()
        self._split_chunks(after_space, others)
        prefixed = {f" {word}": count for word, count in after_space.to_dict().items()}
        counts = Counter(prefixed | others.to_dict())
        num_lone_spaces = self.num_lines + self.whitespace[" "] - self.after_space.total()
        counts.update({" ": num_lone_spaces})
        counts.update({char: count for char, count in self.whitespace.items() if char != " "})
        return counts

    def _split_chunks(self, after_space: StringCounts, others: StringCounts) -> None:
        """Count the words that follow a space or start a line, and all other words."""
        count_words(self.after_space, after_space, others)
        count_words(self.after_other, others, others)


@dataclass(frozen=True, slots=True, kw_only=True)
class CharacterCoverage:
    """Rare characters of a corpus that are excluded from the vocabulary.

    Attributes:
        excluded: Characters that map to the unknown token.
        excluded_fraction: Their fraction of the corpus's non-whitespace characters.
        uncounted: Characters that are included, although only skipped words have them.
        num_included: Number of distinct characters that are included, without whitespace.
    """

    excluded: frozenset[str]
    excluded_fraction: float
    uncounted: frozenset[str]
    num_included: int


def compute_character_coverage(words: WordCounts, coverage: float) -> CharacterCoverage:
    """Keep ASCII and the most frequent characters that cover a fraction `coverage` of the corpus.

    Whitespace is not counted, and ties are broken by code point.
    """
    by_code = np.zeros(sys.maxunicode + 1, np.int64)
    for chunks in (words.after_space, words.after_other):
        for batch in chunks.iter_batches():
            np.add.at(by_code, batch.code_C, batch.count_C)
    counts = Counter({chr(code): int(by_code[code]) for code in np.flatnonzero(by_code)})
    total = counts.total()
    covered = 0
    kept = {char for char in counts if char.isascii()}
    for char, count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        if covered >= coverage * total:
            break
        kept.add(char)
        covered += count
    excluded = counts.keys() - kept
    uncounted = words.dropped_chars - counts.keys() if coverage == 1 else set()
    return CharacterCoverage(
        excluded=frozenset(excluded),
        excluded_fraction=sum(counts[char] for char in excluded) / max(1, total),
        uncounted=frozenset(uncounted),
        num_included=len(kept | uncounted),
    )


def count_corpus_words(
    config: VocabularyConfig,
    run: Run,
    on_block: Callable[[str], None],
    *,
    special_tokens: Sequence[str] = (),
    counts_segments: bool = False,
) -> tuple[Corpus, WordCounts]:
    """Open a corpus and count its words, passing each block of its text to `on_block`.

    See `WordCounts` for the keyword arguments.

    Raises:
        UserError: The corpus is unreadable or contains no words to train on.
    """
    corpus = open_configured_corpus(config, run)

    def iter_blocks() -> Iterator[str]:
        for block in corpus.iter_blocks(run.reporter.progress):
            on_block(block)
            yield block

    return corpus, count_block_words(
        iter_blocks(),
        ", ".join(corpus.names),
        config,
        run,
        special_tokens=special_tokens,
        counts_segments=counts_segments,
    )


def count_block_words(
    blocks: Iterable[str],
    name: str,
    config: VocabularyConfig,
    run: Run,
    *,
    special_tokens: Sequence[str] = (),
    counts_segments: bool = False,
) -> WordCounts:
    """Count the words in blocks of lines from the corpus `name`; see `count_corpus_words`."""
    make_counts = partial(
        WordCounts,
        config.normalize,
        special_tokens=special_tokens,
        counts_segments=counts_segments,
    )

    def count_block(block: str) -> WordCounts:
        counts = make_counts()
        counts.add(block)
        return counts

    words = make_counts()
    for counts in map_in_threads(count_block, blocks):
        words.merge(counts)
    if not words.num_chunks():
        raise UserError(
            f"corpus {name} contains no words"
            + (" other than special tokens" if special_tokens else ""),
            "check that the corpus is not empty",
        )
    _limit_word_length(words, config.max_word_chars, config.long_words, run)
    return words


def _limit_word_length(words: WordCounts, max_chars: int, mode: str, run: Run) -> None:
    """Skip or split the words longer than `max_chars`, and note how much text this affects.

    Raises:
        UserError: All words would be skipped.
    """
    long = words.find_long_chunks(max_chars)
    if not long:
        return
    num_long_chars = sum(len(chunk) * count for chunk, count in long.items())
    fraction = num_long_chars / (words.num_chars - words.whitespace.total())
    description = (
        f"{long.total():,} {'word' if long.total() == 1 else 'words'} longer than {max_chars:,} "
        f"characters ({format_significant(100 * fraction, 3)}% of the text)"
    )
    if mode == "split" or (mode == "auto" and fraction > MAX_SKIPPED_FRACTION):
        words.split_long_words(max_chars)
        run.note(
            f"split {description} into shorter parts for tokenizer training; see "
            "--max-word-chars and --long-words of mlscale tokenize train"
        )
        return
    words.drop_long_words(max_chars)
    if not words.num_chunks():
        raise UserError(
            f"every word of the corpus is longer than --max-word-chars {max_chars:,}",
            "use --long-words split, or raise --max-word-chars",
        )
    run.note(
        f"skipped {description} in tokenizer training; to include them, use --long-words split "
        "or a higher --max-word-chars in mlscale tokenize train"
    )
