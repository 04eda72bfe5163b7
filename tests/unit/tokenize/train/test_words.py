"""Tests that word counts in Python match the variants' own pre-tokenizers."""

from collections import Counter
from itertools import chain, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mlscale.tokenize.tokenizer.splitting import WORD_START_MARKER, split_chunk
from mlscale.tokenize.tokenizer.variants import TokenizerVariant, build_backend
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary, to_byte_level
from mlscale.tokenize.train.vocabularies import REQUIRED_WHITESPACE, count_pre_tokens
from mlscale.tokenize.train.words import WordCounts, compute_character_coverage

EDGE_CASE_CHARS = (
    "ab_9\u00e9e\u0301\u4e2d\u0e33\U0001f642\u200d\u00aa\u2160\u00b2\u00bd'-.,!#\u0120"
)
WHITESPACE_CHARS = " \t\r\x0b\x1c\x85\u00a0\u2003\u2028\u3000"
TEXTS = st.text(st.sampled_from(EDGE_CASE_CHARS + WHITESPACE_CHARS + "   \n\n"), max_size=60)
ANY = st.text(st.characters(exclude_characters="\0\u2581", exclude_categories=["Cs"]), max_size=60)


def count_words(text: str) -> WordCounts:
    words = WordCounts()
    words.add(text)
    return words


def reference_pre_token_counts(variant: TokenizerVariant, text: str) -> Counter[str]:
    """Count the pre-tokens of every line with the variant's own pipeline."""
    model = variant.model
    scores = (0.0,) * len(SPECIAL_TOKENS) if model == "unigram" else ()
    backend = build_backend(variant, Vocabulary(model=model, pieces=SPECIAL_TOKENS, scores=scores))
    counts: Counter[str] = Counter()
    for line in text.replace("\r\n", "\n").split("\n"):
        normalized = backend.normalizer.normalize_str(line) if backend.normalizer else line
        counts.update(word for word, _ in backend.pre_tokenizer.pre_tokenize_str(normalized))
    return counts


@pytest.mark.parametrize(
    ("model", "spaces", "byte_level"),
    [
        *product(["unigram"], ["default", "prime"], [False, True]),
        *product(["wordpiece"], ["default"], [False, True]),
    ],
)
@given(text=TEXTS | ANY)
def test_count_pre_tokens_matches_variant_pre_tokenizer(
    model: str, spaces: str, byte_level: bool, text: str
) -> None:
    variant = TokenizerVariant(model=model, spaces=spaces, byte_level=byte_level)  # type: ignore[arg-type]
    counted, expected = (
        Counter(count_pre_tokens(variant, count_words(text))),
        reference_pre_token_counts(variant, text),
    )
    assert not expected - counted
    required = {
        to_byte_level(char) if byte_level else char
        for char in (*REQUIRED_WHITESPACE, WORD_START_MARKER)
    }
    extra = counted - expected  # whitespace that is always included
    assert extra.keys() <= (required if model != "wordpiece" else set())
    assert set(extra.values()) <= {1}


def test_word_counts_match_reference_values() -> None:
    words = count_words("one two  two\r\n\nthree\tone, two\n")
    assert words.after_space.to_dict() == {"one": 1, "two": 3, "three": 1}
    assert words.after_other.to_dict() == {"one,": 1}
    assert words.whitespace == {" ": 4, "\t": 1}
    assert (words.num_lines, words.num_chars, words.num_chunks()) == (2, 26, 6)
    assert words.count_plain() == {"one": 2, "two": 3, "three": 1, ",": 1, " ": 4, "\t": 1}
    assert words.count_space_prefixed() == {
        " one": 1,
        " two": 3,
        " three": 1,
        "one": 1,
        ",": 1,
        " ": 1,
        "\t": 1,
    }


@given(st.lists(TEXTS, max_size=5))
def test_word_counts_are_independent_of_block_boundaries(blocks: list[str]) -> None:
    parts = WordCounts()
    for block in blocks:
        parts.merge(count_words(block + "\n"))
    whole = count_words("".join(f"{block}\n" for block in blocks))
    assert parts.count_space_prefixed() == whole.count_space_prefixed()
    assert (parts.num_lines, parts.num_chars) == (whole.num_lines, whole.num_chars)


@given(st.lists(st.text(st.sampled_from(EDGE_CASE_CHARS), min_size=1), min_size=1))
def test_count_plain_matches_split_chunk(chunks: list[str]) -> None:
    words = WordCounts()
    words.add("\n".join(chunks))
    expected = Counter(chain(*(split_chunk(chunk) for chunk in chunks)))
    assert words.count_plain() == expected


def test_drop_long_words_keeps_long_chunks_of_short_words() -> None:
    words = count_words("abcdef abc,def,ghi ab abcdef\tabcdef")
    assert words.count_plain()["abcdef"] == 3
    assert words.drop_long_words(5) == 3
    assert words.count_plain() == {"abc": 1, "def": 1, "ghi": 1, ",": 2, "ab": 1, " ": 3, "\t": 1}


def test_character_coverage_excludes_rarest_non_ascii_characters() -> None:
    words = count_words("\u00e4\u00e4\u00e4\u00e4 \u00f6\u00f6\u00f6\t\u00fc d")
    alphabet = compute_character_coverage(words, coverage=0.7)
    assert alphabet.excluded == {"\u00fc"}
    assert alphabet.excluded_fraction == pytest.approx(1 / 9)
    assert compute_character_coverage(words, coverage=1).excluded == frozenset()
    variant = TokenizerVariant(model="unigram", spaces="prime")
    counts = count_pre_tokens(variant, count_words("d\u00fc\u00fcd d\u00f6"), alphabet)
    assert counts == {"d": 2, "d\u00f6": 1, **dict.fromkeys(REQUIRED_WHITESPACE, 1)}
    assert WORD_START_MARKER not in counts


def test_split_chunk_treats_superscripts_and_fractions_as_punctuation() -> None:
    assert split_chunk("x\u00b2+\u00bd\u2074y") == ["x", "\u00b2+\u00bd\u2074", "y"]
