"""Tests of vectorized Viterbi segmentation against the Unigram model of `tokenizers`."""

import random

import numpy as np
import pytest
from tokenizers.models import Unigram

from mlscale.tokenize.encoding.viterbi import MAX_WORD_BYTES, ViterbiSegmenter

KNOWN = "ab\0é▁😀"


@pytest.mark.parametrize("seed", range(6))
def test_viterbi_segmenter_matches_tokenizers_including_ties(seed):
    rng = random.Random(seed)

    def word(longest):
        return "".join(rng.choices(KNOWN + "x", [20, 20, 2, 5, 3, 2, 1], k=rng.randint(0, longest)))

    # "x" occurs only inside longer tokens. Sums of tenths tie or differ only in the last bit.
    texts = sorted({*KNOWN, "a\nb", *(word(6) for _ in range(200))} - {"", "x"})
    pieces = [("[UNK]", 0.0), *((text, -rng.randint(1, 6) / 10) for text in texts)]
    model, words = Unigram(pieces, 0), [word(22) for _ in range(500)]

    ids, word_of, skipped = ViterbiSegmenter(pieces).segment(
        "".join(f"\n{sample}" for sample in words).encode()
    )
    is_skipped = [len(sample.encode()) > MAX_WORD_BYTES or "x" in sample for sample in words]
    assert skipped.tolist() == np.flatnonzero(is_skipped).tolist()
    assert list(zip(word_of.tolist(), ids.tolist(), strict=True)) == [
        (number, token.id)
        for number, sample in enumerate(words)
        if not is_skipped[number]
        for token in model.tokenize(sample)
    ]
