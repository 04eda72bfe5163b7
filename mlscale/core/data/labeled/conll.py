r"""Readers of CoNLL-style files: one word and its tags per line, blank lines between sentences.

Tags are read from the last column by default. CoNLL-U files (universaldependencies.org/format.html)
default to UPOS. GermEval 2014 files default to the second-to-last column, because the last one
holds nested spans.

A line whose word is empty or a space is skipped. With four columns, these are:

    "\tNN\tB-NP\tO"    the empty first cell of a tab-separated file
    "  NN B-NP O"      a line that starts with a space and lacks a column
    "3  NN O"          the same after the number of a word

Any other line that lacks a column is an error, because the missing one could be the word.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from mlscale.core.data.labeled.base import (
    Example,
    LabeledDataset,
    make_labeled_dataset,
    normalize_split_tags,
)
from mlscale.core.data.labeled.tags import SPAN_TAG_PATTERN, join_words
from mlscale.core.data.splits import DatasetFiles, SplitName
from mlscale.core.data.text_files import read_text_file
from mlscale.core.errors import UserError, find_closest_match
from mlscale.core.inputs.decisions import decide
from mlscale.core.report.numbers import format_count

CONLL_2003_DOCUMENT_MARKER = "-DOCSTART-"
CONLL_2012_DOCUMENT_MARKER = "#begin document"
CONLLU_DOCUMENT_MARKER = "# newdoc"
CONLLU_COLUMNS = (
    "id", "form", "lemma", "upos", "xpos", "feats", "head", "deprel", "deps", "misc",
)  # fmt: skip
"""Column names of the CoNLL-U format."""
GERMEVAL_OUTER_SPAN_COLUMN = -2
"""Index of the column with the outer span tags in GermEval files."""
CONLLU_NON_WORD_ID = re.compile(r"\d+[-.]\d+")
"""CoNLL-U IDs of lines that are not words: multiword tokens ("1-2") and empty nodes ("1.1")."""
NUMBER_BEFORE_GAP = re.compile(r"\d+[ \t]{2}")


class ConllLine(NamedTuple):
    """One word line of a CoNLL file.

    Attributes:
        number: Line number in the file.
        fields: The line's columns.
    """

    number: int
    fields: list[str]


class ConllSentence(NamedTuple):
    """One sentence of a CoNLL file.

    Attributes:
        document: Identifier of its document, or "" if the file marks no documents.
        lines: Its word lines.
    """

    document: str
    lines: list[ConllLine]


def load_conll(path: Path, files: DatasetFiles, label: str | None = None) -> LabeledDataset:
    """Load a token tagging task from CoNLL-style files.

    Args:
        path: The path that the user gave.
        files: Its files, from `resolve_dataset`.
        label: The tag column, as a one-based number or a CoNLL-U column name.

    Raises:
        UserError: A file is not in a supported CoNLL format.
    """
    notes: dict[str, None] = {}  # an ordered set
    splits: dict[SplitName, Sequence[Example]] = {}
    for split_name, shards in files.shards.items():
        examples: list[Example] = []
        splits[split_name] = examples
        for index, file in enumerate(shards):
            shard, file_notes = read_conll(file, label)
            prefix = f"{index} " if len(shards) > 1 else ""  # documents are numbered per file
            examples += [replace(item, group=item.group and prefix + item.group) for item in shard]
            notes |= dict.fromkeys(file_notes)
    return make_labeled_dataset(
        files.shards["train"][0].stem,
        normalize_split_tags(splits),
        origin=path.as_posix(),
        kind="tags",
        notes=tuple(notes),
    )


def read_conll(path: Path, label: str | None = None) -> tuple[list[Example], tuple[str, ...]]:
    """Read a CoNLL file into examples grouped by document, and notes on any assumptions made.

    Raises:
        UserError: A line lacks a column, or the `label` column does not exist.
    """
    content, notes = read_text_file(path)
    sentences = _split_sentences(path, content.split("\n"))
    lines = [line for sentence in sentences for line in sentence.lines]
    if not lines:
        raise UserError(f"{path} is empty")
    word, tag = decide(
        f"the word and tag columns of {path.as_posix()}",
        lambda: _find_word_and_tag_columns(path, sentences, label),
        evidence=label,
    )
    examples = []
    num_blank = 0
    for document, sentence_lines in sentences:
        words = [
            line
            for line in sentence_lines
            if not (word and CONLLU_NON_WORD_ID.fullmatch(line.fields[0]))
        ]
        for number, fields in words:
            if len(fields) <= max(word, tag, 1) or not fields[tag]:
                raise UserError(
                    f"{path}: line {number:,} has a word without a tag",
                    "put a word, a space and its tag on each line; name table files .csv or .tsv",
                )
        kept = _skip_blank_words((line.fields[word], line.fields[tag]) for line in words)
        num_blank += len(words) - len(kept)
        if kept:
            text, tags = map(join_words, zip(*kept, strict=True))
            examples.append(Example(text, tags, group=document))
    if num_blank:
        notes += (f"{path}: skipped {format_count(num_blank, 'line')} with a tag but no word",)
    if tag == GERMEVAL_OUTER_SPAN_COLUMN:
        notes += ("nested spans are ignored; use --label-column 4 to read only the nested spans",)
    return examples, notes


def _skip_blank_words(tagged: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Return the pairs of a word and its tag without the blank words, but with the same spans."""
    kept = []
    follows_boundary = False
    for word, tag in tagged:
        if not word.strip(" "):
            follows_boundary = follows_boundary or not tag.startswith("I-")
            continue
        # The span would otherwise join the one before the blank word.
        kept.append((word, f"B{tag[1:]}" if follows_boundary and tag.startswith("I-") else tag))
        follows_boundary = False
    return kept


def _split_sentences(path: Path, lines: Sequence[str]) -> list[ConllSentence]:
    """Split the lines of a CoNLL file into sentences, dropping comments."""
    # In tab-separated files, words can contain spaces.
    word_lines = [
        line
        for line in lines
        if line.strip() and not line.startswith(("#", CONLL_2003_DOCUMENT_MARKER))
    ]
    has_tabs = all("\t" in line for line in word_lines)
    delimiter = re.compile("\t" if has_tabs else "[ \t]+")
    # A leading tab ends an empty word, unless it indents every line.
    is_indented = all(line.startswith("\t") for line in word_lines)
    indentation = " " if has_tabs and not is_indented else " \t"

    def split(line: str) -> list[str]:
        return delimiter.split(line.lstrip(indentation).rstrip(" \t\r"))

    widths = Counter(len(split(line)) for line in word_lines)
    width = max(widths, key=lambda width: (widths[width], width), default=0)
    sentences = [ConllSentence("", [])]
    for number, line in enumerate(lines, 1):
        fields = split(line)
        document, current_lines = sentences[-1]
        if not line.strip():
            sentences.append(ConllSentence(document, []))
        elif fields[0] == CONLL_2003_DOCUMENT_MARKER or line.startswith(CONLLU_DOCUMENT_MARKER):
            sentences.append(ConllSentence(f"document at line {number}", []))
        elif line.startswith(CONLL_2012_DOCUMENT_MARKER):
            raise UserError(
                f"{path} uses CoNLL-2012 bracketed spans, which are not supported",
                "convert it to one word, a space and its tag per line",
            )
        elif not current_lines and _is_comment(line, len(fields), width):
            continue
        else:
            if len(fields) < width:
                fields = _restore_empty_fields(f"{path}: line {number:,}", line, fields, width)
            current_lines.append(ConllLine(number, fields))
    return [sentence for sentence in sentences if sentence.lines]


def _restore_empty_fields(where: str, line: str, fields: list[str], width: int) -> list[str]:
    """Return the `width` fields of a short line, whose whitespace shows which ones are empty."""
    empty = [""] * (width - len(fields))
    if line.count("\t") >= width - 1 and line.rstrip(" \r").endswith("\t"):
        return [*fields, *empty]
    if line.startswith((" ", "\t")):
        return [*empty, *fields]
    if NUMBER_BEFORE_GAP.match(line) and len(fields) > 1:
        return [fields[0], *empty, *fields[1:]]
    if len(fields) == 1:
        return [*fields, *empty]
    raise UserError(
        f"{where} has {len(fields)} columns, but most lines have {width}",
        "give every line the same columns, with _ for a missing value",
    )


def _is_comment(line: str, num_fields: int, common_width: int) -> bool:
    """Return whether a line before a sentence is a comment and not a word starting with "#"."""
    return line.startswith("#") and (num_fields != common_width or "=" in line)


def _find_word_and_tag_columns(
    path: Path, sentences: Sequence[ConllSentence], label: str | None
) -> tuple[int, int]:
    """Return the indices of the word column and the tag column of a CoNLL file."""
    lines = [line for sentence in sentences for line in sentence.lines]
    width = min(len(line.fields) for line in lines)
    is_numbered = width > 2 and all(_is_numbered(sentence.lines) for sentence in sentences)
    word = int(is_numbered)
    is_universal = is_numbered and width == len(CONLLU_COLUMNS)
    if label is not None:
        names = CONLLU_COLUMNS if is_universal else tuple(str(index + 1) for index in range(width))
        if label.lower() in names:
            return word, names.index(label.lower())
        if label.isdecimal() and 0 < int(label) <= width:
            return word, int(label) - 1
        close = find_closest_match(label.lower(), names)
        raise UserError(
            f"{path} has no column {label!r}",
            f"did you mean --label-column {close}?" if close else f"columns: {', '.join(names)}",
        )
    if is_universal:
        return word, CONLLU_COLUMNS.index("upos")
    have_spans = all(
        tag == "O" or SPAN_TAG_PATTERN.fullmatch(tag) for line in lines for tag in line.fields[-2:]
    )
    return word, GERMEVAL_OUTER_SPAN_COLUMN if is_numbered and width == 4 and have_spans else -1


def _is_numbered(lines: Sequence[ConllLine]) -> bool:
    """Return whether the first column numbers a sentence's words consecutively from 1."""
    numbers = [line.fields[0] for line in lines if not CONLLU_NON_WORD_ID.fullmatch(line.fields[0])]
    return numbers == [str(index + 1) for index in range(len(numbers))]
