"""From a corpus to all that any trainer looks at: its words, counted once, and its alphabet."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import significant
from mlscale.tokenize.corpus.read import corpus_of
from mlscale.tokenize.tokenizer.splitting import WHITESPACE, split_chunk, split_chunks
from mlscale.tokenize.tokenizer.variants import normalizer_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from mlscale.core.runs import Run
    from mlscale.tokenize.corpus.read import Corpus
    from mlscale.tokenize.tokenizer.variants import Normalise
    from mlscale.tokenize.train.config import VocabularyConfig

_RARE_WHITE = re.compile("[" + re.escape("".join(set(WHITESPACE) - {" ", "\n"})) + "]")
_CHUNKS = re.compile(f"[{re.escape(WHITESPACE)}]|[^{re.escape(WHITESPACE)}]+")


class Words:
    """The chunks of a text, by what stands in front of them, and its whitespace.

    Lines are texts of their own: what ends them is not counted.

    Args:
        normalise: Unicode form that text is brought into first.

    Attributes:
        after_space: Occurrences of each chunk at the start of a line or after a space.
        after_other: The same after other whitespace.
        whitespace: Occurrences of each whitespace character.
        num_lines: Lines that are not empty.
        num_chars: Characters, line ends left out.
    """

    def __init__(self, normalise: Normalise = "none") -> None:
        self._form = normalizer_of(normalise)
        self.after_space: Counter[str] = Counter()
        self.after_other: Counter[str] = Counter()
        self.whitespace: Counter[str] = Counter()
        self.num_lines = 0
        self.num_chars = 0
        self._split: dict[str, Counter[str]] = {}

    def add(self, block: str) -> None:
        """Count whole lines.

        Args:
            block: Any number of lines; the last may lack its end.
        """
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
        """Return the number of chunks: words as whitespace tells them apart."""
        return self.after_space.total() + self.after_other.total()

    def drop_longer(self, longest: int) -> int:
        """Take out chunks with a word longer than that; return how many occurrences they had."""
        self._split.clear()
        dropped = 0
        for chunks in (self.after_space, self.after_other):
            long = [one for one in chunks if len(one) > longest]
            for chunk in long:
                if max(map(len, split_chunk(chunk))) > longest:
                    dropped += chunks.pop(chunk)
        return dropped

    def plain(self) -> Counter[str]:
        """Return words, runs of punctuation and whitespace characters with their counts."""
        counts = self._words("")
        counts.update(self.whitespace)
        return counts

    def marked(self) -> Counter[str]:
        """Return the same with the space in front of what follows one, or starts a line.

        Spaces that no word follows are words alone.
        """
        counts = self._words(" ")
        alone = self.num_lines + self.whitespace[" "] - self.after_space.total()
        counts.update({" ": alone})
        counts.update({one: count for one, count in self.whitespace.items() if one != " "})
        return counts

    def _words(self, mark: str) -> Counter[str]:
        """Return words with their counts, those after a space with a mark in front."""
        if mark not in self._split:
            counts: Counter[str] = Counter()
            for chunks, keep_space in ((self.after_space, bool(mark)), (self.after_other, False)):
                for count, some in by_count(chunks):
                    found = Counter(split_chunks(some, keep_space=keep_space))
                    counts.update({word: count * times for word, times in found.items()})
            self._split[mark] = counts
        return self._split[mark].copy()


def by_count(chunks: Mapping[str, int]) -> Iterator[tuple[int, list[str]]]:
    """Yield each count with the chunks that have it, which can then be worked on together."""
    together: defaultdict[int, list[str]] = defaultdict(list)
    for chunk, count in chunks.items():
        together[count].append(chunk)
    yield from together.items()


@dataclass(frozen=True, slots=True, kw_only=True)
class Alphabet:
    """The characters of a corpus, the rare ones left out.

    Args:
        left_out: Those that become unknown.
        left_out_frac: Share of the corpus's characters, whitespace apart, that they are.
    """

    left_out: frozenset[str]
    left_out_frac: float


def alphabet_of_corpus(words: Words, coverage: float) -> Alphabet:
    """Return the fewest characters that make up a share of the corpus, and what it has of ASCII.

    Args:
        words: What the corpus holds.
        coverage: Share of characters, whitespace apart, to reach by the commonest. Ties go by code
            point.
    """
    counts: Counter[str] = Counter()
    for chunks in (words.after_space, words.after_other):
        for count, some in by_count(chunks):
            for one, times in Counter("".join(some)).items():
                counts[one] += count * times
    total, covered = counts.total(), 0
    kept = {one for one in counts if one.isascii()}
    for one, count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        if covered >= coverage * total:
            break
        kept.add(one)
        covered += count
    left_out = counts.keys() - kept
    return Alphabet(
        left_out=frozenset(left_out),
        left_out_frac=sum(counts[one] for one in left_out) / max(1, total),
    )


def read_words(
    config: VocabularyConfig, run: Run, also: Callable[[str], None] | None = None
) -> tuple[Corpus, Words]:
    """Return a corpus and its words, counted; `also` takes every block of its text too.

    Raises:
        UserError: The corpus cannot be read or has no words.
    """
    corpus = corpus_of(config, run)
    words = Words(config.normalise)
    for block in corpus.blocks(run.reporter.progress):
        words.add(block)
        if also is not None:
            also(block)
    if dropped := words.drop_longer(config.max_word_chars):
        run.note(
            f"{dropped:,} words of more than {config.max_word_chars:,} characters are left out"
        )
    if not words.num_chunks():
        raise UserError(f"{', '.join(corpus.names)}: no words in it", "is the corpus empty?")
    return corpus, words


def common_alphabet(config: VocabularyConfig, run: Run, words: Words) -> Alphabet | None:
    """Return the characters that become pieces; None where bytes do."""
    if config.byte_level:
        return None
    alphabet = alphabet_of_corpus(words, config.coverage)
    if alphabet.left_out:
        run.note(
            f"characters that will be unknown: the rarest {len(alphabet.left_out):,}, "
            f"{significant(100 * alphabet.left_out_frac, 2)} % of the text; --coverage 1 or "
            "--byte-level keep them"
        )
    return alphabet
