"""Detection of a table's text and label columns from conventional column names."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.header import is_blank_cell, normalize_column_name
from mlscale.core.errors import UserError, find_closest_match

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    Cells = Sequence[Any]

TEXT_PAIR_COLUMNS = (
    ("sentence1", "sentence2"),
    ("question1", "question2"),
    ("premise", "hypothesis"),
    ("question", "sentence"),
    ("#1 String", "#2 String"),
    ("text1", "text2"),
)
TEXT_COLUMNS = (
    "text", "sentence", "derivative", "review", "content", "title", "word", "comment_text",
    "comment", "tweet", "utterance", "query", "message", "document", "abstract", "headline",
    "body", "description", "phrase",
)  # fmt: skip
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
ROW_INDEX_COLUMNS = frozenset(("", "id", "index", "idx", "unnamed0", "guid", "uid"))
"""Names of row index columns, normalized by `normalize_column_name`."""
INDICATOR_VALUES = frozenset(("0", "1", "0.0", "1.0", "-1", "True", "False"))
"""Values of multi-label indicator columns. -1 marks an unannotated example."""


class ResolvedColumns(NamedTuple):
    """The resolved text and label columns of a table.

    Attributes:
        text: Name of the text column.
        pair: Name of the second text column, if any.
        labels: One label column, or one 0/1 indicator column per label.
        sentence: Name of the sentence ID column if the table has one word per row.
        notes: Messages about the columns that were guessed.
    """

    text: str
    pair: str | None
    labels: tuple[str, ...]
    sentence: str | None = None
    notes: tuple[str, ...] = ()

    def get_roles(self, names: Sequence[str]) -> dict[str, str]:
        """Return the role of each named column of the table, or "unused"."""
        roles = {self.text: "text", self.pair: "pair", self.sentence: "sentence"}
        roles |= dict.fromkeys(self.labels, "label")
        return {name: roles.get(name, "unused") for name in names if name}


@dataclass(frozen=True, slots=True)
class ColumnSelection:
    """Column names given by the user. None means that the column is detected.

    Attributes:
        text: Name of the text column.
        pair: Name of the second text column.
        label: Name of the label column, or comma-separated names of 0/1 indicator columns.
    """

    text: str | None = None
    pair: str | None = None
    label: str | None = None

    def resolve(self, names: Sequence[str], where: str, sample: Sequence[Cells]) -> ResolvedColumns:
        """Resolve the text and label columns from a table's header and sample rows.

        Raises:
            UserError: A named column is missing, or a column cannot be detected.
        """
        text, pair = (
            _find_named_column(flag, name, names, where) if name is not None else None
            for flag, name in (("text", self.text), ("pair", self.pair))
        )
        labels = self._labels(names, where)
        tagging_columns = _detect_tagging_columns(names, sample, text, labels)
        if tagging_columns is not None:
            return tagging_columns
        if text is None and pair is None:
            pairs = [
                (_match_column((first,), names), _match_column((second,), names))
                for first, second in TEXT_PAIR_COLUMNS
            ]
            text, pair = next(
                (candidate for candidate in pairs if None not in candidate), (None, None)
            )
        text = text or _match_column(
            TEXT_COLUMNS, [column for column in names if column not in labels]
        )
        rest = [column for column in names if column not in (text, pair)]
        labels = labels or tuple(filter(None, [_match_column(LABEL_COLUMNS, rest)]))
        # Without conventional names, choose by elimination.
        notes: tuple[str, ...] = ()
        if text is not None and not labels:
            labels = _guess_label_columns(names, rest, sample)
            notes = _note_guessed_columns("label", labels)
        elif text is None and labels:
            others = [
                column
                for column in rest
                if column not in labels and normalize_column_name(column) not in ROW_INDEX_COLUMNS
            ]
            text = others[0] if len(others) == 1 else None
            notes = _note_guessed_columns("text", others)
        if text is None or not labels:
            missing = "text" if text is None else "label"
            raise UserError(
                f"{where}: cannot detect the {missing} column",
                f"choose one with --{missing}: {_format_names(names)}",
            )
        return ResolvedColumns(text, pair, labels, notes=notes)

    def _labels(self, names: Sequence[str], where: str) -> tuple[str, ...]:
        """Return the label columns that the user named."""
        if self.label is None:
            return ()
        requested = [name.strip() for name in self.label.split(",")]
        if self.label not in names and len(requested) > 1:
            return tuple(_find_named_column("label", name, names, where) for name in requested)
        return (_find_named_column("label", self.label, names, where),)


def _find_named_column(flag: str, name: str, names: Sequence[str], where: str) -> str:
    """Return the column that the user named, ignoring case if there is no exact match."""
    column = name if name in names else _match_column((name,), names)
    if column is None:
        close = find_closest_match(name, names)
        raise UserError(
            f"{where} has no column {name!r}",
            f"did you mean --{flag} {close!r}?" if close else f"columns: {_format_names(names)}",
        )
    return column


def _detect_tagging_columns(
    names: Sequence[str], sample: Sequence[Cells], text: str | None, labels: tuple[str, ...]
) -> ResolvedColumns | None:
    """Detect the word and tag columns of a tagging table: list columns, or one word per row."""
    lists = [
        name for index, name in enumerate(names) if _column_has_type(sample, index, (list, tuple))
    ]
    tokens = (
        text
        if text in lists
        else _match_column(TOKEN_LIST_COLUMNS, lists)
        if text is None
        else None
    )
    if tokens is not None:
        tags = labels or tuple(
            filter(
                None,
                [_match_column(TAG_LIST_COLUMNS, [column for column in lists if column != tokens])],
            )
        )
        return ResolvedColumns(tokens, None, tags) if tags else None
    word = text or _match_column(WORD_COLUMNS, names)
    sentence = next(
        (column for column in names if column.strip().lower() in SENTENCE_ID_COLUMNS), None
    )
    tag = labels or tuple(filter(None, [_match_column(WORD_TAG_COLUMNS, names)]))
    if word is None or sentence is None or not tag or word == sentence:
        return None
    return ResolvedColumns(word, None, tag, sentence)


def _column_has_type(sample: Sequence[Cells], index: int, types: type | tuple[type, ...]) -> bool:
    """Return whether a column has non-null sample cells, all of the given types."""
    cells = [row[index] for row in sample if row[index] is not None]
    return bool(cells) and all(isinstance(cell, types) for cell in cells)


def _guess_label_columns(
    names: Sequence[str], rest: Sequence[str], sample: Sequence[Cells]
) -> tuple[str, ...]:
    """Guess the label columns: several 0/1 indicator columns, or the only remaining column."""
    rest = [column for column in rest if normalize_column_name(column) not in ROW_INDEX_COLUMNS]
    indicator_columns = [
        name
        for name in rest
        if {
            str(row[names.index(name)]).strip()
            for row in sample
            if not is_blank_cell(row[names.index(name)])
        }
        <= INDICATOR_VALUES
    ]
    if len(indicator_columns) > 1:
        return tuple(indicator_columns)
    return tuple(rest) if len(rest) == 1 else ()


def _note_guessed_columns(what: str, names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        return ()
    return (f"reading {what}s from {_format_names(names)}; use --{what} to choose another column",)


def _match_column(wanted: Collection[str], names: Sequence[str]) -> str | None:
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
