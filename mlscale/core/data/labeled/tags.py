"""Span tagging schemes, their conversion to IOB2, and span-level metrics.

Input files can use IOB1 (B- only between adjacent spans of one type), IOB2, IOBES, BILOU, BMES or
bare entity types, with the position before or after the type (B-PER, B_PER, PER-B). Tasks always
use IOB2: B- starts a span, I- continues it, and O is outside.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from mlscale.core.errors import UserError

IOBES_PREFIX_TRANSLATION = str.maketrans("LUMW", "ESIS")
"""Translation of the BILOU, BMES and BMEWO prefixes to IOBES."""
SPAN_TAG_PATTERN = re.compile(r"[BIELUSMW](-.+)?")
TYPED_TAG_PATTERNS = (
    re.compile(r"(?P<position>[BIELUSMW])[-_](?P<kind>.+)"),
    re.compile(r"(?P<kind>.+)[-_](?P<position>[BIELUSMW])"),
    re.compile(r"(?P<position>[bie])[-_](?P<kind>.+)"),
)
"""The spellings of a span tag with an entity type."""
NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
BLANK_WORD_PLACEHOLDER = "?"
"""Replaces a whitespace-only word, which would otherwise disappear."""


class TaggedSpan(NamedTuple):
    """A tagged span of words.

    Attributes:
        first: Index of the first word.
        last: Index of the last word, inclusive.
        kind: Entity type, the part of the tag after the hyphen.
    """

    first: int
    last: int
    kind: str


def extract_spans(tags: Sequence[str]) -> set[TaggedSpan]:
    """Extract the spans from a sentence's IOBES or IOB tags.

    B and S start a span, and E and S end it. I and E continue a span of their type, or start one if
    there is none, as in the CoNLL-2000 scorer and its successors.
    """
    spans: set[TaggedSpan] = set()
    first = 0
    last_prefix = "O"
    last_kind = ""
    for index, tag in enumerate((*tags, "O")):
        prefix, _, kind = tag.partition("-")
        is_inside = last_prefix != "O"
        continues = is_inside and kind == last_kind and prefix in "IE" and last_prefix in "BI"
        if is_inside and not continues:
            spans.add(TaggedSpan(first, index - 1, last_kind))
        if not continues:
            first = index
        last_prefix = prefix
        last_kind = kind
    return spans


def count_spans(true: Sequence[str], predicted: Sequence[str]) -> tuple[int, int, int]:
    """Return the numbers of exactly matching, true and predicted typed spans of a sentence."""
    true_spans = extract_spans(true)
    predicted_spans = extract_spans(predicted)
    return len(true_spans & predicted_spans), len(true_spans), len(predicted_spans)


def compute_f1(num_correct: float, num_true: float, num_predicted: float) -> float:
    """Return the harmonic mean of precision and recall, which is 0 without any span."""
    return 2 * num_correct / max(1, num_true + num_predicted)


def compute_span_metrics(
    true: Iterable[Sequence[str]], predicted: Iterable[Sequence[str]]
) -> dict[str, float]:
    """Compute micro-averaged precision, recall and F1 of exactly matching typed spans."""
    counts = [count_spans(*tags) for tags in zip(true, predicted, strict=True)]
    num_correct, num_true, num_predicted = (sum(row[index] for row in counts) for index in range(3))
    return {
        "span_f1": compute_f1(num_correct, num_true, num_predicted),
        "span_precision": num_correct / max(1, num_predicted),
        "span_recall": num_correct / max(1, num_true),
    }


def are_span_tags(tags: Iterable[str]) -> bool:
    """Return whether the tags include O and all others have a span prefix such as B- or I-."""
    distinct = set(tags)
    return "O" in distinct and all(map(SPAN_TAG_PATTERN.fullmatch, distinct - {"O"}))


def convert_to_iob2(tags: Sequence[Sequence[str]]) -> list[list[str]] | None:
    """Convert the tags of each sentence to IOB2, or return None if they do not mark spans.

    Part-of-speech tags, for example, do not mark spans.

    Raises:
        UserError: Most tags mark spans, but one does not.
    """
    counts = Counter(tag for sentence in tags for tag in sentence)
    if (spellings := find_span_spellings(counts)) is None:
        return None
    if odd := next((tag for tag in counts if tag not in spellings), None):
        raise UserError(
            f"the tag {odd!r} ({counts[odd]:,} of {counts.total():,} words) is not a span tag like "
            f"{next(tag for tag in spellings if tag != 'O')!r}",
            "give it the same form as the others, or replace it with O",
        )
    return [sentence_to_iob2([spellings[tag] for tag in sentence]) for sentence in tags]


def find_span_spellings(counts: Counter[str]) -> dict[str, str] | None:
    """Return the IOBES spelling of O and of each span tag, or None unless most tags are such."""
    if "O" not in counts:
        return None
    others = Counter({tag: count for tag, count in counts.items() if tag != "O"})
    candidates = [
        {
            tag: f"{match['position'].upper()}-{match['kind']}"
            for tag in others
            if (match := pattern.fullmatch(tag))
        }
        for pattern in TYPED_TAG_PATTERNS
    ]
    spelled = max(candidates, key=lambda spelled: sum(others[tag] for tag in spelled))
    if are_span_tags(counts):
        spelled = {tag: tag for tag in others}
    elif sum(others[tag] for tag in spelled) <= others.total() / 2:
        # Bare entity types, e.g. "PER PER O". As a part of speech, O is not the majority.
        if counts["O"] <= counts.total() / 2 or any(tag[1:2] == "-" for tag in others):
            return None
        spelled = {tag: f"I-{tag}" for tag in others}
    return {"O": "O"} | {
        tag: text[0].translate(IOBES_PREFIX_TRANSLATION) + text[1:] for tag, text in spelled.items()
    }


def sentence_to_iob2(tags: Sequence[str]) -> list[str]:
    """Convert the IOBES or IOB tags of a sentence to IOB2."""
    converted = ["O"] * len(tags)
    for first, last, kind in extract_spans(tags):
        suffix = f"-{kind}" if kind else ""
        converted[first : last + 1] = [f"B{suffix}", *[f"I{suffix}"] * (last - first)]
    return converted


def join_words(words: Iterable[str]) -> str:
    """Join words with spaces, making spaces within a word (e.g. "10 000") non-breaking."""
    return " ".join(NO_BREAK_SPACE.join(word.split()) or BLANK_WORD_PLACEHOLDER for word in words)
