"""Word counts and character coverage of a corpus, which are all that the trainers need."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mlscale.core.data.corpus.read import open_configured_corpus
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_significant
from mlscale.tokenize.tokenizer.splitting import WHITESPACE, split_chunk, split_chunks
from mlscale.tokenize.tokenizer.variants import make_unicode_normalizer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from mlscale.core.data.corpus.read import Corpus
    from mlscale.core.runs import Run
    from mlscale.tokenize.tokenizer.variants import UnicodeNormalization
    from mlscale.tokenize.train.config import VocabularyConfig

_RARE_WHITE = re.compile("[" + re.escape("".join(set(WHITESPACE) - {" ", "\n"})) + "]")
_CHUNKS = re.compile(f"[{re.escape(WHITESPACE)}]|[^{re.escape(WHITESPACE)}]+")


class WordCounts:
    """Counts of a text's whitespace-delimited chunks and whitespace characters.

    Each line is treated as a separate text, so line endings are not counted. The text is first
    converted to the Unicode normalization form `normalization`.

    Attributes:
        after_space: Count of each chunk at the start of a line or after a space.
        after_other: Count of each chunk after any other whitespace.
        whitespace: Count of each whitespace character.
        num_lines: Number of non-empty lines.
        num_chars: Number of characters, excluding line endings.
    """

    def __init__(self, normalization: UnicodeNormalization = "none") -> None:
        self._form = make_unicode_normalizer(normalization)
        self.after_space: Counter[str] = Counter()
        self.after_other: Counter[str] = Counter()
        self.whitespace: Counter[str] = Counter()
        self.num_lines = 0
        self.num_chars = 0
        self._split: dict[str, Counter[str]] = {}

    def add(self, block: str) -> None:
        """Count a block of whole lines; the last line may lack its newline."""
        self._split.clear()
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
        return self.after_space.total() + self.after_other.total()

    def drop_long_words(self, max_chars: int) -> int:
        """Remove chunks that contain a word longer than `max_chars`; return their total count."""
        self._split.clear()
        dropped = 0
        for chunks in (self.after_space, self.after_other):
            long = [candidate for candidate in chunks if len(candidate) > max_chars]
            for chunk in long:
                if max(map(len, split_chunk(chunk))) > max_chars:
                    dropped += chunks.pop(chunk)
        return dropped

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
                    group_counts = Counter(split_chunks(group, keep_space=keep_space))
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
    config: VocabularyConfig, run: Run, on_block: Callable[[str], None] | None = None
) -> tuple[Corpus, WordCounts]:
    """Open a corpus and count its words; `on_block` also receives every block of text.

    Raises:
        UserError: The corpus is unreadable or contains no words.
    """
    corpus = open_configured_corpus(config, run)
    words = WordCounts(config.normalise)
    for block in corpus.iter_blocks(run.reporter.progress):
        words.add(block)
        if on_block is not None:
            on_block(block)
    if dropped := words.drop_long_words(config.max_word_chars):
        run.note(f"skipped {dropped:,} words longer than {config.max_word_chars:,} characters")
    if not words.num_chunks():
        raise UserError(
            f"corpus {', '.join(corpus.names)} contains no words",
            "check that the corpus is not empty",
        )
    return corpus, words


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
