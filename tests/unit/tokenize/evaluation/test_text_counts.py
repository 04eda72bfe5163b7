"""Tests of counting words with their preceding whitespace, by position in the line."""

from __future__ import annotations

import re

from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.evaluation.token_counts import TextCounts, split_nonempty_lines

TEXTS = st.text(st.sampled_from(" \t\r\n\x0b\u2028ab.é"), max_size=40)


def test_text_counts_group_words_by_line_position() -> None:
    counts = TextCounts.from_text("a b  c\n  b b \n\n   \r\na b")
    assert counts.line_starts == {"a": 2, "  b": 1, "   ": 1}
    assert counts.line_internal == {" b": 3, "  c": 1}
    assert counts.line_ends == {" ": 1}
    assert (counts.num_words, counts.num_bytes) == (7, 6 + 6 + 3 + 3)


@given(TEXTS)
def test_text_counts_cover_every_word_and_byte(text: str) -> None:
    counts = TextCounts.from_text(text)
    lines = split_nonempty_lines(text)
    assert counts.num_words == len(text.split())
    assert counts.num_bytes == sum(len(line.encode()) for line in lines)
    firsts = [re.match(r"\s*\S*", line) for line in lines]
    assert sorted(counts.line_starts.elements()) == sorted(
        match.group() for match in firsts if match
    )


def test_text_counts_sample_lines_at_regular_intervals() -> None:
    counts = TextCounts()
    for number in range(25):
        counts.add(f"line {number}\n" + 100_000 * "x")
    assert [line for line in counts.sample if line.startswith("line")] == [
        "line 0",
        "line 10",
        "line 20",
    ]


def test_text_counts_are_independent_of_block_boundaries() -> None:
    whole, parts = TextCounts.from_text("a b\nc d\n\ne f"), TextCounts()
    for block in ("a b\n", "c d\n\n", "e f"):
        parts.add(block)
    assert (whole.line_starts, whole.line_internal, whole.line_ends) == (
        parts.line_starts,
        parts.line_internal,
        parts.line_ends,
    )
