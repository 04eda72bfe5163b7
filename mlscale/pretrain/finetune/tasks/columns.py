"""Which columns of a table hold texts and labels, by what sets that people use call them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from mlscale.core.data.header import blank, fold
from mlscale.core.errors import UserError, nearest

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    Cells = Sequence[Any]

PAIRS = (
    ("sentence1", "sentence2"),
    ("question1", "question2"),
    ("premise", "hypothesis"),
    ("question", "sentence"),
    ("#1 String", "#2 String"),
    ("text1", "text2"),
)
TEXTS = (
    "text", "sentence", "derivative", "review", "content", "title", "word", "comment_text",
    "comment", "tweet", "utterance", "query", "message", "document", "abstract", "headline",
    "body", "description", "phrase",
)  # fmt: skip
LABELS = (
    "label", "gold_label", "is_duplicate", "Quality", "labels", "class", "category", "score",
    "sentiment", "target", "topic", "intent", "emotion", "genre", "polarity", "stars", "rating",
)  # fmt: skip
TOKENS = ("tokens", "words")
TAGS = ("ner_tags", "tags", "labels", "pos_tags", "upos", "label")
"""Of texts in words, which are lists."""
WORD, WORD_TAG = ("word", "token"), ("tag", "ner_tag", "ner", "label", "pos")
SENTENCE = ("sentence #", "sentence_id", "sentence_number", "sentence_idx", "sent_id")
"""Of tables with a word a row."""
KNOWN = frozenset((*TEXTS, *LABELS, *TOKENS, *TAGS, *WORD_TAG, *WORD, *SENTENCE, *sum(PAIRS, ())))
"""Names that only a header has."""
NO_LABELS = frozenset(("", "id", "index", "idx", "unnamed0", "guid", "uid"))
"""Columns that number rows, as `fold` writes them."""
FLAGS = frozenset(("0", "1", "0.0", "1.0", "-1", "True", "False"))
"""What columns hold that say of one label whether a text has it; -1 where nobody looked."""


class Found(NamedTuple):
    """Columns by what they hold.

    Args:
        text: Name of that of texts.
        pair: Of second texts, None without any.
        labels: Of labels: one, or a column of 0 and 1 for each label.
        sentence: Of what numbers sentences, where each row is a word; None elsewhere.
        notes: What was guessed.
    """

    text: str
    pair: str | None
    labels: tuple[str, ...]
    sentence: str | None = None
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Columns:
    """Names of columns; None for those to be found out.

    Args:
        text: Of texts.
        pair: Of second texts.
        label: Of labels; several, with commas between, where each has a column of 0 and 1.
    """

    text: str | None = None
    pair: str | None = None
    label: str | None = None

    def found_in(self, names: Sequence[str], where: str, sample: Sequence[Cells]) -> Found:
        """Return which columns hold what.

        Raises:
            UserError: One that was named is missing, or none can be found.
        """
        text, pair = (
            _named(flag, name, names, where) if name is not None else None
            for flag, name in (("text", self.text), ("pair", self.pair))
        )
        labels = self._labels(names, where)
        of_words = _of_words(names, sample, text, labels)
        if of_words is not None:
            return of_words
        if text is None and pair is None:
            pairs = [(_first((one,), names), _first((two,), names)) for one, two in PAIRS]
            text, pair = next((one for one in pairs if None not in one), (None, None))
        text = text or _first(TEXTS, [one for one in names if one not in labels])
        rest = [one for one in names if one not in (text, pair)]
        labels = labels or tuple(filter(None, [_first(LABELS, rest)]))
        # Names that are not known: what is left over decides.
        notes: tuple[str, ...] = ()
        if text is not None and not labels:
            labels = _left_over(names, rest, sample)
            notes = _guessed("label", labels)
        elif text is None and labels:
            others = [one for one in rest if one not in labels and fold(one) not in NO_LABELS]
            text = others[0] if len(others) == 1 else None
            notes = _guessed("text", others)
        if text is None or not labels:
            missing = "text" if text is None else "label"
            raise UserError(
                f"{where}: which column holds the {missing}s?",
                f"name one with --{missing}: {_few(names)}",
            )
        return Found(text, pair, labels, notes=notes)

    def _labels(self, names: Sequence[str], where: str) -> tuple[str, ...]:
        """Return the columns of labels that were named."""
        if self.label is None:
            return ()
        several = [one.strip() for one in self.label.split(",")]
        if self.label not in names and len(several) > 1:
            return tuple(_named("label", one, names, where) for one in several)
        return (_named("label", self.label, names, where),)


def _named(flag: str, name: str, names: Sequence[str], where: str) -> str:
    """Return the column that was asked for, also where its case is another."""
    found = name if name in names else _first((name,), names)
    if found is None:
        close = nearest(name, names)
        raise UserError(
            f"{where} has no column {name!r}",
            f"did you mean --{flag} {close!r}?" if close else f"columns: {_few(names)}",
        )
    return found


def _of_words(
    names: Sequence[str], sample: Sequence[Cells], text: str | None, labels: tuple[str, ...]
) -> Found | None:
    """Return the columns of words and their tags: both lists, or a word in each row."""
    lists = [name for place, name in enumerate(names) if _has(sample, place, (list, tuple))]
    tokens = text if text in lists else _first(TOKENS, lists) if text is None else None
    if tokens is not None:
        tags = labels or tuple(
            filter(None, [_first(TAGS, [one for one in lists if one != tokens])])
        )
        return Found(tokens, None, tags) if tags else None
    word = text or _first(WORD, names)
    sentence = next((one for one in names if one.strip().lower() in SENTENCE), None)
    tag = labels or tuple(filter(None, [_first(WORD_TAG, names)]))
    if word is None or sentence is None or not tag or word == sentence:
        return None
    return Found(word, None, tag, sentence)


def _has(sample: Sequence[Cells], place: int, types: type | tuple[type, ...]) -> bool:
    """Return whether all cells of a column that are there are of a type."""
    found = [row[place] for row in sample if row[place] is not None]
    return bool(found) and all(isinstance(one, types) for one in found)


def _left_over(
    names: Sequence[str], rest: Sequence[str], sample: Sequence[Cells]
) -> tuple[str, ...]:
    """Return columns of 0 and 1, else the only one that may have labels."""
    rest = [one for one in rest if fold(one) not in NO_LABELS]
    flags = [
        name
        for name in rest
        if {
            str(row[names.index(name)]).strip()
            for row in sample
            if not blank(row[names.index(name)])
        }
        <= FLAGS
    ]
    if len(flags) > 1:
        return tuple(flags)
    return tuple(rest) if len(rest) == 1 else ()


def _guessed(what: str, names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        return ()
    return (f"{what}s are taken from {_few(names)}; --{what} names another column",)


def _first(wanted: Collection[str], names: Sequence[str]) -> str | None:
    """Return the first column that is called as one wanted, in any case and spacing."""
    folded = {fold(one): one for one in reversed(names)}
    exact = next((one for one in wanted if one in names), None)
    return exact or next((folded[fold(one)] for one in wanted if fold(one) in folded), None)


def _few(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
