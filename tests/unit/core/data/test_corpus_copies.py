"""Copies of the test text are removed from a language model's training text."""

import numpy as np
import pytest

from mlscale.core.data import corpus_copies
from mlscale.core.data.corpus_copies import (
    NO_SCORES_WARNING,
    REPETITION_WARNING,
    CopyFilter,
    remove_copied_tokens,
)

TEMPLATE = "Below is an instruction that describes a task. Write a response that completes it.\n"


def make_line(seed, num_words):
    return " ".join(f"é{k}" for k in np.random.default_rng(seed).integers(10**5, size=num_words))


def apply(test, train):
    copies = CopyFilter(test)
    return [text for text, _ in copies.filter(train)], copies.describe()


@pytest.mark.parametrize("num_words", [1, 30])
@pytest.mark.parametrize("template", ["", TEMPLATE])
def test_copy_filter_leaves_out_whole_records_and_keeps_their_template(template, num_words):
    records = [template + make_line(seed, num_words) for seed in range(20)]
    test = [(f" {text}\n", True) for text in records[:6] * 3]
    kept, notes = apply(test, [(text, True) for text in records])
    assert kept == records[6:]
    assert "left out 6 training records" in notes[0]


@pytest.mark.parametrize("are_records", [False, True])
def test_copy_filter_removes_lines_and_keeps_the_spacing_of_the_others(are_records):
    lines = [f"\t {make_line(seed, 4)}\r\n" for seed in range(20)]
    test = [(line.strip() + "\n", are_records) for line in lines[::-3]]
    kept, _ = apply(test, [("".join(lines), False)])
    assert kept == ["".join(line for line in lines if line not in lines[::-3])]


def test_copy_filter_removes_a_rewrapped_passage():
    before, passage, after = (make_line(seed, 40) for seed in range(3))
    test = [(passage.replace(" ", "\n"), False)]
    (kept,), _ = apply(test, [(f"{before} {passage} {after}", False)])
    assert kept.split() == f"{before} {after}".split()


@pytest.mark.parametrize(
    ("are_records", "warning"), [(False, NO_SCORES_WARNING), (True, REPETITION_WARNING)]
)
def test_copy_filter_withholds_scores_only_for_repetitive_plain_text(are_records, warning):
    texts = [(f"{TEMPLATE * 2}{number}\n", are_records) for number in range(20)]
    assert apply(texts[:5], texts[5:])[1][-1] == warning


def test_remove_copied_tokens_finds_a_passage_across_chunks(monkeypatch):
    monkeypatch.setattr(corpus_copies, "TOKENS_PER_CHUNK", 128)
    train_P = np.arange(1000, dtype=np.int32)
    test_P = np.concatenate([train_P[100:148], train_P[500:547]])
    parts, notes = remove_copied_tokens(train_P, test_P, min_tokens=10)
    assert np.concatenate(parts).tolist() == [*range(100), *range(148, 1000)]
    assert "left out 48 training tokens" in notes[0]


@pytest.mark.parametrize("period", [7, 100])
def test_remove_copied_tokens_warns_of_a_text_that_only_repeats(period):
    tokens_P = np.arange(1000, dtype=np.int32) % period
    (part,), notes = remove_copied_tokens(tokens_P[:900], tokens_P[900:], min_tokens=10)
    assert (len(part), notes) == (900, [NO_SCORES_WARNING])
