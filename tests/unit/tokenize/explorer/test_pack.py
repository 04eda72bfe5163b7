"""Tests of tokenizer serialization for the explorer widget."""

from __future__ import annotations

import base64
import json
import zlib
from itertools import accumulate
from typing import Any

from mlscale.tokenize.explorer.pack import build_explorer_widget, serialize_tokenizers
from mlscale.tokenize.tokenizer.loading import build_tokenizer
from mlscale.tokenize.tokenizer.splitting import CONTINUATION_PREFIX, WORD_START_MARKER
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary

EMOJI = "\U0001f600"  # two UTF-16 code units
LETTERS = ("a", "b", "c", EMOJI, " ")
MERGES = (("a", "b"), (EMOJI, "c"), ("ab", "c"), ("a", "bc"), (f"{EMOJI}c", "a"))
MERGED_TOKENS = ("ab", f"{EMOJI}c", "abc", f"{EMOJI}ca")  # two merges make "abc"
BPE_VOCAB = Vocabulary(
    model="bpe", pieces=(*SPECIAL_TOKENS, *LETTERS, "bc", *MERGED_TOKENS), merges=MERGES
)
WORDPIECE_VOCAB = Vocabulary(model="wordpiece", pieces=BPE_VOCAB.pieces)
SCORES = (-1.5, -2.000001, -2.000001, -13.25)
UNIGRAM_VOCAB = Vocabulary(
    model="unigram", pieces=(*SPECIAL_TOKENS, "a", "ab", "b", "c"), scores=(*(0.0,) * 5, *SCORES)
)


def serialize(*variants: tuple[TokenizerVariant, Vocabulary]) -> dict[str, Any]:
    return serialize_tokenizers(
        [build_tokenizer(variant, vocabulary) for variant, vocabulary in variants]
    )


def test_bpe_merges_are_serialized_as_tokens_and_split_offsets() -> None:
    (vocabulary,) = serialize((TokenizerVariant(model="bpe", spaces="prime"), BPE_VOCAB))[
        "vocabularies"
    ]
    utf16 = [piece.encode("utf-16-le") for piece in vocabulary["pieces"]]
    pairs = [
        (piece[: 2 * split].decode("utf-16-le"), piece[2 * split :].decode("utf-16-le"))
        for piece, split in zip(utf16, vocabulary["mergeOffsets"], strict=True)
    ]
    assert tuple(pairs) == MERGES
    assert {*vocabulary["alphabet"], *vocabulary["pieces"]} == {*BPE_VOCAB.pieces} - {
        *SPECIAL_TOKENS
    }


def test_marker_free_wordpiece_reuses_serialized_bpe_vocabulary() -> None:
    document = serialize(
        (TokenizerVariant(model="bpe", spaces="prime"), BPE_VOCAB),
        (TokenizerVariant(model="wordpiece", spaces="prime"), WORDPIECE_VOCAB),
        (TokenizerVariant(model="unigram", spaces="prime"), UNIGRAM_VOCAB),
        (TokenizerVariant(model="bpe", spaces="removed"), BPE_VOCAB),
    )
    assert [entry["vocabulary"] for entry in document["tokenizers"]] == [0, 0, 1, 0]
    assert len(document["vocabularies"]) == 2


def test_unigram_scores_are_delta_encoded_in_millionths() -> None:
    (vocabulary,) = serialize((TokenizerVariant(model="unigram", spaces="prime"), UNIGRAM_VOCAB))[
        "vocabularies"
    ]
    assert vocabulary["pieces"] == ["a", "ab", "b", "c"]
    assert [-total / 1e6 for total in accumulate(vocabulary["scoreDeltas"])] == list(SCORES)
    assert vocabulary["unknownScore"] == -23.25


def test_each_space_treatment_selects_its_browser_pre_tokenizer() -> None:
    marked = Vocabulary(model="wordpiece", pieces=(*SPECIAL_TOKENS, "a", f"{CONTINUATION_PREFIX}b"))
    starts = Vocabulary(model="bpe", pieces=(*SPECIAL_TOKENS, WORD_START_MARKER, "a"))
    document = serialize(
        (TokenizerVariant(model="wordpiece", spaces="default"), marked),
        (TokenizerVariant(model="bpe", spaces="default"), starts),
        (TokenizerVariant(model="bpe", spaces="default", byte_level=True), starts),
        (
            TokenizerVariant(model="bpe", spaces="prime", byte_level=True, normalize="nfkc"),
            BPE_VOCAB,
        ),
    )["tokenizers"]
    assert [entry["splitter"] for entry in document] == ["removed", "marked", "spaced", "kept"]
    assert [entry["prefix"] for entry in document] == [CONTINUATION_PREFIX, "", "", ""]
    assert [entry["normalizer"] for entry in document] == ["", "", "", "NFKC"]
    assert [entry["isByteLevel"] for entry in document] == [False, False, True, True]


def test_explorer_widget_embeds_compressed_tokenizers() -> None:
    tokenizer = build_tokenizer(TokenizerVariant(model="bpe", spaces="prime"), BPE_VOCAB)
    widget = build_explorer_widget([tokenizer], ["abc"])
    unpacked = zlib.decompress(base64.b64decode(widget.data["packed"]))
    assert json.loads(unpacked) == serialize_tokenizers([tokenizer])
    assert widget.data["examples"] == ["abc"]
