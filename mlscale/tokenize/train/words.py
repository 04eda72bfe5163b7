"""Word counts and character coverage of a corpus, which are all that the trainers need."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mlscale.core.data.corpus.read import open_configured_corpus
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_significant
from mlscale.tokenize.tokenizer.splitting import (
    PRE_TOKENIZATION_VERSION,
    WHITESPACE,
    split_chunk,
    split_chunks,
)
from mlscale.tokenize.tokenizer.variants import make_unicode_normalizer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from mlscale.core.data.corpus.read import Corpus
    from mlscale.core.runs import Run
    from mlscale.tokenize.tokenizer.variants import UnicodeNormalization
    from mlscale.tokenize.train.config import VocabularyConfig

_RARE_WHITE = re.compile("[" + re.escape("".join(set(WHITESPACE) - {" ", "\n"})) + "]")
_CHUNKS = re.compile(f"[{re.escape(WHITESPACE)}]|[^{re.escape(WHITESPACE)}]+")
MAX_SKIPPED_FRACTION = 0.5
"""If long words make up more of the text than this, `--long-words auto` splits them."""


class WordCounts:
    """Counts of a text's whitespace-delimited chunks and whitespace characters.

    Each line is treated as a separate text, so line endings are not counted.

    Args:
        normalization: Unicode normalization form that the text is converted to.
        special_tokens: Strings that are not counted; the text after each starts a new line.
        pre_tokenization: Version of the patterns that split chunks into words.

    Attributes:
        after_space: Count of each chunk at the start of a line or after a space.
        after_other: Count of each chunk after any other whitespace.
        whitespace: Count of each whitespace character.
        num_lines: Number of non-empty lines.
        num_chars: Number of characters, excluding line endings.
        longest_split_word: Length of the longest word that `split_long_words` split, or 0.
    """

    def __init__(
        self,
        normalization: UnicodeNormalization = "none",
        *,
        special_tokens: Sequence[str] = (),
        pre_tokenization: int = PRE_TOKENIZATION_VERSION,
    ) -> None:
        longest_first = "|".join(map(re.escape, sorted(special_tokens, key=len, reverse=True)))
        self._special = re.compile(f"(?:{longest_first}) *") if special_tokens else None
        self._version = pre_tokenization
        self._form = make_unicode_normalizer(normalization)
        self.after_space: Counter[str] = Counter()
        self.after_other: Counter[str] = Counter()
        self.whitespace: Counter[str] = Counter()
        self.num_lines = 0
        self.num_chars = 0
        self.longest_split_word = 0
        self._num_added_chunks = 0
        self._split: dict[str, Counter[str]] = {}

    def add(self, block: str) -> None:
        """Count a block of whole lines; the last line may lack its newline."""
        self._split.clear()
        if self._special is not None:
            block = self._special.sub("\n", block)
        if self._form is not None:
            block = self._form.normalize_str(block)
        block = block.replace("\r\n", "\n")
        lines = block.split("\n")
        if _RARE_WHITE.search(block):
            for line in filter(_RARE_WHITE.search, lines):
                self._add_line(line)
            lines = [line for line in lines if not _RARE_WHITE.search(line)]
            block = "\n".join(lines)
        self.after_space.update(block.split())
        self.whitespace[" "] += block.count(" ")
        self.num_lines += len(lines) - lines.count("")
        self.num_chars += len(block) - max(0, len(lines) - 1)

    def _add_line(self, line: str) -> None:
        self.num_lines += 1
        self.num_chars += len(line)
        before = " "
        for chunk in _CHUNKS.findall(line):
            if chunk.isspace():
                self.whitespace[chunk] += 1
            elif before == " ":
                self.after_space[chunk] += 1
            else:
                self.after_other[chunk] += 1
            before = chunk

    def num_chunks(self) -> int:
        """Return the number of whitespace-delimited words."""
        return self.after_space.total() + self.after_other.total() - self._num_added_chunks

    def find_long_chunks(self, max_chars: int) -> Counter[str]:
        """Count the chunks that contain a word longer than `max_chars`."""
        long: Counter[str] = Counter()
        for chunks in (self.after_space, self.after_other):
            for chunk in [candidate for candidate in chunks if len(candidate) > max_chars]:
                if max(map(len, split_chunk(chunk, self._version))) > max_chars:
                    long[chunk] += chunks[chunk]
        return long

    def drop_long_words(self, max_chars: int) -> int:
        """Remove chunks that contain a word longer than `max_chars`; return their total count."""
        self._split.clear()
        long = self.find_long_chunks(max_chars)
        for chunk in long:
            del self.after_space[chunk], self.after_other[chunk]
        return long.total()

    def split_long_words(self, max_chars: int) -> None:
        """Split words into parts of at most `max_chars`; only the first part follows a space."""
        self._split.clear()
        for chunk, count in self.find_long_chunks(max_chars).items():
            words = split_chunk(chunk, self._version)
            self.longest_split_word = max(self.longest_split_word, *map(len, words))
            first, *rest = (
                word[begin : begin + max_chars]
                for word in words
                for begin in range(0, len(word), max_chars)
            )
            for chunks in (self.after_space, self.after_other):
                if chunk in chunks:
                    chunks[first] += chunks.pop(chunk)
            for part in rest:
                self.after_other[part] += count
            self._num_added_chunks += count * len(rest)

    def count_plain(self) -> Counter[str]:
        """Count the words, punctuation runs and whitespace characters separately."""
        counts = self._count_words("")
        counts.update(self.whitespace)
        return counts

    def count_space_prefixed(self) -> Counter[str]:
        """Count pre-tokens with a leading space on each word that follows a space or starts a line.

        Spaces that are not followed by a word are counted as separate pre-tokens.
        """
        counts = self._count_words(" ")
        num_lone_spaces = self.num_lines + self.whitespace[" "] - self.after_space.total()
        counts.update({" ": num_lone_spaces})
        counts.update({char: count for char, count in self.whitespace.items() if char != " "})
        return counts

    def _count_words(self, prefix: str) -> Counter[str]:
        """Count words, giving those after a space the prefix `prefix` (a space or "")."""
        if prefix not in self._split:
            counts: Counter[str] = Counter()
            for chunks, keep_space in ((self.after_space, bool(prefix)), (self.after_other, False)):
                for count, group in group_by_count(chunks):
                    group_counts = Counter(
                        split_chunks(group, keep_space=keep_space, version=self._version)
                    )
                    counts.update({word: count * times for word, times in group_counts.items()})
            self._split[prefix] = counts
        return self._split[prefix].copy()


def group_by_count(chunks: Mapping[str, int]) -> Iterator[tuple[int, list[str]]]:
    """Group chunks by their count, so that each group can be processed in bulk."""
    groups: defaultdict[int, list[str]] = defaultdict(list)
    for chunk, count in chunks.items():
        groups[count].append(chunk)
    yield from groups.items()


@dataclass(frozen=True, slots=True, kw_only=True)
class CharacterCoverage:
    """Rare characters of a corpus that are excluded from the vocabulary.

    Attributes:
        excluded: Characters that map to the unknown token.
        excluded_fraction: Their fraction of the corpus's non-whitespace characters.
    """

    excluded: frozenset[str]
    excluded_fraction: float


def compute_character_coverage(words: WordCounts, coverage: float) -> CharacterCoverage:
    """Keep ASCII and the most frequent characters that cover a fraction `coverage` of the corpus.

    Whitespace is not counted, and ties are broken by code point.
    """
    counts: Counter[str] = Counter()
    for chunks in (words.after_space, words.after_other):
        for count, group in group_by_count(chunks):
            for char, times in Counter("".join(group)).items():
                counts[char] += count * times
    total, covered = counts.total(), 0
    kept = {char for char in counts if char.isascii()}
    for char, count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        if covered >= coverage * total:
            break
        kept.add(char)
        covered += count
    excluded = counts.keys() - kept
    return CharacterCoverage(
        excluded=frozenset(excluded),
        excluded_fraction=sum(counts[char] for char in excluded) / max(1, total),
    )


def count_corpus_words(
    config: VocabularyConfig,
    run: Run,
    on_block: Callable[[str], None] | None = None,
    *,
    special_tokens: Sequence[str] = (),
    pre_tokenization: int = PRE_TOKENIZATION_VERSION,
) -> tuple[Corpus, WordCounts]:
    """Open a corpus and count its words; `on_block` also receives every block of text.

    See `WordCounts` for the keyword arguments.

    Raises:
        UserError: The corpus is unreadable or contains no words to train on.
    """
    corpus = open_configured_corpus(config, run)
    words = WordCounts(
        config.normalise, special_tokens=special_tokens, pre_tokenization=pre_tokenization
    )
    for block in corpus.iter_blocks(run.reporter.progress):
        words.add(block)
        if on_block is not None:
            on_block(block)
    if not words.num_chunks():
        raise UserError(
            f"corpus {', '.join(corpus.names)} contains no words"
            + (" other than special tokens" if special_tokens else ""),
            "check that the corpus is not empty",
        )
    # A run that started with version 1 always skipped long words.
    mode = "skip" if pre_tokenization == 1 else config.long_words
    _limit_word_length(words, config.max_word_chars, mode, run)
    return corpus, words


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


def select_alphabet(
    config: VocabularyConfig, run: Run, words: WordCounts
) -> CharacterCoverage | None:
    """Apply `--coverage` and note the excluded characters; return None if byte-level."""
    if config.byte_level:
        return None
    alphabet = compute_character_coverage(words, config.coverage)
    if alphabet.excluded:
        run.note(
            f"the {len(alphabet.excluded):,} rarest characters "
            f"({format_significant(100 * alphabet.excluded_fraction, 2)}% of the text) will map "
            "to the "
            "unknown token; use --coverage 1 or --byte-level to keep them"
        )
    return alphabet
