"""Tags of words, the spans that they write, and how many of those are found whole.

Files write spans as IOB1 (B- only where two spans of a kind meet), IOB2, IOBES, BILOU, BMES, or the
kind of a span alone. Tasks have one way: B- begins a span, I- continues it, O is none.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from mlscale.pretrain.finetune.tasks.base import Example, PartName

LETTERS = str.maketrans("LUMW", "ESIS")
"""What the letters of BILOU, BMES and BMEWO are called in IOBES."""
WITH_LETTER = re.compile(r"[BIELUSMW](-.+)?")
NO_BREAK = "\N{NO-BREAK SPACE}"
UNSEEN = "?"
"""In place of a word of spaces alone, which would be none."""


class Span(NamedTuple):
    """Words that belong together.

    Args:
        first: Place of the first.
        last: Place of the last.
        kind: What follows the dash in their tags.
    """

    first: int
    last: int
    kind: str


def spans_of(tags: Sequence[str]) -> set[Span]:
    """Return the spans of a sentence.

    Tags are O, or a letter, a dash and a kind. B and S begin a span, E and S end it. I and E go
    on with a span of their kind, and begin one where there is none: so does the scorer of
    CoNLL-2000 and later ones.
    """
    found: set[Span] = set()
    first, last_letter, last_kind = 0, "O", ""
    for place, tag in enumerate((*tags, "O")):
        letter, _, kind = tag.partition("-")
        is_inside = last_letter != "O"
        goes_on = is_inside and kind == last_kind and letter in "IE" and last_letter in "BI"
        if is_inside and not goes_on:
            found.add(Span(first, place - 1, last_kind))
        if not goes_on:
            first = place
        last_letter, last_kind = letter, kind
    return found


def span_scores(
    true: Iterable[Sequence[str]], predicted: Iterable[Sequence[str]]
) -> dict[str, float]:
    """Return precision, recall and F1 of whole spans of the right kind, over all sentences."""
    num_true = num_predicted = num_right = 0
    for one, other in zip(true, predicted, strict=True):
        wanted, given = spans_of(one), spans_of(other)
        num_true += len(wanted)
        num_predicted += len(given)
        num_right += len(wanted & given)
    return {
        "span_f1": 2 * num_right / max(1, num_true + num_predicted),
        "span_precision": num_right / max(1, num_predicted),
        "span_recall": num_right / max(1, num_true),
    }


def have_spans(tags: Iterable[str]) -> bool:
    """Return whether tags write spans with letters: all of them, and O is among them."""
    found = set(tags)
    return "O" in found and all(map(WITH_LETTER.fullmatch, found - {"O"}))


def with_spans(tags: Sequence[Sequence[str]]) -> list[list[str]] | None:
    """Return the tags of sentences with spans written as B-, I- and O.

    Args:
        tags: Of each sentence, in any of the ways above.

    Returns:
        None where tags are of words alone, as parts of speech are.
    """
    times = Counter(tag for sentence in tags for tag in sentence)
    others = times.keys() - {"O"}
    if "O" not in times:
        return None
    if have_spans(times):
        return [_as_bio([one[0].translate(LETTERS) + one[1:] for one in own]) for own in tags]
    # Kinds without letters: "PER PER O". "O" is a part of speech too, but not the usual one.
    if times["O"] > sum(times.values()) / 2 and not any(one[1:2] == "-" for one in others):
        return [_as_bio([one if one == "O" else f"I-{one}" for one in own]) for own in tags]
    return None


def _as_bio(tags: Sequence[str]) -> list[str]:
    found = ["O"] * len(tags)
    for first, last, kind in spans_of(tags):
        ending = f"-{kind}" if kind else ""
        found[first : last + 1] = [f"B{ending}", *[f"I{ending}"] * (last - first)]
    return found


def joined(words: Iterable[str]) -> str:
    """Return words as a text; what space there is within them, as in "10 000", does not break."""
    return " ".join(NO_BREAK.join(word.split()) or UNSEEN for word in words)


def tagged(parts: Mapping[PartName, Sequence[Example]]) -> dict[PartName, Sequence[Example]]:
    """Return texts whose tags write spans as B-, I- and O, whatever way they came in.

    Args:
        parts: Texts with tags; those of parts of speech stay as they are.
    """
    examples = [one for part in parts.values() for one in part]
    tags = with_spans([one.label.split(" ") for one in examples])
    if tags is None:
        return dict(parts)
    written = iter(tags)
    return {
        part: [replace(one, label=" ".join(next(written))) for one in own]
        for part, own in parts.items()
    }
