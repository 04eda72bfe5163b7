"""From counted words to the vocabulary of any variant, by the trainers of `tokenizers`.

A trainer takes text only, so each word is given as often as it occurs, behind a pre-tokenizer that
does no more than cut at a character no word contains. That trains the same vocabulary as the text
itself behind the variant's own pre-tokenizer.
"""

from __future__ import annotations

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
from mlscale.tokenize.tokenizer.splitting import CONTINUATION, MARKER, marked
from mlscale.tokenize.tokenizer.vocabulary import SPECIALS, UNKNOWN, Vocabulary, letters, to_letters

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from mlscale.tokenize.tokenizer.variants import Variant
    from mlscale.tokenize.train.words import Alphabet, Words

ALWAYS = (" ", "\n", "\t")
"""Whitespace that every vocabulary with spaces has, whether the corpus has it or not."""

ASCII = tuple(map(chr, range(0x21, 0x7F)))
"""What else is on every keyboard, and no text's business to leave out."""
END = "\0"
AT_ONCE = 1_000
SCORE_DECIMALS = 6
"""Trainings of one text differ by less in all but the rarest piece."""


def train_vocabulary(
    variant: Variant, words: Words, size: int, alphabet: Alphabet | None = None
) -> Vocabulary:
    """Return the vocabulary of one variant.

    Args:
        variant: What it is for; `prime` and `removed` have the same.
        words: What the corpus holds.
        size: Pieces wanted, the special tokens among them.
        alphabet: Characters that are pieces beside those of ASCII; None for all that the corpus has
            and no others. Bytes take no notice of it.

    Raises:
        UserError: The alphabet alone is larger than the vocabulary.
        WorkFailed: The trainer gave up.
    """
    counts = counts_for(variant, words, alphabet)
    if variant.model != "unigram":
        counts = {word: count if len(word) > 1 else 1 for word, count in counts.items()}
    always = always_in(variant, alphabet)
    check_size(variant, counts, size, always)
    if variant.model == "unigram":
        return train_unigram(counts, size, always)
    if variant.marks_continuations:
        return train_marked_wordpiece(counts, size, always)
    bpe = train_bpe(counts, size, always)
    return as_wordpiece(bpe) if variant.model == "wordpiece" else bpe


def counts_for(
    variant: Variant, words: Words, alphabet: Alphabet | None = None
) -> Mapping[str, int]:
    """Return the words that a variant's own pre-tokenizer would cut from the corpus, counted."""
    counts = words.marked() if variant.marks_starts else words.plain()
    if variant.marks_continuations:
        for one in words.whitespace:
            del counts[one]
    else:
        counts.update({one: 1 for one in ALWAYS if not counts[one]})
    if variant.byte_level:
        return {to_letters(word): count for word, count in counts.items()}
    if alphabet is not None:
        counts = _without(alphabet.left_out, counts)
    return _with_markers(counts) if variant.marks_starts else counts


def always_in(variant: Variant, alphabet: Alphabet | None) -> tuple[str, ...]:
    """Return the characters that a vocabulary has whether the corpus has them or not."""
    if variant.byte_level:
        return letters()
    return ASCII if alphabet else ()


def _without(left_out: frozenset[str], counts: Counter[str]) -> Counter[str]:
    """Return words cut at characters that are left out, as unknown ones cut them later."""
    if not left_out:
        return counts
    cut = re.compile(f"[{re.escape(''.join(sorted(left_out)))}]")
    found: Counter[str] = Counter()
    for word, count in counts.items():
        if not cut.search(word):
            found[word] += count
            continue
        for part in filter(None, cut.split(word)):
            found[part] += count
    return found


def _with_markers(counts: Counter[str]) -> Counter[str]:
    """Return words with the marker for the space in front of them.

    A marker that is in the text itself stands alone, as it mostly does when text is cut.
    """
    found: Counter[str] = Counter()
    for word, count in counts.items():
        if MARKER in word:
            for part, _ in marked().pre_tokenize_str(word.replace(" ", MARKER)):
                found[part] += count
        else:
            found[MARKER + word[1:] if word[0] == " " else word] += count
    return found


def alphabet_of(variant: Variant, counts: Mapping[str, int], always: tuple[str, ...]) -> set[str]:
    """Return the pieces that a vocabulary has at least: characters, marked ones too."""
    found = {one for word in counts for one in word} | set(always)
    if variant.marks_continuations:
        going_on = {one for word in counts for one in word[1:]} | set(always)
        found |= {CONTINUATION + one for one in going_on}
    return found


def check_size(
    variant: Variant, counts: Mapping[str, int], size: int, always: tuple[str, ...]
) -> None:
    """Refuse a vocabulary that has no room for the alphabet.

    Raises:
        UserError: It has none.
    """
    fewest = len(alphabet_of(variant, counts, always)) + len(SPECIALS)
    if size < fewest:
        kind = "bytes" if variant.byte_level else "characters"
        raise UserError(
            f"--vocab-size {size:,} has no room for the {len(SPECIALS)} special tokens and "
            f"{fewest - len(SPECIALS):,} {kind}",
            f"give {fewest:,} or more" + ("" if variant.byte_level else ", or a lower --coverage"),
        )


def train_bpe(words: Mapping[str, int], size: int, alphabet: Sequence[str]) -> Vocabulary:
    """Return the vocabulary of byte-pair encoding.

    Args:
        words: Count of each word.
        size: Pieces wanted, the special tokens among them.
        alphabet: Single characters that are pieces even where no word has them.
    """
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=list(SPECIALS),
        initial_alphabet=list(alphabet),
        show_progress=False,
    )
    model = _train(models.BPE(), trainer, words)
    merges = tuple((left, right) for left, right in model["merges"])
    return Vocabulary(model="bpe", pieces=_by_id(model["vocab"]), merges=merges)


def as_wordpiece(bpe: Vocabulary) -> Vocabulary:
    """Return the vocabulary of WordPiece without markers, which is that of BPE: one trainer."""
    return Vocabulary(model="wordpiece", pieces=bpe.pieces)


def train_marked_wordpiece(
    words: Mapping[str, int], size: int, alphabet: Sequence[str]
) -> Vocabulary:
    """Return the vocabulary of WordPiece with "##" in front of pieces that continue a word.

    The trainer numbers marked characters in the order in which a hash table gives words, and ties
    between merges are broken by number, so trainings differ. Here marked characters are numbered
    in order beforehand.
    """
    going_on = sorted({one for word in words for one in word[1:]} | set(alphabet))
    fixed = [*SPECIALS, *(CONTINUATION + one for one in going_on)]
    trainer = trainers.WordPieceTrainer(
        vocab_size=size,
        special_tokens=fixed,
        initial_alphabet=list(alphabet),
        continuing_subword_prefix=CONTINUATION,
        show_progress=False,
    )
    model = _train(models.WordPiece(unk_token=UNKNOWN), trainer, words)
    return Vocabulary(model="wordpiece", pieces=_by_id(model["vocab"]))


def train_unigram(words: Mapping[str, int], size: int, alphabet: Sequence[str]) -> Vocabulary:
    """Return the vocabulary of a unigram language model, in an order that is always the same.

    Raises:
        WorkFailed: The likelihood of the corpus is no number.
    """
    trainer = trainers.UnigramTrainer(
        vocab_size=size,
        special_tokens=list(SPECIALS),
        unk_token=UNKNOWN,
        initial_alphabet=list(alphabet),
        show_progress=False,
    )
    model = _train(models.Unigram(), trainer, words)
    found = {str(piece): round(float(score), SCORE_DECIMALS) for piece, score in model["vocab"]}
    pieces = sorted(found.keys() - set(SPECIALS), key=lambda piece: (-found[piece], piece))
    scores = (*(0.0 for _ in SPECIALS), *(found[piece] for piece in pieces))
    return Vocabulary(model="unigram", pieces=(*SPECIALS, *pieces), scores=scores)


def repeated(words: Mapping[str, int]) -> Iterator[str]:
    """Yield every word as often as it occurs, each with the end mark, in texts of one word each."""
    for word, count in words.items():
        ended = word + END
        many, rest = divmod(count, AT_ONCE)
        for _ in range(many):
            yield ended * AT_ONCE
        if rest:
            yield ended * rest


def _train(model: Any, trainer: Any, words: Mapping[str, int]) -> dict[str, Any]:
    """Return the trained model as JSON has it.

    Raises:
        WorkFailed: The trainer gave up.
    """
    backend = Backend(model)
    backend.pre_tokenizer = pre_tokenizers.CharDelimiterSplit(END)
    try:
        backend.train_from_iterator(repeated(words), trainer)
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # the trainer's own, which has no other class
            raise
        raise WorkFailed(
            f"the trainer gave up: {str(error).splitlines()[0]}",
            "very long words do this: lower --max-word-chars, or train --model bpe",
        ) from None
    trained: dict[str, Any] = json.loads(backend.to_str())["model"]
    return trained


def _by_id(vocabulary: Mapping[str, int]) -> tuple[str, ...]:
    return tuple(sorted(vocabulary, key=vocabulary.__getitem__))
