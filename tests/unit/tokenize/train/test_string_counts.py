"""Tests of bulk string counting against `collections.Counter`."""

import random
from collections import Counter

from mlscale.tokenize.train import string_counts
from mlscale.tokenize.train.string_counts import StringCounts, map_in_threads


def test_string_counts_matches_counter(monkeypatch) -> None:
    monkeypatch.setattr(string_counts, "MIN_PENDING_STRINGS", 30)
    monkeypatch.setattr(string_counts, "MIN_PARTITIONED_STRINGS", 100)
    monkeypatch.setattr(string_counts, "BATCH_BYTES", 16)
    rng = random.Random(0)
    counts, expected = StringCounts(), Counter()
    assert (counts.to_dict(), counts.to_dict(3), list(counts.iter_batches())) == ({}, {}, [])
    for _ in range(8):
        block = Counter(
            "".join(rng.choices("ab\u00e9\U0001f642", k=rng.randint(1, 6))) for _ in range(40)
        )
        other = StringCounts()
        other.update(block)
        counts.merge(other)
        expected += block
    counts.update({"a": -expected.pop("a")})
    assert counts.total() == expected.total()
    assert counts.to_dict() == expected
    assert counts.to_dict(9).keys() == {text for text in expected if len(text.encode()) >= 9}

    batched = {}
    for batch in counts.iter_batches():
        ends = [*batch.start_S[1:], len(batch.code_C)]
        for start, end in zip(batch.start_S, ends, strict=True):
            text = "".join(map(chr, batch.code_C[start:end]))
            assert batch.data[batch.byte_offsets[start] : batch.byte_offsets[end]] == text.encode()
            batched[text] = batch.count_C[start]
    assert batched == expected

    counts.update({text: -count for text, count in expected.items()})
    assert (counts.to_dict(), list(counts.iter_batches())) == ({}, [])


def test_map_in_threads_keeps_order_and_reads_few_items_ahead() -> None:
    items = iter(range(100))
    results = map_in_threads(str, items)
    assert next(results) == "0"
    skipped = next(items)
    assert skipped <= string_counts.MAX_THREADS + 1
    assert list(results) == [str(item) for item in range(1, 100) if item != skipped]
