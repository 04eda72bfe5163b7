"""The text on which `tokenize compare` measures, which its tokenizers are not trained on."""

from __future__ import annotations

import hashlib
import io
import itertools
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from mlscale.core.data.copies import COPIES_HINT, describe_copies, leaves_out_copies
from mlscale.core.data.corpus.read import Corpus, open_configured_corpus
from mlscale.core.data.holdout import HELD_OUT_FRACTION, assign_splits, compute_position
from mlscale.core.data.source import DataSource
from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_count
from mlscale.core.runs.run import Run
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.evaluation.token_counts import TextCounts
from mlscale.tokenize.train.words import WordCounts, count_block_words

UNITS_PER_BLOCK = 10_000


class SplitCorpus(NamedTuple):
    """The counts and the provenance of the training text and of the held-out text."""

    corpus: Corpus
    words: WordCounts
    training_source: DataSource
    text: TextCounts
    text_source: DataSource


def read_split_corpus(config: CompareConfig, run: Run) -> SplitCorpus:
    """Count the corpus and its held-out split, or else hold out a tenth of its records or lines.

    Raises:
        UserError: The corpus is unreadable, or has too little text.
    """
    corpus = open_configured_corpus(config, run)
    name = ", ".join(corpus.names)
    progress = run.reporter.progress
    if corpus.has_held_out_split and len(corpus.names) == 1:
        held_out = open_configured_corpus(config, run, "held_out", corpus.column)
        words, training = _count_without_copies(corpus, held_out, config, run)
        text = TextCounts(lambda: held_out.iter_blocks(progress))
        for block in held_out.iter_blocks(progress):
            text.add(block)
        sources = training, held_out.source()
    else:
        text = TextCounts(lambda: (block for _, block in _iter_split_blocks(corpus, run)))
        digests = hashlib.sha256(), hashlib.sha256()

        def iter_training_blocks() -> Iterator[str]:
            for training_block, held_out_block in _iter_split_blocks(corpus, run):
                digests[0].update(training_block.encode())
                digests[1].update(held_out_block.encode())
                text.add(held_out_block)
                yield training_block

        words = count_block_words(iter_training_blocks(), name, config, run)
        training, tested = (replace(corpus.source(), sha256=item.hexdigest()) for item in digests)
        sources = training, tested
    if not text.num_words:
        raise UserError(f"corpus {name} has too little text to hold out any", "use more text")
    run.note(f"the corpus metrics are measured on {text.num_words:,} held-out words")
    return SplitCorpus(corpus, words, sources[0], text, sources[1])


def _count_without_copies(
    corpus: Corpus, held_out: Corpus, config: CompareConfig, run: Run
) -> tuple[WordCounts, DataSource]:
    """Count the words of the records and lines that are not held out, and give their provenance."""
    name = ", ".join(corpus.names)
    progress = run.reporter.progress
    if not leaves_out_copies():
        return count_block_words(corpus.iter_blocks(progress), name, config, run), corpus.source()
    held_out_units = _iter_units(held_out.iter_blocks(progress, mark_records=True))
    positions = set(map(compute_position, held_out_units))
    digest = hashlib.sha256()

    def iter_training_blocks() -> Iterator[str]:
        units = _iter_units(corpus.iter_blocks(progress, mark_records=True))
        num_kept = num_copies = 0
        while batch := list(itertools.islice(units, UNITS_PER_BLOCK)):
            kept = [unit for unit in batch if compute_position(unit) not in positions]
            num_kept += len(kept)
            num_copies += len(batch) - len(kept)
            block = "".join(kept)
            digest.update(block.encode())
            yield block
        if num_copies and not num_kept:
            raise UserError(f"the held-out split of {name} has all its training text", COPIES_HINT)
        if num_copies:
            run.note(describe_copies(format_count(num_copies, "training text"), are_left_out=True))

    words = count_block_words(iter_training_blocks(), name, config, run)
    return words, replace(corpus.source(), sha256=digest.hexdigest())


def _iter_split_blocks(corpus: Corpus, run: Run) -> Iterator[tuple[str, str]]:
    """Yield pairs of a training block and a held-out block."""
    units = _iter_units(corpus.iter_blocks(run.reporter.progress, mark_records=True))
    is_first = True
    while batch := list(itertools.islice(units, UNITS_PER_BLOCK)):
        positions = [compute_position(unit) for unit in batch]
        is_whole_corpus = is_first and len(batch) < UNITS_PER_BLOCK
        is_first = False
        if is_whole_corpus and len(set(positions)) == 1:
            yield _hold_out_end(batch[0], len(batch))
            return
        assignment = assign_splits(
            positions, test=HELD_OUT_FRACTION, min_size=1 if is_whole_corpus else 0
        )
        for note in assignment.notes:
            run.note(note)
        training, held_out = (assignment.select(batch, split) for split in ("train", "test"))
        yield "".join(training), "".join(held_out)


def _hold_out_end(document: str, num_copies: int) -> tuple[str, str]:
    """Split the copies of the only record or line before a word near its end."""
    end = document.rfind(" ", 0, int((1 - HELD_OUT_FRACTION) * len(document)))
    if end < 0:
        return document * num_copies, ""
    return f"{document[:end]}\n" * num_copies, document[end + 1 :] * num_copies


def _iter_units(blocks: Iterable[str]) -> Iterator[str]:
    """Yield each record, which lies between two empty blocks, and each line of plain text.

    A blank line stays with the line before it.
    """
    previous = None
    for block, following in itertools.pairwise(itertools.chain(blocks, [None])):
        if block and previous == following == "":
            yield block
        elif block:
            unit = ""
            for line in io.StringIO(block, newline="\n"):
                if unit.strip() and not line.isspace():
                    yield unit
                    unit = ""
                unit += line
            if unit.strip():
                yield unit if unit.endswith("\n") else f"{unit}\n"
        previous = block
