"""Many words at once against the Unigram model of `tokenizers`, word by word."""

import random

import numpy as np
import pytest
from tokenizers.models import Unigram

from mlscale.tokenize.encoding.viterbi import MAX_WORD_BYTES, ViterbiSegmenter

KNOWN = "ab\0é▁😀"


@pytest.mark.parametrize("seed", range(6))
def test_the_pieces_are_those_of_tokenizers_also_where_scores_tie(seed):
    rng = random.Random(seed)

    def word(longest):
        return "".join(rng.choices(KNOWN + "x", [20, 20, 2, 5, 3, 2, 1], k=rng.randint(0, longest)))

    # x is known inside of pieces alone; sums of tenths tie or differ in the last bit
    texts = sorted({*KNOWN, "a\nb", *(word(6) for _ in range(200))} - {"", "x"})
    pieces = [("[UNK]", 0.0), *((text, -rng.randint(1, 6) / 10) for text in texts)]
    model, words = Unigram(pieces, 0), [word(22) for _ in range(500)]

    ids, word_of, left = ViterbiSegmenter(pieces).segment(
        "".join(f"\n{one}" for one in words).encode()
    )
    is_left = [len(one.encode()) > MAX_WORD_BYTES or "x" in one for one in words]
    assert left.tolist() == np.flatnonzero(is_left).tolist()
    assert list(zip(word_of.tolist(), ids.tolist(), strict=True)) == [
        (number, token.id)
        for number, one in enumerate(words)
        if not is_left[number]
        for token in model.tokenize(one)
    ]
