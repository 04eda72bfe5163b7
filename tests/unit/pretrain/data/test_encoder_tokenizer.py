"""An encoder's `tokenizer.json` gives the same inputs in training and in Transformers."""

import random

import numpy as np
import pytest
from encoder_exports import TEXTS, TOKENIZER_KINDS, is_supported, load_source_tokenizer
from transformers import AutoTokenizer, DataCollatorWithPadding

from mlscale.pretrain.boundaries import WordAlignment, get_boundary_method
from mlscale.pretrain.data.corpus import write_tokenized_documents
from mlscale.pretrain.data.encoder_tokenizer import build_encoder_tokenizer
from mlscale.pretrain.data.tokenizer import find_special_token_ids
from mlscale.pretrain.export import make_transformers_tokenizer, write_tokenizer
from mlscale.tokenize.encoding.reader import open_ids
from mlscale.tokenize.encoding.selection import WholeTextEncoder, make_bulk_encoder
from mlscale.tokenize.tokenizer.loading import load_tokenizer

CASES = [
    (kind, boundary)
    for kind in TOKENIZER_KINDS
    for boundary in ("marker", "space-token", "subword-index")
    if is_supported(kind, boundary)
] + [("bpe", "word-index"), ("wordpiece", "binary")]


@pytest.fixture
def build(tmp_path_factory):
    """Return a factory of a source tokenizer, its encoder tokenizer and the Transformers one."""

    def build_tokenizers(kind, boundary):
        method = get_boundary_method(boundary)
        source = load_source_tokenizer(kind, boundary, tmp_path_factory.getbasetemp() / "sources")
        tokenizer = build_encoder_tokenizer(source, method.stream)
        return source, tokenizer, make_transformers_tokenizer(tokenizer, 512, method.table)

    return build_tokenizers


@pytest.mark.parametrize(("kind", "boundary"), CASES)
def test_transformers_inputs_match_the_training_corpus(kind, boundary, build, tmp_path):
    source, tokenizer, library = build(kind, boundary)
    method, specials = get_boundary_method(boundary), find_special_token_ids(tokenizer)
    rng, parts = random.Random(0), [*"".join(TEXTS[:5]), " cold ", "water", " [SEP] ", "[UNK]"]
    texts = [*TEXTS[:6], *("".join(rng.choices(parts, k=20)) + "a" for _ in range(20))]
    documents = [" ".join(text.split()) for text in texts]
    assert not isinstance(make_bulk_encoder(tokenizer, method.stream), WholeTextEncoder)
    write_tokenized_documents(documents, tokenizer, method.stream, tmp_path)
    corpus = open_ids(tmp_path / "ids.bin")
    for index, text in enumerate(texts):
        inputs, document = library(text), corpus.document(index)
        assert inputs["input_ids"] == [specials.begin, *document.ids_W, specials.end], text
        if method.table:
            expected = method.table.get_ids(WordAlignment(document.word_W, document.in_word_W))
            assert inputs["boundary_ids"] == [0, *expected, 0], text
        if "[" not in text and "\u2581" not in text:  # the source's IDs are kept
            assert (
                document.ids_W.tolist() == source.encode(documents[index], stream=method.stream).ids
            )
    assert build_encoder_tokenizer(tokenizer, method.stream).json_text == tokenizer.json_text


@pytest.mark.parametrize(("kind", "boundary"), CASES)
def test_mask_replaces_exactly_one_token(kind, boundary, build):
    *_, library = build(kind, boundary)
    text = "the cold water, past the (river) water."
    original = library(text, return_offsets_mapping=True)
    num_tried = 0
    for index, (start, end) in enumerate(original["offset_mapping"]):
        start += text[start:end].startswith(" ")
        is_word = not (text[start - 1 : start] + text[end : end + 1]).strip(" ,.()")
        if not (text[start:end].isalpha() and end - start > 1 and is_word):
            continue
        masked = library(text[:start] + library.mask_token + text[end:])
        expected = list(original["input_ids"])
        expected[index] = library.mask_token_id
        assert masked["input_ids"] == expected
        assert masked.get("boundary_ids") == original.get("boundary_ids")
        num_tried += 1
    assert num_tried


def test_missing_special_tokens_are_appended(build):
    source, tokenizer, library = build("sentencepiece", "none")
    size = source.get_vocab_size()
    assert tokenizer.vocabulary == source.vocabulary | {"[PAD]": size, "[MASK]": size + 1}
    assert library.tokenize("cold water", "[MASK]", add_special_tokens=True) == [
        *("<s>", "cold", "water", "</s>", "[MASK]", "</s>")
    ]


def test_boundary_tokenizer_joins_masks_to_the_words_that_they_touch(build):
    *_, library = build("sentencepiece", "subword-index")
    inputs = library("a [MASK][MASK]s [MASK] read[MASK]able")
    assert inputs["boundary_ids"] == [0, 1, 1, 2, 3, 1, 1, 2, 3, 0]
    *_, library = build("bpe", "binary")
    assert library("([MASK])")["boundary_ids"] == [0, 1, 1, 1, 0]


@pytest.mark.parametrize("kind", ["bpe", "bytes", "bert"])
def test_boundary_tokenizer_gives_the_same_ids_for_every_input_form(kind, build):
    *_, library = build(kind, "word-index")
    first, second = "the U.S. mills, un[MASK]able \u4f60\u597d!", "colder (water)"
    pair, single = (library(*texts)["boundary_ids"] for texts in ((first, second), (second,)))
    assert pair == library(first)["boundary_ids"] + single[1:]
    words = first.split(), second.split()
    assert library(*words, is_split_into_words=True)["boundary_ids"] == pair
    assert library([words], is_split_into_words=True)["boundary_ids"] == [pair]
    assert library([words[1]], is_split_into_words=True)["boundary_ids"] == [single]
    assert library([(first, second), second])["boundary_ids"] == [pair, single]
    assert library([first], [second], return_tensors="np")["boundary_ids"].tolist() == [pair]
    assert library(first, truncation=True, max_length=5)["boundary_ids"] == [*pair[:4], 0]
    windows = library(first, truncation=True, max_length=6, return_overflowing_tokens=True)
    assert len(windows["boundary_ids"]) > 1
    assert [row[:2] for row in windows["boundary_ids"]] == [[0, 1]] * len(windows["input_ids"])
    padding = [0] * (len(pair) - len(single))
    for side, expected in (("right", single + padding), ("left", padding + single)):
        library.padding_side = side
        padded = library([(first, second), second], padding=True, return_tensors="pt")
        collated = DataCollatorWithPadding(library)([library(first, second), library(second)])
        for batch in (padded, collated):
            np.testing.assert_array_equal(batch["boundary_ids"], [pair, expected])


@pytest.mark.parametrize("kind", ["bpe", "bytes"])
def test_export_without_spaces_can_be_reused_with_space_tokens(kind, build, tmp_path):
    source, _, expected = build(kind, "space-token")
    for stream in ("removed", "kept"):
        (tmp_path / stream).mkdir()
        write_tokenizer(source, stream, tmp_path / stream, 512)
        source = load_tokenizer(tmp_path / stream)
    text = "cold [MASK]  water [SEP] past"
    library = AutoTokenizer.from_pretrained(tmp_path / "kept")
    assert library(text)["input_ids"] == expected(text)["input_ids"]
    assert source.spaces == "prime"
