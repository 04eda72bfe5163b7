"""Detection of a table's text and label columns for every command that reads one."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.conversations import find_record_columns
from mlscale.core.data.header import normalize_column_name
from mlscale.core.data.hub import parse_dataset_spec
from mlscale.core.data.labeled.cells import (
    are_aligned_lists,
    are_indicators,
    are_lists,
    are_words_of_sentences,
    count_text_chars,
    has_prose,
    resemble_labels,
)
from mlscale.core.errors import UserError, find_closest_match

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    Cells = Sequence[Any]
    CellsByColumn = Mapping[str, Cells]

LEGACY_PAIR_COLUMNS = (
    ("sentence1", "sentence2"),
    ("question1", "question2"),
    ("premise", "hypothesis"),
    ("question", "sentence"),
    ("#1 String", "#2 String"),
    ("text1", "text2"),
)
TEXT_PAIR_COLUMNS = (("text", "text_pair"), ("text_a", "text_b"), *LEGACY_PAIR_COLUMNS)
LEGACY_TEXT_COLUMNS = (
    "text", "sentence", "derivative", "review", "content", "title", "word", "comment_text",
    "comment", "tweet", "utterance", "query", "message", "document", "abstract", "headline",
    "body", "description", "phrase",
)  # fmt: skip
TEXT_COLUMNS = (*LEGACY_TEXT_COLUMNS, "passage", "article")
HEADING_COLUMNS = ("title", "headline")
"""Text columns that usually accompany a longer one, which may have any name."""
LABEL_COLUMNS = (
    "label", "gold_label", "is_duplicate", "Quality", "labels", "class", "category", "score",
    "sentiment", "target", "topic", "intent", "emotion", "genre", "polarity", "stars", "rating",
)  # fmt: skip
TOKEN_LIST_COLUMNS = ("tokens", "words")
TAG_LIST_COLUMNS = ("ner_tags", "tags", "labels", "pos_tags", "upos", "label")
"""Conventional names of the tag column in tables whose texts are lists of words."""
WORD_COLUMNS, WORD_TAG_COLUMNS = ("word", "token"), ("tag", "ner_tag", "ner", "label", "pos")
SENTENCE_ID_COLUMNS = ("sentence #", "sentence_id", "sentence_number", "sentence_idx", "sent_id")
"""Conventional names of the sentence ID column in tables with one word per row."""
KNOWN_COLUMN_NAMES = frozenset(
    (
        *TEXT_COLUMNS,
        *LABEL_COLUMNS,
        *TOKEN_LIST_COLUMNS,
        *TAG_LIST_COLUMNS,
        *WORD_TAG_COLUMNS,
        *WORD_COLUMNS,
        *SENTENCE_ID_COLUMNS,
        *sum(TEXT_PAIR_COLUMNS, ()),
    )
)
"""Column names that identify a row as a header."""
NORMALIZED_KNOWN_COLUMNS = frozenset(map(normalize_column_name, KNOWN_COLUMN_NAMES))
ROW_INDEX_COLUMNS = frozenset(("", "id", "index", "idx", "unnamed0", "guid", "uid"))
"""Names of row index columns, normalized by `normalize_column_name`."""
METADATA_PATTERN = re.compile(
    r"(.*[ _])?(source|url|meta(data)?|date|time(stamp)?|year|split|file(name)?|path|page|license"
    r"|count|len(gth)?|size|offset)|(n|num)[ _].*"
    r"|(?!label|class|categ|topic|intent).*[ _](id|idx|index)",
    re.IGNORECASE,
)
"""Columns that describe the documents of a corpus, and do not make it a labeled dataset."""


class ResolvedColumns(NamedTuple):
    """The resolved text and label columns of a table.

    Attributes:
        text: Name of the text column.
        pair: Name of the second text column, if any.
        labels: One label column, or one 0/1 indicator column per label.
        sentence: Name of the sentence ID column if the table has one word per row.
        notes: Messages about the columns that were guessed.
        has_word_lists: Whether each row has a list of words and a list of tags.
    """

    text: str
    pair: str | None
    labels: tuple[str, ...]
    sentence: str | None = None
    notes: tuple[str, ...] = ()
    has_word_lists: bool = False

    @property
    def texts(self) -> tuple[str, ...]:
        """The text column, and the pair column if there is one."""
        return (self.text,) if self.pair is None else (self.text, self.pair)

    def get_roles(self, names: Sequence[str]) -> dict[str, str]:
        """Return the role of each named column of the table, or "unused"."""
        roles = {self.text: "text", self.pair: "pair", self.sentence: "sentence"}
        roles |= dict.fromkeys(self.labels, "label")
        return {name: roles.get(name, "unused") for name in names if name}


@dataclass(frozen=True, slots=True)
class ColumnSelection:
    """Column names given by the user. None means that the column is detected.

    The methods take a table's column names, its name for messages, and rows from `take_sample`.

    Attributes:
        text: Name of the text column, or the comma-separated names of a pair.
        pair: Name of the second text column.
        label: Name of the label column, or comma-separated names of 0/1 indicator columns.
        preferred: Text columns to read if the table has them, e.g. those of the training split.
        version: The run's `columns_version`. Version 1 detects columns by their names only.
        is_optional: Whether the names may be meant for another table of the same command.
    """

    text: str | None = None
    pair: str | None = None
    label: str | None = None
    preferred: tuple[str, ...] = ()
    version: int = 2
    is_optional: bool = False

    def list_names(self) -> list[str]:
        """Return every name that may refer to a column, to recognize the header."""
        values = filter(None, (self.text, self.pair, self.label, *self.preferred))
        return [name for value in values for name in (value, *value.split(",")) if name]

    def for_hub(self, spec: str) -> ColumnSelection:
        """Return the selection with the text column of `hf:ID::SPLIT:COLUMN`, if it names one."""
        return replace(self, text=parse_dataset_spec(spec).column or self.text)

    def drop_missing(self, names: Sequence[str], where: str) -> tuple[ColumnSelection, list[str]]:
        """Return the selection without the optional names that a table lacks, and notes on them."""
        named = {"text": self.text, "label": self.label} if self.is_optional else {}
        missing: dict[str, Any] = {
            role: None
            for role, value in named.items()
            if value and not match_group([split_column_names(value, names)], names)
        }
        notes = [
            f"--{role}-column is not used for {where}, which has no column {named[role]!r}"
            for role in missing
        ]
        return replace(self, **missing), notes

    def resolve(self, names: Sequence[str], where: str, sample: Sequence[Cells]) -> ResolvedColumns:
        """Resolve the text and label columns. Naming the detected ones changes nothing.

        Raises:
            UserError: A named column is missing, or a column cannot be detected.
        """
        cells = _group_by_column(names, sample)
        text, pair, labels = self._find_named(names, where)
        columns = self._detect(cells, text, pair, labels)
        if self.version > 1 and (detected := self._detect(cells, None, None, ())):
            is_same_text = (text, pair) in ((None, None), (None, detected.pair), detected[:2])
            if detected.labels and is_same_text and labels in ((), detected.labels):
                columns = detected
        if columns is None or not columns.labels:
            raise make_undetected_error("text" if columns is None else "label", names, where)
        notes = [] if columns.has_word_lists else self.describe_texts(columns.texts, names)
        known_labels = (*LABEL_COLUMNS, *TAG_LIST_COLUMNS, *WORD_TAG_COLUMNS)
        if not labels and not match_column(known_labels, columns.labels):
            notes.append(_describe_guess("label", columns.labels))
        return columns._replace(notes=tuple(notes))

    def find_texts(
        self, names: Sequence[str], where: str, sample: Sequence[Cells]
    ) -> tuple[str, ...]:
        """Return the text column or pair, for a reader that needs no labels, or else ().

        Raises:
            UserError: A named column is missing.
        """
        return self._detect_texts(_group_by_column(names, sample), *self._find_named(names, where))

    def find_records(self, names: Sequence[str], sample: Sequence[Cells]) -> dict[str, str]:
        """Return the columns of conversations or completions by role, unless others are named."""
        roles = find_record_columns(names)
        cell = sample[0][names.index(roles["messages"])] if "messages" in roles and sample else None
        if isinstance(cell, str) and cell.strip() and not cell.lstrip().startswith("["):
            return {}  # a transcript
        if not self.text:
            return roles
        named = {match_column((name,), names) for name in split_column_names(self.text, names)}
        required = {roles[role] for role in roles.keys() - {"system", "tools", "context"}}
        return roles if required <= named <= set(roles.values()) else {}

    def find_labels(
        self, names: Sequence[str], sample: Sequence[Cells]
    ) -> tuple[tuple[str, ...], bool]:
        """Return any label columns, and whether they are evidently not the metadata of a corpus."""
        try:
            columns = self.resolve(names, "", sample)
        except UserError:
            label = match_column(LABEL_COLUMNS, [name for name in names if name != self.text])
            return ((label,), True) if label else ((), False)
        if (
            columns.has_word_lists
            or columns.sentence
            or match_column(LABEL_COLUMNS, columns.labels)
        ):
            return columns.labels, True
        cells = _group_by_column(names, sample)
        if not any(resemble_labels(cells[name]) for name in columns.labels):
            return (), False
        is_metadata = all(map(METADATA_PATTERN.fullmatch, columns.labels))
        return columns.labels, not is_metadata and not match_column(TEXT_COLUMNS, columns.labels)

    def describe_texts(self, texts: Sequence[str], names: Sequence[str]) -> list[str]:
        """Return a note if the text column was a guess, or if it is only one half of a pair."""
        if len(texts) > 1:
            return []
        if texts[0] in (pair := match_group(TEXT_PAIR_COLUMNS, names)):
            return [f"reading only {texts[0]}; for pairs, use --text-column {','.join(pair)}"]
        known = [name for name in names if match_column((*TEXT_COLUMNS, *WORD_COLUMNS), [name])]
        return [] if self.text or known == list(texts) else [_describe_guess("text", texts)]

    def _find_named(
        self, names: Sequence[str], where: str
    ) -> tuple[str | None, str | None, tuple[str, ...]]:
        """Return the text, pair and label columns that the user named."""
        texts = _find_named_columns("--text-column", self.text, names, where)
        pairs = texts[1:] + _find_named_columns("--pair", self.pair, names, where)
        labels = _find_named_columns("--label-column", self.label, names, where)
        if len(pairs) > 1:
            raise UserError(f"expected one or two text columns, got {', '.join(texts[:1] + pairs)}")
        if self.version > 1 and (both := set(texts + pairs).intersection(labels)):
            raise UserError(f"column {min(both)!r} cannot be both the text and the label")
        return next(iter(texts), None), next(iter(pairs), None), labels

    def _detect(
        self, cells: CellsByColumn, text: str | None, pair: str | None, labels: tuple[str, ...]
    ) -> ResolvedColumns | None:
        """Complete the named columns. Return None if there is no text column."""
        if tagging := self._detect_tagging(cells, text, labels):
            return tagging
        texts = self._detect_texts(cells, text, pair, labels)
        if not texts:
            return None
        others = [name for name in cells if name not in texts]
        labels = labels or _detect_labels(cells, others, self.version)
        if (
            self.version > 1
            and len(texts) == 1
            and labels
            and (tagging := self._detect_tagging(cells, texts[0], labels))
        ):
            return tagging
        return ResolvedColumns(texts[0], next(iter(texts[1:]), None), labels)

    def _detect_texts(
        self, cells: CellsByColumn, text: str | None, pair: str | None, labels: tuple[str, ...]
    ) -> tuple[str, ...]:
        names = [name for name in cells if name not in labels]
        if text is None:
            known = TEXT_PAIR_COLUMNS if self.version > 1 else LEGACY_PAIR_COLUMNS
            found = match_group((self.preferred, *known), names)
            if found and (pair is None or (self.version > 1 and found[1:] == (pair,))):
                return found
            names = [name for name in names if name != pair]
            label = None if labels else match_column(LABEL_COLUMNS, names)
            others = _drop_row_indices([name for name in names if name != label])
            text = _find_longest_text(cells, others) if self.version > 1 else None
            text = text or match_column(LEGACY_TEXT_COLUMNS, others)
            if text is None and len(others) == 1:
                is_text = self.version == 1 or count_text_chars(cells[others[0]])
                text = others[0] if is_text else None
        return () if text is None else tuple(filter(None, (text, pair)))

    def _detect_tagging(
        self, cells: CellsByColumn, text: str | None, labels: tuple[str, ...]
    ) -> ResolvedColumns | None:
        """Detect the word and tag columns of a tagging table: lists, or one word per row."""
        names = list(cells)
        lists = [name for name in names if are_lists(cells[name])]
        words = text or match_column(TOKEN_LIST_COLUMNS, lists or names)
        others = [name for name in (lists if words in lists else names) if name != words]
        tag = labels[0] if labels else match_column(TAG_LIST_COLUMNS, others)
        if words and tag:
            may_be_lists = self.version > 1 and match_column(TOKEN_LIST_COLUMNS, [words])
            if words in lists or (may_be_lists and are_aligned_lists(cells[words], cells[tag])):
                return ResolvedColumns(words, None, labels or (tag,), has_word_lists=True)
        word = text or match_column(WORD_COLUMNS, names)
        sentence = next((name for name in names if name.lower() in SENTENCE_ID_COLUMNS), None)
        tag = labels[0] if labels else match_column(WORD_TAG_COLUMNS, names)
        if word is None or sentence is None or tag is None or word == sentence:
            return None
        if self.version > 1 and not are_words_of_sentences(cells[word], cells[sentence]):
            return None
        return ResolvedColumns(word, None, labels or (tag,), sentence)


def get_text_columns(roles: Mapping[str, str]) -> tuple[str, ...]:
    """Return the text column and any pair column, from the result of `get_roles`."""
    return tuple(name for role in ("text", "pair") for name in roles if roles[name] == role)


def make_undetected_error(role: str, names: Sequence[str], where: str) -> UserError:
    """Create the error for a table whose "text" or "label" column cannot be detected."""
    return UserError(
        f"{where}: cannot detect the {role} column",
        f"choose one with --{role}-column: {_format_names(names)}",
    )


def split_column_names(value: str, names: Collection[str]) -> list[str]:
    """Split an option's value at commas, unless it is the name of a column."""
    parts = [part.strip() for part in value.split(",") if part.strip()]
    return [value] if value in names or not parts else parts


def _group_by_column(names: Sequence[str], sample: Sequence[Cells]) -> dict[str, Cells]:
    cells: dict[str, Cells] = {}
    for index, name in enumerate(names):
        cells.setdefault(name, [row[index] for row in sample])
    return cells


def _find_named_columns(
    flag: str, value: str | None, names: Sequence[str], where: str
) -> tuple[str, ...]:
    """Return the columns that the user named, ignoring case if there is no exact match."""
    columns = []
    for name in split_column_names(value, names) if value else ():
        column = match_column((name,), names)
        if column is None:
            close = find_closest_match(name, names)
            raise UserError(
                f"{where} has no column {name!r}",
                f"did you mean {flag} {close!r}?" if close else f"columns: {_format_names(names)}",
            )
        columns.append(column)
    return tuple(columns)


def match_group(groups: Sequence[Sequence[str]], names: Sequence[str]) -> tuple[str, ...]:
    """Return the columns of the first group of names that all match, or ()."""
    for group in filter(None, groups):
        columns = tuple(filter(None, (match_column((name,), names) for name in group)))
        if len(columns) == len(group):
            return columns
    return ()


def _find_longest_text(cells: CellsByColumn, names: Sequence[str]) -> str | None:
    """Return the longest of the columns with a conventional name, or else of those with prose."""
    sizes = {name: size for name in names if (size := count_text_chars(cells[name]))}
    candidates = [name for name in sizes if match_column(TEXT_COLUMNS, [name])]
    if all(match_column(HEADING_COLUMNS, [name]) for name in candidates):
        candidates += [name for name in sizes if has_prose(cells[name])]
    return max(candidates, key=sizes.__getitem__, default=None)


def _detect_labels(cells: CellsByColumn, names: Sequence[str], version: int) -> tuple[str, ...]:
    """Return a conventional label column, several 0/1 columns, or the only remaining column."""
    if label := match_column(LABEL_COLUMNS, names):
        return (label,)
    others = _drop_row_indices(names)
    indicators = tuple(name for name in others if are_indicators(cells[name]))
    if len(indicators) > 1:
        return indicators
    if len(others) > 1:  # a text column that is not read is no candidate
        others = [name for name in others if not match_column(TEXT_COLUMNS, [name])]
    if len(others) > 1 and version > 1:  # neither is one with an unconventional name
        candidates = [name for name in others if resemble_labels(cells[name])]
        if all(name in candidates or has_prose(cells[name]) for name in others):
            others = candidates
    return tuple(others) if len(others) == 1 else ()


def _drop_row_indices(names: Sequence[str]) -> list[str]:
    return [name for name in names if normalize_column_name(name) not in ROW_INDEX_COLUMNS]


def _describe_guess(role: str, names: Sequence[str]) -> str:
    return f"reading {role}s from {_format_names(names)}; use --{role}-column to choose another"


def match_column(wanted: Collection[str], names: Sequence[str]) -> str | None:
    """Return the column that matches the earliest candidate name, ignoring case and spacing."""
    folded = {normalize_column_name(name): name for name in reversed(names)}
    exact = next((name for name in wanted if name in names), None)
    return exact or next(
        (
            folded[normalize_column_name(name)]
            for name in wanted
            if normalize_column_name(name) in folded
        ),
        None,
    )


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
