"""Packed tokenizers: all that the page needs is in them, and what is shared is there once."""

from __future__ import annotations

import base64
import json
import zlib
from itertools import accumulate
from typing import Any

from mlscale.tokenize.explorer.pack import build_explorer_widget, serialize_tokenizers
from mlscale.tokenize.tokenizer.loading import tokenizer_from
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, WORD_START_MARKER
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

EMOJI = "\U0001f600"  # two units of UTF-16
LETTERS = ("a", "b", "c", EMOJI, " ")
MERGES = (("a", "b"), (EMOJI, "c"), ("ab", "c"), ("a", "bc"), (f"{EMOJI}c", "a"))
MADE = ("ab", f"{EMOJI}c", "abc", f"{EMOJI}ca")  # two merges make "abc"
PAIRS = Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, *LETTERS, "bc", *MADE), merges=MERGES)
LONGEST = Vocabulary(model="wordpiece", pieces=PAIRS.pieces)
SCORES = (-1.5, -2.000001, -2.000001, -13.25)
SCORED = Vocabulary(
    model="unigram", pieces=(*SPECIAL_TOKENS, "a", "ab", "b", "c"), scores=(*(0.0,) * 5, *SCORES)
)


def packed(*variants: tuple[Variant, Vocabulary]) -> dict[str, Any]:
    return serialize_tokenizers(
        [tokenizer_from(variant, vocabulary) for variant, vocabulary in variants]
    )


def test_merges_are_pieces_and_where_to_cut_them() -> None:
    (found,) = packed((Variant(model="bpe", spaces="prime"), PAIRS))["vocabularies"]
    utf16 = [piece.encode("utf-16-le") for piece in found["pieces"]]
    pairs = [
        (piece[: 2 * cut].decode("utf-16-le"), piece[2 * cut :].decode("utf-16-le"))
        for piece, cut in zip(utf16, found["cuts"], strict=True)
    ]
    assert tuple(pairs) == MERGES
    assert {*found["letters"], *found["pieces"]} == {*PAIRS.pieces} - {*SPECIAL_TOKENS}


def test_wordpiece_without_marks_has_the_vocabulary_of_bpe() -> None:
    document = packed(
        (Variant(model="bpe", spaces="prime"), PAIRS),
        (Variant(model="wordpiece", spaces="prime"), LONGEST),
        (Variant(model="unigram", spaces="prime"), SCORED),
        (Variant(model="bpe", spaces="removed"), PAIRS),
    )
    assert [one["vocabulary"] for one in document["tokenizers"]] == [0, 0, 1, 0]
    assert len(document["vocabularies"]) == 2


def test_scores_add_up_to_millionths() -> None:
    (found,) = packed((Variant(model="unigram", spaces="prime"), SCORED))["vocabularies"]
    assert found["pieces"] == ["a", "ab", "b", "c"]
    assert [-total / 1e6 for total in accumulate(found["drops"])] == list(SCORES)
    assert found["unknownScore"] == -23.25


def test_each_treatment_of_spaces_names_its_splitter() -> None:
    marked = Vocabulary(model="wordpiece", pieces=(*SPECIAL_TOKENS, "a", f"{CONTINUATION}b"))
    starts = Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, WORD_START_MARKER, "a"))
    document = packed(
        (Variant(model="wordpiece", spaces="default"), marked),
        (Variant(model="bpe", spaces="default"), starts),
        (Variant(model="bpe", spaces="default", byte_level=True), starts),
        (Variant(model="bpe", spaces="prime", byte_level=True, normalise="nfkc"), PAIRS),
    )["tokenizers"]
    assert [one["splitter"] for one in document] == ["removed", "marked", "spaced", "kept"]
    assert [one["prefix"] for one in document] == [CONTINUATION, "", "", ""]
    assert [one["form"] for one in document] == ["", "", "", "NFKC"]
    assert [one["isOnBytes"] for one in document] == [False, False, True, True]


def test_the_widget_holds_the_same_packed() -> None:
    tokenizer = tokenizer_from(Variant(model="bpe", spaces="prime"), PAIRS)
    widget = build_explorer_widget([tokenizer], ["abc"])
    unpacked = zlib.decompress(base64.b64decode(widget.data["packed"]))
    assert json.loads(unpacked) == serialize_tokenizers([tokenizer])
    assert widget.data["examples"] == ["abc"]
