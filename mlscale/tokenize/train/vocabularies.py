"""Vocabulary training from word counts, using the trainers of Hugging Face `tokenizers`.

The trainers accept only text, so each word is repeated according to its count and separated by a
delimiter that no word contains. This yields the same vocabulary as training on the original text
with the variant's own pre-tokenizer. The repetitions are joined into texts of up to 1,000 words,
because passing single words or lists of words is more than twice as slow.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections import Counter
from typing import TYPE_CHECKING, Any

from tokenizers import Tokenizer as Backend
from tokenizers import (
    models,
    pre_tokenizers,
    trainers,
)

from mlscale.core.errors import UserError, WorkFailed
from mlscale.tokenize.tokenizer.splitting import (
    CONTINUATION_PREFIX,
    WORD_START_MARKER,
    make_marker_prefix_pre_tokenizer,
)
from mlscale.tokenize.tokenizer.vocabulary import (
    SPECIAL_TOKENS,
    UNK_TOKEN,
    Vocabulary,
    get_byte_alphabet,
    to_byte_level,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from mlscale.tokenize.tokenizer.variants import TokenizerVariant
    from mlscale.tokenize.train.words import CharacterCoverage, WordCounts

REQUIRED_WHITESPACE = (" ", "\n", "\t")
"""Whitespace included in every vocabulary that keeps spaces, even if absent from the corpus."""

PRINTABLE_ASCII = tuple(map(chr, range(0x21, 0x7F)))
"""Printable ASCII characters, which are included even if absent from the corpus."""
WORD_DELIMITER = "\0"
MAX_RESERVED_TOKENS = 2_000_000
"""Exceeds the seed vocabulary of Unigram. BPE yields at most three tokens per distinct word's
character: the character, its continuation form and a merge."""
MAX_REPEATS_PER_TEXT = 1_000
"""Maximum number of words in each text that is passed to a trainer."""
UNIGRAM_SCORE_DECIMALS = 6
"""Unigram scores are rounded to this; run-to-run noise is smaller for all but the rarest token."""
UNLEARNED_SCORE_STEP = 1e-4
"""Difference between the scores that the Unigram trainer gives to characters it did not learn."""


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
    if variant.model != "unigram":
        counts = {word: count if len(word) > 1 else 1 for word, count in counts.items()}
    initial_alphabet = get_initial_alphabet(variant, alphabet)
    check_vocab_size(variant, counts, size, initial_alphabet)
    size -= len(variant.special_tokens)
    # The trainers reserve memory for the requested size, even if the corpus cannot yield it.
    size = min(size, MAX_RESERVED_TOKENS + 3 * sum(map(len, counts)))
    if variant.model == "unigram":
        vocabulary = train_unigram(counts, size, initial_alphabet)
    elif variant.marks_continuations:
        vocabulary = train_marked_wordpiece(counts, size, initial_alphabet)
    else:
        bpe = train_bpe(counts, size, initial_alphabet)
        vocabulary = bpe_to_wordpiece(bpe) if variant.model == "wordpiece" else bpe
    return _insert_special_tokens(vocabulary, variant.special_tokens)


def _insert_special_tokens(vocabulary: Vocabulary, tokens: Sequence[str]) -> Vocabulary:
    """Insert custom special tokens after the built-in ones.

    Raises:
        UserError: One of them is spelled like a trained token, e.g. "##s".
    """
    _check_special_tokens_are_new(tokens, vocabulary.pieces)
    at, pieces, scores = len(SPECIAL_TOKENS), vocabulary.pieces, vocabulary.scores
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
    counts = words.count_space_prefixed() if variant.marks_starts else words.count_plain()
    if variant.marks_continuations:
        for char in words.whitespace:
            del counts[char]
    else:
        counts.update({char: 1 for char in REQUIRED_WHITESPACE if not counts[char]})
    if variant.byte_level:
        return {to_byte_level(word): count for word, count in counts.items()}
    if alphabet is not None:
        counts = _split_at_excluded_chars(alphabet.excluded, counts)
    if variant.marks_starts:
        return _replace_spaces_with_markers(counts, variant.pre_tokenization)
    return counts


def get_initial_alphabet(
    variant: TokenizerVariant, alphabet: CharacterCoverage | None
) -> tuple[str, ...]:
    """Return the characters that the vocabulary includes even if the corpus lacks them."""
    if variant.byte_level:
        return get_byte_alphabet()
    return PRINTABLE_ASCII if alphabet else ()


def _split_at_excluded_chars(excluded: frozenset[str], counts: Counter[str]) -> Counter[str]:
    """Split counted words at excluded characters, as unknown characters do during encoding."""
    if not excluded:
        return counts
    pattern = re.compile(f"[{re.escape(''.join(sorted(excluded)))}]")
    split_counts: Counter[str] = Counter()
    for word, count in counts.items():
        if not pattern.search(word):
            split_counts[word] += count
            continue
        for part in filter(None, pattern.split(word)):
            split_counts[part] += count
    return split_counts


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
    tokens = {char for word in counts for char in word} | set(initial_alphabet)
    if variant.marks_continuations:
        inner_chars = {char for word in counts for char in word[1:]} | set(initial_alphabet)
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


def train_bpe(words: Mapping[str, int], size: int, alphabet: Sequence[str]) -> Vocabulary:
    """Train a byte-pair encoding (BPE) vocabulary of `size` tokens from word counts.

    `alphabet` lists characters to include even if no word contains them.
    """
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=list(SPECIAL_TOKENS),
        initial_alphabet=list(alphabet),
        show_progress=False,
    )
    model = _run_trainer(models.BPE(), trainer, words)
    merges = tuple((left, right) for left, right in model["merges"])
    return Vocabulary(model="bpe", pieces=_sort_by_id(model["vocab"]), merges=merges)


def bpe_to_wordpiece(bpe: Vocabulary) -> Vocabulary:
    """Convert a BPE vocabulary to marker-free WordPiece, which uses the same trainer."""
    return Vocabulary(model="wordpiece", pieces=bpe.pieces)


def train_marked_wordpiece(
    words: Mapping[str, int], size: int, alphabet: Sequence[str]
) -> Vocabulary:
    """Train a WordPiece vocabulary with the "##" continuation prefix, deterministically.

    The trainer assigns IDs to prefixed characters in hash table order and breaks ties between
    merges by ID, so its results vary between runs. Assigning those IDs in sorted order beforehand
    fixes this.
    """
    inner_chars = sorted({char for word in words for char in word[1:]} | set(alphabet))
    fixed = [*SPECIAL_TOKENS, *(CONTINUATION_PREFIX + char for char in inner_chars)]
    trainer = trainers.WordPieceTrainer(
        vocab_size=size,
        special_tokens=fixed,
        initial_alphabet=list(alphabet),
        continuing_subword_prefix=CONTINUATION_PREFIX,
        show_progress=False,
    )
    model = _run_trainer(models.WordPiece(unk_token=UNK_TOKEN), trainer, words)
    return Vocabulary(model="wordpiece", pieces=_sort_by_id(model["vocab"]))


def train_unigram(words: Mapping[str, int], size: int, alphabet: Sequence[str]) -> Vocabulary:
    """Train a Unigram language model vocabulary, with tokens in a deterministic order.

    Raises:
        WorkFailed: The corpus likelihood became NaN.
    """
    trainer = trainers.UnigramTrainer(
        vocab_size=size,
        special_tokens=list(SPECIAL_TOKENS),
        unk_token=UNK_TOKEN,
        initial_alphabet=list(alphabet),
        show_progress=False,
    )
    model = _run_trainer(models.Unigram(), trainer, words)
    trained = {str(piece): float(score) for piece, score in model["vocab"][len(SPECIAL_TOKENS) :]}
    token_scores = {
        piece: round(score, UNIGRAM_SCORE_DECIMALS)
        for piece, score in _equalize_unlearned_scores(trained).items()
    }
    pieces = sorted(token_scores, key=lambda piece: (-token_scores[piece], piece))
    scores = (*(0.0 for _ in SPECIAL_TOKENS), *(token_scores[piece] for piece in pieces))
    return Vocabulary(model="unigram", pieces=(*SPECIAL_TOKENS, *pieces), scores=scores)


def _equalize_unlearned_scores(scores: Mapping[str, float]) -> dict[str, float]:
    """Give the lowest score to every character that the Unigram trainer did not learn.

    The trainer gives them the lowest score plus 0, 1, 2, ... steps, in hash table order.
    """
    lowest = min(scores.values())
    chars_by_step: dict[int, list[str]] = {}
    for piece, score in scores.items():
        steps = (score - lowest) / UNLEARNED_SCORE_STEP
        if len(piece) == 1 and abs(steps - round(steps)) < 1e-6:
            chars_by_step.setdefault(round(steps), []).append(piece)
    equalized, step = dict(scores), 0
    while step in chars_by_step:
        equalized |= dict.fromkeys(chars_by_step[step], lowest)
        step += 1
    return equalized


def iter_repeated_words(words: Mapping[str, int]) -> Iterator[str]:
    """Yield training texts that repeat each delimiter-terminated word according to its count."""
    for word, count in words.items():
        delimited_word = word + WORD_DELIMITER
        num_full, rest = divmod(count, MAX_REPEATS_PER_TEXT)
        for _ in range(num_full):
            yield delimited_word * MAX_REPEATS_PER_TEXT
        if rest:
            yield delimited_word * rest


def _run_trainer(model: Any, trainer: Any, words: Mapping[str, int]) -> dict[str, Any]:
    """Run a `tokenizers` trainer on word counts and return the model's JSON representation.

    Raises:
        WorkFailed: The trainer panicked.
    """
    backend = Backend(model)
    backend.pre_tokenizer = pre_tokenizers.CharDelimiterSplit(WORD_DELIMITER)
    try:
        backend.train_from_iterator(iter_repeated_words(words), trainer)
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # Rust panics have no importable class
            raise
        raise WorkFailed(
            f"the tokenizer trainer failed: {str(error).splitlines()[0]}",
            "this is usually caused by very long words: lower --max-word-chars, or use --model bpe",
        ) from None
    trained: dict[str, Any] = json.loads(backend.to_str())["model"]
    return trained


def _sort_by_id(vocabulary: Mapping[str, int]) -> tuple[str, ...]:
    return tuple(sorted(vocabulary, key=vocabulary.__getitem__))
