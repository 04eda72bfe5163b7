"""Words with tags, a word a line and a blank line between sentences: the forms of CoNLL and others.

The last column has the tags. In CoNLL-U (universaldependencies.org/format.html) they are the parts
of speech (UPOS) unless another column is named; in GermEval 2014's files, whose last column has
spans within spans, those of the column before.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from mlscale.core.data.text_files import read_text
from mlscale.core.errors import UserError, nearest
from mlscale.pretrain.finetune.tasks.base import Example, make_task
from mlscale.pretrain.finetune.tasks.files import parts_at
from mlscale.pretrain.finetune.tasks.tags import WITH_LETTER, joined, tagged

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from mlscale.pretrain.finetune.tasks.base import PartName, Task

DOCUMENT, DOCUMENT_2012, NEW_DOCUMENT = "-DOCSTART-", "#begin document", "# newdoc"
UNIVERSAL = (
    "id", "form", "lemma", "upos", "xpos", "feats", "head", "deprel", "deps", "misc",
)  # fmt: skip
"""Columns of CoNLL-U."""
OUTER = -2
"""Column of the tags of outer spans in GermEval's files."""
NO_WORD = re.compile(r"\d+[-.]\d+")
"""Numbers of what is no word of its own in CoNLL-U: "1-2" is written as one, "1.1" not at all."""


class Line(NamedTuple):
    """A word with what its file says of it.

    Args:
        number: Of the line.
        fields: Its columns.
    """

    number: int
    fields: list[str]


class Sentence(NamedTuple):
    """Words that belong together.

    Args:
        document: That they are from, "" where the file does not say.
        lines: The words.
    """

    document: str
    lines: list[Line]


def load_conll(path: Path, name: str | None = None, label: str | None = None) -> Task:
    """Return the task of telling a tag of each word.

    Args:
        path: As `parts_at` takes it.
        name: Of the task; that of the file when None.
        label: Column of the tags: its number from 1 on, or its name in CoNLL-U.

    Raises:
        UserError: A file is of another form.
    """
    files = parts_at(path)
    notes: dict[str, None] = {}  # each once
    parts: dict[PartName, Sequence[Example]] = {}
    for part, file in files.items():
        parts[part], assumed = read_conll(file, label)
        notes |= dict.fromkeys(assumed)
    return make_task(
        name or files["train"].stem,
        tagged(parts),
        origin=str(path),
        kind="tags",
        notes=tuple(notes),
    )


def read_conll(path: Path, label: str | None = None) -> tuple[list[Example], tuple[str, ...]]:
    """Return the sentences of a file and what was assumed; those of one document are a group.

    Args:
        path: Of the file.
        label: See `load_conll`.

    Raises:
        UserError: A word has no tag, or there is no such column.
    """
    content, notes = read_text(path)
    sentences = _sentences(path, content.split("\n"))
    lines = [line for one in sentences for line in one.lines]
    if not lines:
        raise UserError(f"{path} is empty")
    word, tag = _places(path, sentences, label)
    found = []
    for document, own in sentences:
        words = [one for one in own if not (word and NO_WORD.fullmatch(one.fields[0]))]
        for number, fields in words:
            if len(fields) <= max(word, tag, 1):
                raise UserError(
                    f"{path}: line {number:,} has a word without a tag",
                    "a word, a space and its tag make a line; tables end in .csv or .tsv",
                )
        text = joined(one.fields[word] for one in words)
        found.append(Example(text, joined(one.fields[tag] for one in words), group=document))
    if tag == OUTER:
        notes += ("spans within spans are left out; --label 4 has them alone",)
    return found, notes


def _sentences(path: Path, lines: Sequence[str]) -> list[Sentence]:
    """Return the sentences of a file without its comments."""
    # Words may have spaces in them where tabs are between columns.
    plain = [one for one in lines if one.strip() and not one.startswith(("#", DOCUMENT))]
    columns = re.compile("\t" if all("\t" in one for one in plain) else "[ \t]+")
    usual = Counter(len(columns.split(one.strip(" \t\r"))) for one in plain).most_common(1)
    found = [Sentence("", [])]
    for number, line in enumerate(lines, 1):
        fields = columns.split(line.strip(" \t\r"))
        document, begun = found[-1]
        if not line.strip():
            found.append(Sentence(document, []))
        elif fields[0] == DOCUMENT or line.startswith(NEW_DOCUMENT):
            found.append(Sentence(f"document at line {number}", []))
        elif line.startswith(DOCUMENT_2012):
            raise UserError(
                f"{path} has spans in brackets, as CoNLL-2012, which are not read",
                "a word, a space and its tag make a line",
            )
        elif not begun and _is_comment(line, len(fields), usual[0][0] if usual else 0):
            continue
        else:
            begun.append(Line(number, fields))
    return [one for one in found if one.lines]


def _is_comment(line: str, num_fields: int, usual: int) -> bool:
    """Return whether a line before a sentence is about it; a word may begin with # as well."""
    return line.startswith("#") and (num_fields != usual or "=" in line)


def _places(path: Path, sentences: Sequence[Sentence], label: str | None) -> tuple[int, int]:
    """Return which columns have words and tags."""
    lines = [line for one in sentences for line in one.lines]
    width = min(len(one.fields) for one in lines)
    is_numbered = width > 2 and all(_is_numbered(one.lines) for one in sentences)
    word = int(is_numbered)
    is_universal = is_numbered and width == len(UNIVERSAL)
    if label is not None:
        names = UNIVERSAL if is_universal else tuple(str(one + 1) for one in range(width))
        if label.lower() in names:
            return word, names.index(label.lower())
        if label.isdecimal() and 0 < int(label) <= width:
            return word, int(label) - 1
        close = nearest(label.lower(), names)
        raise UserError(
            f"{path} has no column {label!r}",
            f"did you mean --label {close}?" if close else f"columns: {', '.join(names)}",
        )
    if is_universal:
        return word, UNIVERSAL.index("upos")
    have_spans = all(
        one == "O" or WITH_LETTER.fullmatch(one) for line in lines for one in line.fields[-2:]
    )
    return word, OUTER if is_numbered and width == 4 and have_spans else -1


def _is_numbered(lines: Sequence[Line]) -> bool:
    """Return whether the words of a sentence are counted in the first column."""
    numbers = [one.fields[0] for one in lines if not NO_WORD.fullmatch(one.fields[0])]
    return numbers == [str(one + 1) for one in range(len(numbers))]
