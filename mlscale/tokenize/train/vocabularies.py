"""Vocabulary training from word counts: pre-tokens, the alphabet and the choice of trainer."""

from __future__ import annotations

import codecs
import dataclasses
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from mlscale.core.errors import UserError
from mlscale.core.report.numbers import format_significant
from mlscale.core.runs.run import Run
from mlscale.tokenize.tokenizer.splitting import (
    CONTINUATION_PREFIX,
    WORD_START_MARKER,
    make_marker_prefix_pre_tokenizer,
)
from mlscale.tokenize.tokenizer.variants import TokenizerVariant
from mlscale.tokenize.tokenizer.vocabulary import SPECIAL_TOKENS, Vocabulary, get_byte_alphabet
from mlscale.tokenize.train.bpe import train_bpe
from mlscale.tokenize.train.code_segments import count_code_pre_tokens
from mlscale.tokenize.train.config import SENTENCEPIECE_COVERAGE
from mlscale.tokenize.train.string_counts import MEMORY_POOL
from mlscale.tokenize.train.unigram import train_unigram
from mlscale.tokenize.train.wordpiece import train_marked_wordpiece
from mlscale.tokenize.train.words import CharacterCoverage, WordCounts, compute_character_coverage

REQUIRED_WHITESPACE = (" ", "\n", "\t")
"""Whitespace included in every vocabulary that keeps spaces, even if absent from the corpus."""

PRINTABLE_ASCII = tuple(map(chr, range(0x21, 0x7F)))
"""Printable ASCII characters, which are included even if absent from the corpus."""


def train_vocabulary(
    variant: TokenizerVariant,
    words: WordCounts,
    size: int,
    alphabet: CharacterCoverage | None = None,
) -> Vocabulary:
    """Train the vocabulary of one tokenizer variant.

    Args:
        variant: The variant to train; `prime` and `removed` give the same vocabulary.
        words: Word counts of the corpus.
        size: Target vocabulary size, including special tokens.
        alphabet: Character coverage, in addition to ASCII; None uses exactly the corpus's
            characters. Ignored for byte-level variants.

    Raises:
        UserError: The alphabet is larger than the vocabulary size.
        WorkFailed: The trainer failed.
    """
    counts = count_pre_tokens(variant, words, alphabet)
    initial_alphabet = get_initial_alphabet(variant, alphabet)
    check_vocab_size(variant, counts, size, initial_alphabet)
    size -= len(variant.special_tokens)
    MEMORY_POOL.release_unused()  # the temporary memory of counting would add to the trainer's
    if variant.model == "unigram":
        vocabulary = train_unigram(counts, size, initial_alphabet)
    elif variant.marks_continuations:
        vocabulary = train_marked_wordpiece(counts, size, initial_alphabet)
    else:
        bpe = train_bpe(counts, size, initial_alphabet)
        vocabulary = bpe_to_wordpiece(bpe) if variant.model == "wordpiece" else bpe
    return _insert_special_tokens(vocabulary, variant.special_tokens)


def select_alphabet(
    variants: Sequence[TokenizerVariant],
    words: WordCounts,
    size: int,
    coverage: float | None,
    run: Run,
) -> CharacterCoverage | None:
    """Choose the characters that some vocabularies share, and note the excluded ones.

    Args:
        variants: The variants to train. If all are byte-level, the result is None.
        words: Word counts of the corpus.
        size: Target vocabulary size, including special tokens.
        coverage: The value of `--coverage`. None keeps every character if the size allows it.
        run: Receives the note.
    """
    if all(variant.byte_level for variant in variants):
        return None
    alphabet = compute_character_coverage(words, coverage or 1.0)
    if coverage is None and not all(_has_room(item, words, size, alphabet) for item in variants):
        alphabet = compute_character_coverage(words, SENTENCEPIECE_COVERAGE)
    if alphabet.excluded:
        reason = (
            f"at a character coverage of {coverage:g}"
            if coverage
            else f"because a vocabulary of {size:,} tokens has no room for every character"
        )
        run.note(
            f"the {len(alphabet.excluded):,} rarest characters "
            f"({format_significant(100 * alphabet.excluded_fraction, 2)}% of the text) will map "
            f"to the unknown token {reason}; `mlscale tokenize train --byte-level` keeps them"
        )
    return alphabet


def _has_room(
    variant: TokenizerVariant, words: WordCounts, size: int, alphabet: CharacterCoverage
) -> bool:
    size -= len(SPECIAL_TOKENS) + len(variant.special_tokens)
    # Counting pre-tokens is slow, and no character needs more than two tokens.
    others = {*PRINTABLE_ASCII, *REQUIRED_WHITESPACE, *words.whitespace, WORD_START_MARKER}
    if 2 * (alphabet.num_included + len(others)) <= size:
        return True
    counts = count_pre_tokens(variant, words, alphabet)
    return len(get_base_tokens(variant, counts, get_initial_alphabet(variant, alphabet))) <= size


def _insert_special_tokens(vocabulary: Vocabulary, tokens: Sequence[str]) -> Vocabulary:
    """Insert custom special tokens after the built-in ones.

    Raises:
        UserError: One of them is spelled like a trained token, e.g. "##s".
    """
    _check_special_tokens_are_new(tokens, vocabulary.pieces)
    at = len(SPECIAL_TOKENS)
    pieces = vocabulary.pieces
    scores = vocabulary.scores
    return dataclasses.replace(
        vocabulary,
        pieces=(*pieces[:at], *tokens, *pieces[at:]),
        scores=(*scores[:at], *(0.0 for _ in tokens), *scores[at:]) if scores else (),
    )


def _check_special_tokens_are_new(tokens: Sequence[str], regular: Collection[str]) -> None:
    for token in tokens:
        if token in regular:
            raise UserError(
                f"--special-tokens: {token!r} is also a regular token of the vocabulary",
                f"use another spelling, e.g. <{token}>",
            )


def count_pre_tokens(
    variant: TokenizerVariant, words: WordCounts, alphabet: CharacterCoverage | None = None
) -> Mapping[str, int]:
    """Count the pre-tokens that a variant's pre-tokenizer would produce from the corpus."""
    if variant.spaces == "code":
        return _convert_to_byte_level(count_code_pre_tokens(words.segments))
    counts = words.count_space_prefixed() if variant.marks_starts else words.count_plain()
    if variant.marks_continuations:
        for char in words.whitespace:
            del counts[char]
    else:
        counts.update({char: 1 for char in REQUIRED_WHITESPACE if not counts[char]})
    if variant.byte_level:
        return _convert_to_byte_level(counts)
    if alphabet is not None:
        counts = _split_at_excluded_chars(alphabet.excluded, counts)
    if variant.marks_starts:
        return _replace_spaces_with_markers(counts, variant.pre_tokenization)
    return counts


def _convert_to_byte_level(counts: Mapping[str, int]) -> dict[str, int]:
    """Spell counted words in the byte-level alphabet, in one call for all of them."""
    # The byte 0xFF does not occur in UTF-8, so it can separate the words.
    alphabet = "".join(get_byte_alphabet())
    spelled, _ = codecs.charmap_decode(b"\xff".join(map(str.encode, counts)), "strict", alphabet)
    return dict(zip(spelled.split(alphabet[0xFF]), counts.values(), strict=bool(counts)))


def get_initial_alphabet(
    variant: TokenizerVariant, alphabet: CharacterCoverage | None
) -> tuple[str, ...]:
    """Return the characters that the vocabulary includes even if the corpus lacks them."""
    if variant.byte_level:
        return get_byte_alphabet()
    return tuple(sorted({*PRINTABLE_ASCII, *alphabet.uncounted})) if alphabet else ()


def _split_at_excluded_chars(excluded: frozenset[str], counts: Counter[str]) -> Counter[str]:
    """Split counted words in place at excluded characters, as unknown ones do during encoding."""
    if not excluded:
        return counts
    pattern = re.compile(f"[{re.escape(''.join(sorted(excluded)))}]")
    for word in list(filter(pattern.search, counts)):
        count = counts.pop(word)
        for part in filter(None, pattern.split(word)):
            counts[part] += count
    return counts


def _replace_spaces_with_markers(counts: Counter[str], version: int) -> Counter[str]:
    """Replace each counted word's leading space with the word-start marker.

    A literal marker in the text is split off, as it usually is during encoding.
    """
    marked_counts: Counter[str] = Counter()
    pre_tokenizer = make_marker_prefix_pre_tokenizer(version)
    for word, count in counts.items():
        if WORD_START_MARKER in word:
            for part, _ in pre_tokenizer.pre_tokenize_str(word.replace(" ", WORD_START_MARKER)):
                marked_counts[part] += count
        else:
            marked_counts[WORD_START_MARKER + word[1:] if word[0] == " " else word] += count
    return marked_counts


def get_base_tokens(
    variant: TokenizerVariant, counts: Mapping[str, int], initial_alphabet: tuple[str, ...]
) -> set[str]:
    """Return the single-character tokens that a vocabulary needs, including "##" forms."""
    tokens = set("".join(counts)) | set(initial_alphabet)
    if variant.marks_continuations:
        inner_chars = set("".join(word[1:] for word in counts)) | set(initial_alphabet)
        tokens |= {CONTINUATION_PREFIX + char for char in inner_chars}
    return tokens


def check_vocab_size(
    variant: TokenizerVariant,
    counts: Mapping[str, int],
    size: int,
    initial_alphabet: tuple[str, ...],
) -> None:
    """Check that the vocabulary size can hold the special tokens and the alphabet.

    Raises:
        UserError: The vocabulary size is too small, or a special token is in the alphabet.
    """
    base_tokens = get_base_tokens(variant, counts, initial_alphabet)
    _check_special_tokens_are_new(variant.special_tokens, base_tokens)
    num_special = len(SPECIAL_TOKENS) + len(variant.special_tokens)
    min_size = len(base_tokens) + num_special
    if size < min_size:
        kind = "bytes" if variant.byte_level else "characters"
        raise UserError(
            f"--vocab-size {size:,} is too small for the {num_special} special tokens and "
            f"{len(base_tokens):,} {kind}",
            f"use at least {min_size:,}"
            + ("" if variant.byte_level else ", or a lower --coverage"),
        )


def bpe_to_wordpiece(bpe: Vocabulary) -> Vocabulary:
    """Convert a BPE vocabulary to marker-free WordPiece, which uses the same trainer."""
    return Vocabulary(model="wordpiece", pieces=bpe.pieces)
